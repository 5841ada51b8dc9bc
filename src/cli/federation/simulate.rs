//! `neuroshard simulate`: measures the loss of many clusters in one process.

use std::path::PathBuf;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device, error_text};
use crate::config::{ScenarioFile, load_scenario};
use crate::simulate::{GridAxis, Record, Scenario, expand, simulate};

/// Arguments of `simulate`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The scenario file. docs/how-to/simulate-a-federation.md is the guide, and
    /// docs/reference/configuration.md lists all keys.
    #[arg(value_name = "SCENARIO.toml")]
    scenario: PathBuf,
    /// Override a scenario setting, such as outer.inner_steps=100 or clusters.0.count=8. Can be
    /// repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Sweep over these values, such as aggregate.rule=mean,krum. Several grids form a Cartesian
    /// product. Keys joined by + vary together: clusters.0.count+train.batch_sequences=2:16,4:8.
    #[arg(long = "grid", value_name = "SECTION.KEY=VALUE,VALUE...")]
    grids: Vec<String>,
    /// Repeat every run with each of these seeds instead of scenario.seed.
    #[arg(long, value_name = "SEED,SEED...", value_delimiter = ',')]
    seeds: Vec<u64>,
    #[command(flatten)]
    device: device::DeviceArgs,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard simulate docs/scenarios/attack.toml
  neuroshard simulate docs/scenarios/attack.toml --seeds 1,2 \\
      --grid aggregate.rule=filtered_mean,krum";

/// Runs the command. A run that fails, for example by diverging, does not end a sweep.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let runs = args.runs()?;
    let kernels = device::open(&args.device.config(args.device.threads))?;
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
                let (loss, hash) = (format_loss(outcome.eval_loss), outcome.hash.to_string());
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
    /// The label and the scenario of every point of the grid, for every seed.
    fn runs(&self) -> Result<Vec<(String, Scenario)>, Failure> {
        let file = ScenarioFile::read(&self.scenario)?;
        let seeds: Vec<_> = self.seeds.iter().map(u64::to_string).collect();
        let seeds = (!seeds.is_empty()).then(|| format!("scenario.seed={}", seeds.join(",")));
        let axes = self.grids.iter().chain(&seeds).map(|text| GridAxis::parse(text));
        let mut runs = Vec::new();
        for sets in expand(&axes.collect::<Result<Vec<_>, _>>()?, MAX_RUNS)? {
            let scenario = load_scenario(&file, &[&self.overrides[..], &sets].concat())?;
            runs.push((sets.join(" "), scenario));
        }
        Ok(runs)
    }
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
