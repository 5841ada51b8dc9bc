//! `neuroshard grow`: makes a run with a larger model of a trained one.

use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use super::model::job_from_config;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::checkpoint::SavedCheckpoint;
use crate::config::RunConfig;
use crate::data::Dataset;
use crate::export;
use crate::job::{JobConfig, free_name, newest_checkpoint};
use crate::job::{attachments, check_vocab};
use crate::metrics::RunFolder;
use crate::model::Dims;
use crate::parallel::RankMemory;
use crate::parallel::RankPosition;
use crate::parallel::TrainingJob;
use crate::train;
use crate::train::saved_dims;

/// Arguments of `grow`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// The trained model: a run folder for its latest checkpoint, or a checkpoint.
    #[arg(long, value_name = "RUN")]
    checkpoint: PathBuf,
    /// The preset to grow to, such as 350m. docs/CONFIG.md lists the presets. Without this and without any
    /// model.KEY, the model becomes a third larger.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Changes a setting of the run, such as model.layers=24 or train.steps=20000. Can be repeated. Settings that
    /// are not given have the values of the smaller run.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// The folder of the new run. It must be empty or not exist.
    #[arg(long, value_name = "RUN", required_unless_present = "dry_run")]
    out: Option<PathBuf>,
    /// Only prints what would change.
    #[arg(long)]
    dry_run: bool,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let preset = args.to.iter().map(|name| format!("model.preset={name}"));
    let mut overrides: Vec<String> = preset.chain(args.overrides.iter().cloned()).collect();
    if !overrides.iter().any(|set| set.starts_with("model.")) {
        overrides.extend(next_size(&args.checkpoint)?);
    }
    let dir = args.out.clone().unwrap_or_else(|| free_name(&args.checkpoint).into());
    let from = Some(args.checkpoint.clone());
    let start = JobConfig { from, overrides, ..JobConfig::new(&dir) }.resolve()?;
    let Some(path) = start.parent_checkpoint() else { return Err("no checkpoint to grow".into()) };
    let config = start.config.clone();
    if config.privacy.is_on() {
        let way =
            "a private run begins with `neuroshard train NEW --from RUN --set privacy.epsilon=...`";
        return Err(format!("privacy.epsilon: {way}").into());
    }
    let saved = SavedCheckpoint::open(path)?;
    let (then, now) = (saved_dims(&saved)?, dims(&config)?);
    let dataset = Arc::new(Dataset::open(&config.data, now.vocab)?);
    check_vocab(now.vocab, &dataset)?;
    let plan = start.plan(&config, &dataset)?;
    let Some(growth) = plan.growth else {
        let layers = 2 * then.layers;
        return Err(
            format!("the model would stay as it is; try --set model.layers={layers}").into()
        );
    };
    out.line(format_args!(
        "from        {}, step {}",
        path.display(),
        plan.parent.map_or(0, |parent| parent.step)
    ))?;
    print_changes(&then, &config, out)?;
    out.line(match (growth.keeps_bits(), now.vocab == then.vocab) {
        (true, true) => "answers     the same, bit for bit",
        (true, false) => "answers     the same logits, bit for bit; the new tokens take a little probability",
        (false, _) => "answers     the same but for rounding: only a width 4, 16, ... times as large keeps all bits",
    })?;
    if args.dry_run {
        return Ok(CommandStatus::Done);
    }
    let (begun, staging) = (Instant::now(), export::stage(&dir)?);
    let mut files = attachments(&dataset);
    train::inherit_attachments(&mut files, &saved)?;
    let text = start.config_text(&config)?;
    let checkpoints = RunFolder::new(staging.dir()).checkpoints();
    let (_, hash) = train::grow(&saved, &plan, &text, files, &checkpoints)?;
    let written = staging.write("config.toml", text.as_bytes());
    written.and_then(|()| staging.publish()).map_err(export::Error::from)?;
    out.line(format_args!("state hash  {hash}"))?;
    out.line(format_args!("took        {:.1} s", begun.elapsed().as_secs_f64()))?;
    let run = dir.to_string_lossy();
    next_commands(out, &[("train it", command_line(["train", &run, "--resume"]))])?;
    Ok(CommandStatus::Done)
}

/// The settings of the next larger model after that of a run or checkpoint.
fn next_size(run: &Path) -> Result<Vec<String>, Failure> {
    // `resolve` says what is wrong.
    let Some((path, _)) = newest_checkpoint(run)? else { return Ok(Vec::new()) };
    let next = saved_dims(&SavedCheckpoint::open(&path)?)?.next_larger();
    let extents = [
        ("layers", next.layers),
        ("ffn", next.ffn),
        ("heads", next.heads),
        ("kv_heads", next.kv_heads),
        ("head_dim", next.head_dim),
        ("width", next.width),
    ];
    Ok(extents.map(|(key, value)| format!("model.{key}={value}")).into())
}

fn dims(config: &RunConfig) -> Result<Dims, Failure> {
    Ok(config.model.dims()?)
}

/// Prints sizes before and after.
pub fn print_changes(then: &Dims, config: &RunConfig, out: &mut Stdout) -> Result<(), Failure> {
    let job = job_from_config(config)?;
    let now = &job.dims;
    let memory = |dims: &Dims| {
        let job = TrainingJob { dims: *dims, ..job };
        RankMemory::predict(&job, &RankPosition::single_rank(dims)).total() >> 20
    };
    let flops = |dims: &Dims| dims.flops_per_token_strict(job.seq_len) as f64;
    let rows = [
        ("layers", then.layers as u64, now.layers as u64),
        ("width", then.width as u64, now.width as u64),
        ("heads", then.heads as u64, now.heads as u64),
        ("kv_heads", then.kv_heads as u64, now.kv_heads as u64),
        ("ffn", then.ffn as u64, now.ffn as u64),
        ("vocab", then.vocab as u64, now.vocab as u64),
        ("parameters", then.parameters(), now.parameters()),
        ("memory MiB", memory(then), memory(now)),
    ];
    for (name, then, now) in rows {
        if then != now {
            out.line(format_args!("{name:<12}{then} -> {now}"))?;
        }
    }
    let times = flops(now) / flops(then);
    out.line(format_args!(
        "speed       {times:.2} times the work for a token, so 1/{times:.2} of the tokens"
    ))
}

const AFTER_HELP: &str = "\
Examples:
  neuroshard grow --checkpoint runs/books --set model.layers=12 --set train.steps=4000 \\
      --set optim.schedule=wsd --out runs/deeper
  neuroshard train runs/deeper --resume
The larger model gives the same answers as before, and learns on from there. docs/GROWTH.md says
how, and when it pays. `train NEW --from RUN --set model.layers=12` also grows it, and trains at once.";
