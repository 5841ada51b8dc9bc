//! `neuroshard grow`: creates a run with a function-preserving expansion of a trained model.

use std::path::PathBuf;
use std::time::Instant;

use super::model::job_from_config;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::GrownRun;
use crate::model::Dims;
use crate::parallel::{RankMemory, RankPosition, TrainingJob};

/// Arguments of `grow`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// The trained model: a checkpoint, or a run directory for its latest checkpoint.
    #[arg(long, value_name = "RUN")]
    checkpoint: PathBuf,
    /// The preset to grow to, such as 350m (see docs/CONFIG.md). Without this or any model.KEY
    /// setting, the model grows by a third.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Override a setting, such as model.layers=24 or train.steps=20000. Can be repeated. Other
    /// settings are inherited from the smaller run.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// The run directory to create. It must be empty or not exist.
    #[arg(long, value_name = "RUN", required_unless_present = "dry_run")]
    out: Option<PathBuf>,
    /// Only print what would change.
    #[arg(long)]
    dry_run: bool,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let preset = args.to.iter().map(|name| format!("model.preset={name}"));
    let overrides = preset.chain(args.overrides.iter().cloned()).collect();
    let grown = GrownRun::new(&args.checkpoint, args.out.clone(), overrides)?;
    let (path, step) = (grown.parent.path().display(), grown.parent.manifest().progress.step);
    out.line(format_args!("from        {path}, step {step}"))?;
    print_changes(&grown.parent_dims, &grown.start.config, out)?;
    let logits = match (grown.growth.keeps_bits(), grown.plan.dims.vocab == grown.parent_dims.vocab)
    {
        (true, true) => "bitwise identical",
        (true, false) => "bitwise identical; the new tokens take a little probability",
        (false, _) => "equal up to rounding; bitwise identical only at 4, 16, ... times the width",
    };
    out.line(format_args!("logits      {logits}"))?;
    if args.dry_run {
        return Ok(CommandStatus::Done);
    }
    let started = Instant::now();
    out.line(format_args!("state hash  {}", grown.write()?))?;
    out.line(format_args!("took        {:.1} s", started.elapsed().as_secs_f64()))?;
    let run = grown.start.config.run.dir.to_string_lossy();
    next_commands(out, &[("train it", command_line(["train", &run, "--resume"]))])?;
    Ok(CommandStatus::Done)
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
        "speed       {times:.2} times the FLOPs per token, so 1/{times:.2} of the throughput"
    ))
}

const AFTER_HELP: &str = "\
Examples:
  neuroshard grow --checkpoint runs/books --set model.layers=12 --set train.steps=4000 \\
      --set optim.schedule=wsd --out runs/deeper
  neuroshard train runs/deeper --resume
The larger model computes the same function as before, and training continues from there.
`train NEW --from RUN --set model.layers=12` grows and trains in one command. docs/GROWTH.md
explains how growth works and when it pays off.";
