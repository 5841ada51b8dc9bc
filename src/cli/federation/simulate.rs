//! `neuroshard simulate`: measures the loss of many clusters in one process.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser};
use neuroshard_diloco::aggregate::MAX_PEERS;
use neuroshard_diloco::simulate::attack::{self, AttackKind, AttackPayload};
use neuroshard_diloco::simulate::{FaultyMembers, MemberFault, Record, Scenario, simulate};
use neuroshard_kernels::backend;

use super::speedup;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device, error_text};
use crate::config::{GenesisFile, load_genesis};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A genesis file. docs/how-to/simulate-a-federation.md is the guide.
    #[arg(value_name = "GENESIS")]
    file: PathBuf,
    /// Simulate this many equal members instead of the founders. Each number is a run
    /// of its own.
    #[arg(long, value_name = "N,N...", value_delimiter = ',', value_parser = member_count())]
    members: Vec<usize>,
    /// Let the last member send this instead of its updates (docs/reference/simulated-attacks.md).
    #[arg(long, group = "fault", value_parser = by_name(&AttackKind::ALL, AttackKind::name))]
    attack: Option<AttackKind>,
    /// The strength of the attack. Default: depends on the attack.
    #[arg(long, value_name = "S", requires = "attack", conflicts_with = "late")]
    strength: Option<f64>,
    /// What the attack `camouflage` does to the weights. Default: shift.
    #[arg(long, requires = "attack", conflicts_with = "late")]
    #[arg(value_parser = by_name(&AttackPayload::ALL, AttackPayload::name))]
    payload: Option<AttackPayload>,
    /// Count the last member's updates this many rounds late, up to 16. Real nodes count an update
    /// that is one round late, and no older one.
    #[arg(long, value_name = "ROUNDS", group = "fault")]
    late: Option<u64>,
    /// Apply --attack or --late to the last N members.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "fault")]
    faulty: usize,
    /// Measure how many times as many steps one member needs alone to reach the same held-out loss.
    /// This tunes and trains two baselines, one member alone and all members synchronously, which
    /// takes about eight times as long as the federation.
    #[arg(long)]
    speedup: bool,
    /// Where --speedup writes its charts and the result of every run. It reuses the results that
    /// this build of the program has left there.
    #[arg(long, value_name = "DIR", default_value = "speedup", requires = "speedup")]
    out: PathBuf,
    /// Print each speedup as one line of JSON.
    #[arg(long, requires = "speedup")]
    json: bool,
    /// Override a setting, such as outer.inner_steps=100 or aggregate.rule=krum. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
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
  neuroshard simulate docs/scenarios/attack.toml --attack sign_flip --strength 10
  neuroshard simulate docs/scenarios/attack.toml --members 7 --attack camouflage --faulty 2";

/// Runs the command. A run that fails, for example by diverging, does not prevent the next.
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
    match &mut runs[..] {
        [(_, scenario)] => scenario.limit_evaluations(PRINTED_EVALUATIONS),
        // Several runs print only their final losses.
        several => {
            for (_, scenario) in several {
                scenario.eval_every = 0;
            }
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
    /// The label and the scenario of a run for every seed and number of members.
    fn runs(&self) -> Result<Vec<(String, Scenario)>, Failure> {
        let file = GenesisFile::read(&self.file)?;
        // A speedup study repeats its runs itself.
        let seeds = if self.speedup { &[][..] } else { &self.seeds };
        let mut runs = Vec::new();
        for seed in each_or_default(seeds) {
            let mut overrides = self.overrides.clone();
            overrides.extend(seed.map(|seed| format!("federation.seed={seed}")));
            let genesis = load_genesis(&file, &overrides)?;
            for members in each_or_default(&self.members) {
                let mut scenario = Scenario::from_genesis(&genesis, members)?;
                if let Some(fault) = self.fault() {
                    scenario = scenario.with_faulty(FaultyMembers { count: self.faulty, fault })?;
                }
                let members = scenario.genesis.members.len();
                let seed = genesis.federation.seed;
                runs.push((format!("members {members}  seed {seed}"), scenario));
            }
        }
        Ok(runs)
    }

    fn fault(&self) -> Option<MemberFault> {
        let Self { strength, payload, .. } = *self;
        match self.attack {
            Some(kind) => Some(MemberFault::Attack(attack::Config { kind, strength, payload })),
            None => self.late.map(|rounds| MemberFault::Late { rounds }),
        }
    }
}

/// The values of a flag, or one `None` if it is not given.
fn each_or_default<T: Copy>(values: &[T]) -> Vec<Option<T>> {
    if values.is_empty() { vec![None] } else { values.iter().copied().map(Some).collect() }
}

/// Parses the name of one of `all`.
fn by_name<T: Copy + Send + Sync>(
    all: &'static [T],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let find =
        move |text: String| all.iter().copied().find(|it| name(*it) == text).ok_or("unknown");
    PossibleValuesParser::new(all.iter().copied().map(name)).try_map(find)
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

/// An evaluation can take longer than a round, so a single run has at most this many.
const PRINTED_EVALUATIONS: u64 = 20;
