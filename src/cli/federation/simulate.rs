//! `neuroshard simulate`: measures the loss of many clusters in one process.

use std::path::{Path, PathBuf};

use neuroshard_base::files::ScratchDir;
use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::aggregate::MAX_PEERS;
use neuroshard_diloco::genesis::{Genesis, GenesisCorpus};
use neuroshard_diloco::simulate::attack::{self, AttackKind, AttackPayload};
use neuroshard_diloco::simulate::{FaultyMembers, MemberFault, Record, Scenario, simulate};
use neuroshard_federation::prepare_private_text;
use neuroshard_kernels::backend;
use neuroshard_run::job::{is_stories, node_history, open_device};
use serde_json::json;

use crate::cli::output::Stdout;
use crate::cli::settings::split_device_settings;
use crate::cli::{CommandStatus, Failure};
use crate::config::{GenesisFile, load_genesis};
use crate::job::prepare_stories;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A genesis file. docs/federate/simulate-a-federation.md is the guide.
    #[arg(value_name = "GENESIS")]
    file: PathBuf,
    /// Simulate this many equal members instead of the founders. Each number is a run
    /// of its own. With N:places, the federation has places for volunteers, and so rounds its outer
    /// steps to four bits.
    #[arg(long, value_name = "N,N...", value_delimiter = ',', value_parser = parse_members)]
    members: Vec<Members>,
    /// Let the last member cheat with this attack, such as sign_flip or sign_flip:10.
    /// docs/internals/simulated-attacks.md describes them, and their default strengths.
    #[arg(long, value_name = "NAME[:STRENGTH]", group = "fault", value_parser = parse_attack)]
    attack: Option<attack::Config>,
    /// Count the last member's updates this many rounds late, up to 16. Real nodes count an update
    /// that is one round late, and no older one.
    #[arg(long, value_name = "ROUNDS", group = "fault", help_heading = "Advanced")]
    late: Option<u64>,
    /// Apply --attack or --late to the last N members.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        requires = "fault",
        help_heading = "Advanced"
    )]
    faulty: usize,
    /// The text of the private founders, whose bits per byte are then reported. With --members,
    /// the first member is private.
    #[arg(long, value_name = "PATH", help_heading = "Advanced")]
    private_text: Option<PathBuf>,
    /// Print each result as one line of JSON.
    #[arg(long)]
    json: bool,
    /// Override a setting, such as outer.inner_steps=100 or device.threads=1. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Repeat every run with each of these seeds instead of the file's.
    #[arg(long, value_name = "SEED,SEED...", value_delimiter = ',', help_heading = "Advanced")]
    seeds: Vec<u64>,
}

/// A value of `--members`.
#[derive(Clone, Copy, Debug)]
struct Members {
    count: usize,
    has_places: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard simulate trial.toml --members 4
  neuroshard simulate docs/scenarios/attack.toml --attack sign_flip:10
  neuroshard simulate docs/scenarios/attack.toml --members 7 --attack camouflage --faulty 2";

/// Runs the command. A run that fails, for example by diverging, does not prevent the next.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (device, overrides) = split_device_settings(&args.overrides)?;
    let scratch = ScratchDir::create()?;
    let mut runs = args.runs(&overrides, scratch.path())?;
    let kernels = open_device(&backend::Config { kind: backend::DeviceKind::Cpu, ..device })?;
    choose_evaluations(&mut runs, args.json);
    let mut failed = 0;
    for scenario in &runs {
        let members = scenario.genesis.members.len();
        let seed = scenario.genesis.federation.seed;
        let places = if scenario.has_places { ":places" } else { "" };
        let label = format!("members {members}{places}  seed {seed}");
        let result = simulate(scenario, &kernels, &mut |record| {
            if runs.len() == 1 && !args.json {
                // The final line reports a broken pipe.
                let _ = out.line(format_record(record));
            }
        });
        match result {
            Ok(outcome) if args.json => out.line(json!({
                "members": members,
                "has_places": scenario.has_places,
                "seed": seed,
                "heldout_loss": outcome.eval_loss,
                "private_bits_per_byte": outcome.private_bits_per_byte,
                "state_hash": outcome.hash.to_string(),
            }))?,
            Ok(outcome) => {
                let loss = format_loss(outcome.eval_loss);
                let hash = outcome.hash.to_string();
                let private = outcome.private_bits_per_byte;
                let private = private.map(|bits| format!("  private text {bits:.4} bits/byte"));
                let loss = loss + &private.unwrap_or_default();
                out.line(format_args!("held-out loss {loss}  state {hash:.8}  {label}"))?;
            }
            Err(error) if runs.len() == 1 => return Err(error.into()),
            Err(error) => {
                failed += 1;
                let error = Failure::from(error).report();
                if args.json {
                    out.line(json!({ "members": members, "seed": seed, "error": error }))?;
                } else {
                    out.line(format_args!("failed  {label}: {error}"))?;
                }
            }
        }
    }
    if failed > 0 {
        return Err(format!("{failed} of {} runs failed", runs.len()).into());
    }
    Ok(CommandStatus::Done)
}

/// A single run prints its curve. Several runs, or JSON, have only their final losses.
fn choose_evaluations(runs: &mut [Scenario], is_json: bool) {
    match runs {
        [scenario] if !is_json => scenario.limit_evaluations(PRINTED_EVALUATIONS),
        several => {
            for scenario in several {
                scenario.eval_every = 0;
            }
        }
    }
}

impl Args {
    /// The scenario of a run for every seed and number of members.
    /// The built-in stories are prepared in `scratch`.
    fn runs(&self, overrides: &[String], scratch: &Path) -> Result<Vec<Scenario>, Failure> {
        let file = GenesisFile::read(&self.file)?;
        let mut runs = Vec::new();
        for seed in each_or_default(&self.seeds) {
            let mut genesis = load_genesis(&file, overrides)?;
            genesis.federation.seed = seed.unwrap_or(genesis.federation.seed);
            genesis.validate()?;
            if genesis.corpora.len() > 1 {
                self.find_corpora(&mut genesis);
            } else if genesis.data.first_dir().is_none_or(|dir| is_stories(dir) && !dir.exists()) {
                let vocab = genesis.model.dims()?.vocab;
                let seq_len = genesis.train.seq_len;
                let stories = prepare_stories(&scratch.join("run"), vocab, seq_len)?;
                // A genesis file may name the hash of other data.
                let is_its_data = genesis.is_dataset(&Manifest::load(&stories)?);
                genesis.data.dir = is_its_data.then_some(stories);
            }
            for members in each_or_default(&self.members) {
                let mut scenario = Scenario::from_genesis(&genesis, members.map(|it| it.count))?;
                scenario.has_places = members.is_some_and(|it| it.has_places);
                self.add_private_text(&mut scenario, scratch)?;
                if let Some(fault) = self.fault() {
                    scenario = scenario.with_faulty(FaultyMembers { count: self.faulty, fault })?;
                }
                runs.push(scenario);
            }
        }
        Ok(runs)
    }

    /// Names the datasets of several corpora, if the genesis file is in a member's directory.
    fn find_corpora(&self, genesis: &mut Genesis) {
        let history = node_history(self.file.parent().unwrap_or(Path::new(".")));
        let find = |corpus: &GenesisCorpus| {
            let bundle = corpus.bundle.filter(|bundle| history.has_bundle(*bundle))?;
            Some(WeightedDir { dir: history.bundle_dir(bundle), weight: corpus.weight.0 })
        };
        genesis.data.mixture =
            genesis.corpora.iter().map(find).collect::<Option<_>>().unwrap_or_default();
        genesis.data.dir = None;
    }

    /// Gives the private members their text, which is prepared in `scratch` if it is raw.
    fn add_private_text(&self, scenario: &mut Scenario, scratch: &Path) -> Result<(), Failure> {
        let genesis = &mut scenario.genesis;
        if self.private_text.is_some() && !self.members.is_empty() {
            genesis.members[0].private = true;
        }
        match (&self.private_text, genesis.private_members().is_empty(), genesis.data.first_dir()) {
            (None, false, _) => {
                Err("a founder is private; name its text with --private-text".into())
            }
            (Some(_), true, _) => {
                Err("--private-text: no founder is private; add --set members.0.private=true"
                    .into())
            }
            (Some(text), false, Some(public)) => {
                scenario.private_text =
                    Some(prepare_private_text(genesis, text, public, &scratch.join("run"))?);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn fault(&self) -> Option<MemberFault> {
        match &self.attack {
            Some(config) => Some(MemberFault::Attack(config.clone())),
            None => self.late.map(|rounds| MemberFault::Late { rounds }),
        }
    }
}

/// The values of a flag, or one `None` if it is not given.
fn each_or_default<T: Copy>(values: &[T]) -> Vec<Option<T>> {
    if values.is_empty() { vec![None] } else { values.iter().copied().map(Some).collect() }
}

/// Every attack, and `camouflage-PAYLOAD` for each payload.
fn attacks() -> Vec<(String, attack::Config)> {
    let plain = AttackKind::ALL.map(|it| (it.name().to_owned(), attack::Config::from_kind(it)));
    let kind = AttackKind::Camouflage;
    let with_payload = AttackPayload::ALL.map(|payload| {
        let config = attack::Config { kind, strength: None, payload: Some(payload) };
        (format!("{}-{}", kind.name(), payload.name()), config)
    });
    plain.into_iter().chain(with_payload).collect()
}

fn parse_attack(text: &str) -> Result<attack::Config, Failure> {
    let (name, strength) = text.split_once(':').map_or((text, None), |it| (it.0, Some(it.1)));
    let attacks = attacks();
    let Some((_, config)) = attacks.iter().find(|(known, _)| known == name) else {
        let names = Vec::from_iter(attacks.iter().map(|(name, _)| name.as_str()));
        return Err(format!("the attacks are {}", names.join(", ")).into());
    };
    let strength = strength.map(str::parse).transpose();
    let strength = strength.map_err(|_| format!("write the strength as in {name}:0.5"))?;
    Ok(attack::Config { strength, ..config.clone() })
}

fn parse_members(text: &str) -> Result<Members, Failure> {
    let number = text.strip_suffix(":places");
    let count = number.unwrap_or(text).parse().ok().filter(|it| (1..=MAX_PEERS).contains(it));
    let invalid = || format!("write a number from 1 to {MAX_PEERS}, as in 4 or 4:places");
    Ok(Members { count: count.ok_or_else(invalid)?, has_places: number.is_some() })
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
