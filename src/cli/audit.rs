//! `neuroshard audit`: computes a part of a training again.

use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;

use super::output::Stdout;
use super::progress::SlowNotice;
use super::receipt::{before, file_of};
use super::replayed_run::{ReplayJob, open_job, read_run, replay_config};
use super::trace::{Trace, print_difference};
use super::{CommandStatus, Failure, device, ranks};
use crate::audit;
use crate::audit::Evidence;
use crate::audit::FalseCheckpoint;
use crate::audit::ReplayStart;
use crate::audit::SavedStates;
use crate::audit::SegmentAudit;
use crate::audit::TraceHead;
use crate::audit::TraceReader;
use crate::backend;
use crate::config::RunConfig;
use crate::crypto::Hash;
use crate::data::Batch;
use crate::job::{Rank, place_layers};
use crate::metrics::RunFolder;
use crate::ops::Kernels;
use crate::train;
use crate::train::Receipts;
use crate::train::StopReasons;
use crate::train::Trainer;

/// Arguments of `audit`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The folder of a run that was trained with --receipts.
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// Checks the segment with this step, from the nearest saved state on. Default: a random segment that is
    /// not further from one than checkpoints are from each other.
    #[arg(long, value_name = "N", conflicts_with = "all")]
    step: Option<u64>,
    /// Checks all segments. Ends with code 1 if there is no saved state for the first ones.
    #[arg(long)]
    all: bool,
    /// Runs this many ranks in one process. Under mpirun or srun, each process is a rank without this
    /// flag. The result does not depend on it.
    #[arg(long, value_name = "N")]
    ranks: Option<usize>,
    /// Overrides a setting that changes no result, such as device.kind=cuda, or data.dir, if the text is
    /// elsewhere. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Also writes a hash of every operation's results to this file, for --compare.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ranks", "compare"])]
    trace: Option<PathBuf>,
    /// Compares every operation with a file that --trace has written on another machine for the same
    /// steps. Ends with the first one that differs.
    #[arg(long, value_name = "FILE", conflicts_with = "ranks")]
    compare: Option<PathBuf>,
    /// Writes what the first operation that differs has read to this file. With it, `neuroshard audit judge` decides who is
    /// right. If none differs, it is the last operation.
    #[arg(long, value_name = "FILE", requires = "compare")]
    evidence: Option<PathBuf>,
    /// The last hash of the receipts' chain, as it was published.
    #[arg(long, value_name = "HASH")]
    chain: Option<Hash>,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard audit runs/proved
  neuroshard audit runs/proved --step 57 --set device.kind=cuda
  neuroshard audit runs/proved --step 57 --trace mine.jsonl      # on one machine
  neuroshard audit runs/proved --step 57 --compare mine.jsonl    # on another one
Exit codes: 0 equal, 1 the training did not compute what it claims, 2 it cannot be checked.";

/// Which segments are computed again, and from where.
struct Choice {
    start: ReplayStart,
    last: usize,
    /// Number of segments of which this is a random one, if it is.
    among: Option<usize>,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    // Ranks meet in a folder that all see. The audited one may belong to somebody else.
    // All ranks must choose the same segment. Those of this process do by this number.
    let random = RandomState::new().hash_one(std::process::id());
    ranks::run(args.ranks, ".".as_ref(), out, |rank, out| {
        let mut random = random.to_le_bytes();
        rank.world.broadcast(0, &mut random).map_err(train::Error::from)?;
        audit(args, rank, u64::from_le_bytes(random), out)
    })
}

fn audit(
    args: &Args,
    rank: &Rank,
    random: u64,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let (receipts, choice, config) = ranks::agree(rank, open(args, random))?;
    let device = rank.open_device(&config)?;
    let ReplayJob { kernels, dataset, plan } =
        ranks::agree(rank, open_job(&config, device.kernels.clone(), &receipts))?;
    let mesh = rank.connect_mesh(&plan, &device)?.mesh;
    let placement = rank.agree(place_layers(&plan, &mesh, kernels.as_ref()))?;
    let (layers, loader) = (placement.stages[mesh.stage()].clone(), plan.loader(dataset)?);
    if !args.json {
        print_choice(args, &receipts, &choice, kernels.as_ref(), out)?;
    }
    let Choice { start, last, .. } = choice;
    let notice = rank.is_rank_zero().then(|| SlowNotice::new("computing the steps again"));
    let head = TraceHead::new(&plan, receipts.before(start.segment).0);
    if let Some(path) = &args.evidence {
        Evidence::make_room(path)?;
    }
    let trace = Trace::open(args.trace.as_deref(), args.compare.as_deref(), &head, &kernels);
    let mut trace = ranks::agree(rank, trace)?;
    let begin = |kernels| match &start.checkpoint {
        Some(path) => Trainer::from_checkpoint(kernels, &plan, &mesh, layers.clone(), path),
        None => Trainer::new(kernels, &plan, &mesh, layers.clone()),
    };
    let traced = trace.as_ref().map(|trace| trace.kernels.clone() as Arc<dyn Kernels>);
    let saved = SavedStates::list(&RunFolder::new(&args.run).checkpoints())?;
    let mut false_checkpoint = None;
    let run_step = &mut |trainer: &mut Trainer, batch: &Batch| {
        let outcome = match &mut trace {
            Some(trace) => trace.run_step(trainer, batch)?,
            None => ControlFlow::Continue(trainer.step(batch, StopReasons::NONE)?),
        };
        if outcome.is_continue() {
            false_checkpoint = saved.compare(trainer)?;
        }
        Ok(if false_checkpoint.is_none() { outcome } else { ControlFlow::Break(()) })
    };
    let mut trainer = begin(traced.unwrap_or_else(|| kernels.clone()))?;
    let segments = (start.segment, last);
    let audits = audit::replay(&mut trainer, &loader, &receipts, segments, run_step)?;
    drop(trainer);
    let mut difference = None;
    if let Some(Trace { found, kernels: traced, last, .. }) = trace {
        difference = found?;
        if let (Some(path), Some(theirs)) = (&args.evidence, &args.compare) {
            let place = difference.as_ref().map_or(last, |found| (found.step, found.call));
            let theirs = (TraceReader::open(theirs, &head)?, (head.from, place));
            let (cpu, kept) = (device::open(&backend::Config::cpu())?, traced.observer.take_kept());
            audit::collect_evidence(&begin, &loader, (kernels, cpu), theirs, kept)?.write(path)?;
        }
    }
    drop(notice);
    match (difference, false_checkpoint) {
        (Some(difference), _) => print_difference(args.json, &difference, out),
        (None, Some(found)) => print_false_checkpoint(args, &found, out),
        (None, None) => print_result(args, &receipts, &audits, out),
    }
}

/// Prints that a checkpoint of the run is not what its steps lead to.
fn print_false_checkpoint(
    args: &Args,
    found: &FalseCheckpoint,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let FalseCheckpoint { checkpoint, differences } = found;
    match args.json {
        true => out.json(&json!({ "equal": false, "false_checkpoint": found }))?,
        false => out.line(format_args!(
            "DIFFERENT  {} is not the state after its steps: {}",
            checkpoint.display(),
            differences.join(", ")
        ))?,
    }
    Ok(CommandStatus::Failed)
}

/// Prints what is computed again, and what the receipts leave open.
fn print_choice(
    args: &Args,
    receipts: &Receipts,
    choice: &Choice,
    kernels: &dyn Kernels,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let (all, place) = (receipts.segments.len(), file_of(&args.run));
    let end = receipts.before(all).0;
    out.line(format_args!("receipts   {}: {all} segments up to step {end}", place.display()))?;
    if let Some(before) = before(receipts) {
        out.line(format_args!("before     {before}"))?;
    }
    if let Some(among) = choice.among.filter(|among| *among < all) {
        out.line(format_args!(
            "chooses    one of the {among} segments that are near a saved state; the others were not to be had"
        ))?;
    }
    match &choice.start.checkpoint {
        Some(path) => out.line(format_args!("begins     {}", path.display()))?,
        None => out.line("begins     the first weights, which follow from the seed")?,
    }
    let (from, to) = (receipts.before(choice.start.segment).0, receipts.before(choice.last + 1).0);
    let device = kernels.describe();
    out.line(format_args!("computes   steps {} to {to} on {device}", from + 1))
}

/// Prints whether the segments are as claimed.
fn print_result(
    args: &Args,
    receipts: &Receipts,
    audits: &[SegmentAudit],
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let differs = audits.iter().find(|audit| !audit.differences.is_empty());
    let (first, from) = (receipts.head.step + 1, audits.first().map_or(0, |audit| audit.from));
    // What `--all` could not compute.
    let unchecked = if args.all { from + 1 - first } else { 0 };
    let status = match differs {
        None if unchecked == 0 => CommandStatus::Done,
        _ => CommandStatus::Failed,
    };
    if args.json {
        out.json(&json!({
            "equal": differs.is_none(),
            "from": from,
            "to": audits.last().map_or(from, |audit| audit.to),
            "unchecked_steps": unchecked,
            "chain": receipts.chain(),
            "segments": audits,
        }))?;
        return Ok(status);
    }
    match differs {
        None => out.line("equal      all of the state, to the last bit")?,
        Some(SegmentAudit { from, to, differences }) if from == to => out.line(format_args!(
            "DIFFERENT  the state after step {to} is not the claimed one: {}",
            differences.join(", ")
        ))?,
        Some(SegmentAudit { from, to, differences }) => out.line(format_args!(
            "DIFFERENT  steps {} to {to} do not lead to the claimed state: {}",
            from + 1,
            differences.join(", ")
        ))?,
    }
    if unchecked > 0 {
        out.line(format_args!(
            "NOT CHECKED  steps {first} to {from}: there is no saved state before them"
        ))?;
    }
    Ok(status)
}

/// Reads the receipts and the settings of the run, and chooses segments.
fn open(args: &Args, random: u64) -> Result<(Receipts, Choice, RunConfig), Failure> {
    let (receipts, own) = read_run(&args.run, args.chain)?;
    // A saved state between two segments is no start, so the next one may be further away.
    let reach = match own.train.checkpoint_every {
        0 => u64::MAX,
        steps => least_common_multiple(steps, own.train.receipt_every.max(1)),
    };
    let choice = choose(args, &receipts, &RunFolder::new(&args.run), (random, reach))?;
    let config = replay_config(&args.run, own, Default::default(), &args.overrides)?;
    Ok((receipts, choice, config))
}

/// Chooses what `args` say, or a random segment that begins less than `reach` steps after a saved state.
fn choose(
    args: &Args,
    receipts: &Receipts,
    folder: &RunFolder,
    (random, reach): (u64, u64),
) -> Result<Choice, Failure> {
    let mut starts = ReplayStart::of_segments(receipts, &folder.checkpoints())?;
    let all = starts.len();
    if let Some(step) = args.step {
        let last = receipts.segments.iter().position(|segment| step <= segment.step);
        let last = last.filter(|_| step > receipts.head.step).ok_or_else(|| {
            let (first, end) = (receipts.head.step + 1, receipts.before(all).0);
            format!("--step {step}: the receipts are about steps {first} to {end}")
        })?;
        let start = starts.swap_remove(last).ok_or(NO_START)?;
        return Ok(Choice { start, last, among: None });
    }
    let mut possible = Vec::new();
    for (last, start) in starts.into_iter().enumerate() {
        let steps =
            |start: &ReplayStart| receipts.before(last).0 - receipts.before(start.segment).0;
        let near = start.filter(|start| steps(start) < reach);
        possible.extend(near.map(|start| Choice { start, last, among: None }));
    }
    let among = possible.len();
    if among == 0 {
        return Err(NO_START.into());
    }
    if args.all {
        return Ok(Choice { last: all - 1, ..possible.swap_remove(0) });
    }
    let choice = possible.swap_remove((random % among as u64) as usize);
    Ok(Choice { among: Some(among), ..choice })
}

fn least_common_multiple(a: u64, b: u64) -> u64 {
    let (mut divisor, mut rest) = (a, b);
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    (a / divisor).saturating_mul(b)
}

const NO_START: &str = "no state is left from which these steps can be computed again; a training that is \
                        to be checked keeps its checkpoints: train.keep_checkpoints=0";
