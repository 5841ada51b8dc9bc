//! `neuroshard simulate`: measures the loss of many clusters in one process.

use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use neuroshard_diloco::aggregate::MAX_PEERS;
use neuroshard_diloco::simulate::{GridAxis, Record, Scenario, expand, simulate};
use neuroshard_kernels::backend;

use super::speedup;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device, error_text};
use crate::config::{ScenarioFile, load_genesis, load_scenario};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A genesis file or a scenario file. docs/how-to/simulate-a-federation.md is the guide, and
    /// docs/reference/configuration.md lists all keys.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Simulate this many equal members instead of the founders of a genesis file. Each number is
    /// a run of its own.
    #[arg(long, value_name = "N,N...", value_delimiter = ',', value_parser = member_count())]
    members: Vec<usize>,
    /// Measure how many times as many steps one member needs alone to reach the same held-out loss.
    /// This tunes and trains two baselines, one member alone and all members synchronously, which
    /// takes about eight times as long as the federation.
    #[arg(long, conflicts_with = "grids")]
    speedup: bool,
    /// Where --speedup writes its charts and the result of every run. It reuses the results that
    /// this build of the program has left there.
    #[arg(long, value_name = "DIR", default_value = "speedup", requires = "speedup")]
    out: PathBuf,
    /// Print each speedup as one line of JSON.
    #[arg(long, requires = "speedup")]
    json: bool,
    /// Override a setting, such as outer.inner_steps=100 or clusters.0.count=8. Can be
    /// repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Sweep over these values, such as aggregate.rule=mean,krum. Several grids form a Cartesian
    /// product. Keys joined by + vary together: clusters.0.count+train.batch_sequences=2:16,4:8.
    #[arg(long = "grid", value_name = "SECTION.KEY=VALUE,VALUE...")]
    grids: Vec<String>,
    /// Repeat every run with each of these seeds instead of the file's. --speedup averages them.
    #[arg(long, value_name = "SEED,SEED...", value_delimiter = ',')]
    seeds: Vec<u64>,
    /// Number of threads; 0 uses one per core. Does not affect results.
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard simulate trial.toml --members 4 --speedup
  neuroshard simulate docs/scenarios/attack.toml
  neuroshard simulate docs/scenarios/attack.toml --seeds 1,2 \\
      --grid aggregate.rule=filtered_mean,krum";

/// Runs the command. A run that fails, for example by diverging, does not end a sweep.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut runs = args.runs()?;
    let kernels =
        device::open(&backend::Config { threads: args.threads, ..backend::Config::cpu() })?;
    if args.speedup {
        let scenarios: Vec<_> = runs.into_iter().map(|(_, scenario)| scenario).collect();
        let format = if args.json { speedup::Format::Json } else { speedup::Format::Text };
        let options = speedup::StudyOptions { seeds: &args.seeds, dir: &args.out, format };
        return speedup::run(&scenarios, kernels, &options, out);
    }
    if runs.len() > 1 {
        // A sweep prints only final losses, and evaluations can take longer than the training.
        for (_, scenario) in &mut runs {
            scenario.scenario.eval_every = 0;
        }
    }
    let mut failed = 0;
    for (label, scenario) in &runs {
        let result = simulate(scenario, &kernels, &mut |record| {
            if runs.len() == 1 {
                // The final line reports a broken pipe.
                let _ = out.line(format_record(record));
            }
        });
        match result {
            Ok(outcome) => {
                let loss = format_loss(outcome.eval_loss);
                let hash = outcome.hash.to_string();
                out.line(format_args!("held-out loss {loss}  state {hash:.8}  {label}"))?;
            }
            Err(error) if runs.len() == 1 => return Err(error.into()),
            Err(error) => {
                failed += 1;
                out.line(format_args!("failed  {label}: {}", error_text(&error)))?;
            }
        }
    }
    if failed > 0 {
        return Err(format!("{failed} of {} runs failed", runs.len()).into());
    }
    Ok(CommandStatus::Done)
}

impl Args {
    /// The label and the scenario of every point of the grid, for every seed and number of members.
    fn runs(&self) -> Result<Vec<(String, Scenario)>, Failure> {
        let file = ScenarioFile::read(&self.file)?;
        let is_genesis = file.is_genesis();
        if !is_genesis && !self.members.is_empty() {
            // A syntax error is the more likely cause.
            load_scenario(&file, &self.overrides)?;
            return Err("--members needs a genesis file; a scenario has clusters.0.count".into());
        }
        let seed_key = if is_genesis { "federation.seed" } else { "scenario.seed" };
        let seeds: Vec<_> = self.seeds.iter().map(u64::to_string).collect();
        let has_seed_axis = !seeds.is_empty() && !self.speedup;
        let seeds = has_seed_axis.then(|| format!("{seed_key}={}", seeds.join(",")));
        let axes = self.grids.iter().chain(&seeds).map(|text| GridAxis::parse(text));
        let mut runs = Vec::new();
        for sets in expand(&axes.collect::<Result<Vec<_>, _>>()?, MAX_RUNS)? {
            let overrides = [&self.overrides[..], &sets].concat();
            let label = sets.join(" ");
            if !is_genesis {
                runs.push((label, load_scenario(&file, &overrides)?));
                continue;
            }
            let genesis = load_genesis(&file, &overrides)?;
            for &members in &self.members {
                let scenario = Scenario::from_genesis(&genesis, Some(members))?;
                runs.push((format!("members={members} {label}"), scenario));
            }
            if self.members.is_empty() {
                runs.push((label, Scenario::from_genesis(&genesis, None)?));
            }
        }
        Ok(runs)
    }
}

fn member_count() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=MAX_PEERS as u64)
}

fn format_record(record: &Record) -> String {
    let Record { step, counted, train_loss, eval_loss } = *record;
    let held_out = format_loss(eval_loss);
    format!("step {step:>6}  counted {counted}  loss {train_loss:.4}  held-out {held_out}")
}

fn format_loss(loss: Option<f64>) -> String {
    loss.map_or("-".to_owned(), |loss| format!("{loss:.4}"))
}

const MAX_RUNS: usize = 10_000;
