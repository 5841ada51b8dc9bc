//! `neuroshard bench`: times and tunes the kernels, and checks that they are bitwise deterministic.
//! On several ranks, it times their collectives instead.

mod collectives;
mod equal;
mod subject;
mod sweep;
mod table;
mod timing;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use neuroshard_base::files::{self, StagedFile};
use neuroshard_collective::agree;
use neuroshard_kernels::backend::Unavailable;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::cases::equal::further_cases;
use neuroshard_kernels::cases::{Case, Selection};
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_train::Plan;
use neuroshard_train::bench::{Effort, Report, model_shapes};
use neuroshard_train::parallel;
use serde::Serialize;
use subject::Subject;

use super::job_args::{positive_integer, size};
use super::output::Stdout;
use super::terminal::ScreenLine;
use super::{CommandStatus, Failure, ranks};
use crate::job::Rank;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Model size: a number of parameters (4m, 125m, 7b) or a preset. Default: nano.
    #[arg(long, value_name = "SIZE", value_parser = size, conflicts_with_all = ["shape", "check"])]
    size: Option<String>,
    /// Use the shapes of this model, as `train --from` would. Its weights are not read.
    #[arg(long, value_name = "MODEL", conflicts_with_all = ["shape", "check"])]
    from: Option<PathBuf>,
    /// Train a LoRA adapter of this rank for the model in --from.
    #[arg(long, value_name = "RANK", value_parser = positive_integer(), requires = "from")]
    lora: Option<usize>,
    /// Sequences per step. Default: as in `train`, or 1 with --decode.
    #[arg(long, value_name = "SEQUENCES", value_parser = positive_integer())]
    #[arg(conflicts_with_all = ["shape", "check"])]
    batch: Option<usize>,
    /// Tokens per sequence, or in the prompt with --decode. Default: as in `train`.
    #[arg(long, value_name = "TOKENS", value_parser = positive_integer())]
    #[arg(conflicts_with_all = ["shape", "check"])]
    seq_len: Option<usize>,
    /// Generate tokens instead of training.
    #[arg(long, conflicts_with_all = ["op", "shape", "check"])]
    decode: bool,
    /// Time the collectives of N ranks, as threads. Under mpirun or srun, omit it.
    #[arg(long, value_name = "N", value_parser = positive_integer())]
    #[arg(conflicts_with_all = ["decode", "op", "shape", "check", "sweep"])]
    ranks: Option<usize>,
    /// Print the result as JSON instead of the table, or also write it to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = STANDARD_OUTPUT)]
    json: Option<PathBuf>,
    /// Compare each operation with the result that --json wrote to FILE. The exit code is 1 if one
    /// is slower, and 2 if the machine was busy or has changed.
    #[arg(long, value_name = "FILE", conflicts_with = "check")]
    against: Option<PathBuf>,
    /// Likewise for two saved results, without measuring.
    #[arg(long, num_args = 2, value_names = ["EARLIER", "LATER"], action = clap::ArgAction::Set)]
    #[arg(conflicts_with_all = MEASURING)]
    compare: Vec<PathBuf>,
    /// Find the fastest launch parameters, and write them to FILE, for the setting device.tuning.
    /// Default: tuning.toml.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "tuning.toml")]
    #[arg(conflicts_with_all = ["shape", "check", "json", "against"])]
    sweep: Option<PathBuf>,
    /// Check that the kernels give the same bits in RUNS runs, and the same as the CPU's, on ragged
    /// shapes. Default: 10 runs.
    ///
    /// The matmuls and attention of bf16 need only be close to those of f32.
    #[arg(long, value_name = "RUNS", num_args = 0..=1, default_missing_value = "10")]
    check: Option<u64>,
    /// Only these operations, such as rmsnorm,matmul. They are timed in single calls with cold
    /// caches instead of in a step, in both profiles unless numerics.profile names one.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    op: Vec<String>,
    /// Single calls with these shapes, such as 8192x768 (N x C), 1024x768x2048 (matmul: N x I x O)
    /// or 4x1024x12x4x64 (attention: B x T x H x K x D). Each operation takes those that match it.
    #[arg(long, value_name = "SHAPES", value_delimiter = ',', help_heading = "Advanced")]
    shape: Vec<String>,
    /// Measure for this long, but at least five rounds. Default: 10, or 270 with --sweep.
    #[arg(long, value_name = "N", conflicts_with = "check", help_heading = "Advanced")]
    seconds: Option<u32>,
    /// Measure only once, as a smoke test. The times are meaningless.
    #[arg(long, conflicts_with_all = ["check", "seconds"], help_heading = "Advanced")]
    quick: bool,
    /// Read settings from this file, such as the config.toml of a run.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    config: Option<PathBuf>,
    /// Change a setting, such as device.kind=cuda. Repeatable.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    overrides: Vec<String>,
}

/// The arguments that say what to measure, and how.
const MEASURING: [&str; 17] = [
    "size",
    "from",
    "lora",
    "batch",
    "seq_len",
    "decode",
    "ranks",
    "json",
    "against",
    "sweep",
    "check",
    "op",
    "shape",
    "seconds",
    "quick",
    "config",
    "overrides",
];

const EXAMPLES: &str = "\
Examples:
  neuroshard bench --json before.json
  neuroshard bench --against before.json
  neuroshard bench --check 3 --op rope
  neuroshard bench --decode --sweep tuning.toml
docs/start/tune-a-kernel.md is a tutorial.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if let [earlier, later] = &args.compare[..] {
        return timing::compare(earlier, later, out);
    }
    // Only a training step involves other ranks. All else runs on its own, even under a launcher.
    let is_alone = args.is_single() || args.decode || args.check.is_some() || args.sweep.is_some();
    let threads = if is_alone { Some(1) } else { args.ranks };
    let verdict = OnceLock::new();
    let ended = ranks::run(threads, Path::new("."), out, |rank, out| {
        let status = run_on(rank, args, out)?;
        rank.barrier()?;
        if rank.is_rank_zero() {
            _ = verdict.set(status);
        }
        Ok(CommandStatus::Done)
    })?;
    Ok(match ended {
        CommandStatus::Done => verdict.into_inner().unwrap_or(CommandStatus::Done),
        // A rank's failure must not look like a slower step.
        _ => CommandStatus::Unusable,
    })
}

/// Only rank 0 reads and writes results. Collective.
fn run_on(rank: &Rank, args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let world = rank.world.as_ref();
    let [against, json] =
        [&args.against, &args.json].map(|path| path.as_deref().filter(|_| rank.is_rank_zero()));
    let mut quiet = Stdout::quiet();
    let is_printed = json.is_some_and(|path| path.as_os_str() == STANDARD_OUTPUT);
    let out = if is_printed { &mut quiet } else { out };
    // It may be the file that --json overwrites.
    let earlier = agree(world, against.map(timing::read_report).transpose())?;
    let mut json = agree(world, JsonLines::open(json))?;
    let status = if world.size() == 1 {
        measure(args, earlier.as_ref(), &mut json, out)
    } else {
        let report = collectives::measure(args, rank, out)?;
        conclude(&report, earlier.as_ref(), &mut json, out)
    };
    // A reader that closes the pipe must not cost the result.
    agree(world, json.finish().and(status))
}

fn measure(
    args: &Args,
    earlier: Option<&Report>,
    json: &mut JsonLines,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let tuning = args.sweep.as_deref().map(sweep::TuningFile::stage).transpose()?;
    let subject = Subject::open(args)?;
    let kernels = subject.kernels.as_ref();
    out.show(&compiled_files(kernels)?)?;
    if let Some(runs) = args.check {
        return equal::run(kernels, &cases(args, &subject)?, runs, json, out);
    }
    let has_cases = args.is_single() && args.sweep.is_none();
    let cases = has_cases.then(|| cases(args, &subject)).transpose()?;
    out.show(&[ScreenLine::field("device", kernels.describe())])?;
    if let Some(file) = tuning {
        sweep::run(&subject, &args.op, args.effort(), file, out)?;
        return Ok(CommandStatus::Done);
    }
    let report = timing::measure(&subject, cases.as_deref(), args.effort())?;
    conclude(&report, earlier, json, out)
}

/// Where the fatbins of a tuner's kernels are, with the compiler's reports beside them.
fn compiled_files(kernels: &dyn Kernels) -> Result<Vec<ScreenLine>, Unavailable> {
    let Some(gpu) = Cuda::from_kernels(kernels) else { return Ok(Vec::new()) };
    let compiled = gpu.modules()?.folder.iter().flat_map(|folder| &folder.compiled);
    Ok(compiled.map(|(_, fatbin)| ScreenLine::field("compiled", fatbin.display())).collect())
}

/// Saves and prints a new `report`. If it cannot be compared with the `earlier` one, that is kept.
fn conclude(
    report: &Report,
    earlier: Option<&Report>,
    json: &mut JsonLines,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    if let Some(earlier) = earlier {
        timing::check_same_work(report, earlier)?;
    }
    json.append(report)?;
    timing::show(report, earlier, out)
}

impl Args {
    /// Whether it asks for single calls instead of steps.
    fn is_single(&self) -> bool {
        !self.op.is_empty() || !self.shape.is_empty()
    }

    fn effort(&self) -> Effort {
        match self.seconds.or(self.sweep.as_ref().map(|_| SWEEP_SECONDS)) {
            _ if self.quick => Effort::QUICK,
            Some(seconds) => Effort { time: Duration::from_secs(seconds.into()), ..Effort::FULL },
            None => Effort::FULL,
        }
    }
}

/// Where `--json` writes.
enum JsonLines {
    /// A file keeps its earlier result until there is a new one.
    File(Box<StagedFile>, Vec<u8>),
    Stream(Box<dyn Write>),
}

impl JsonLines {
    /// Fails now, and not after minutes of measuring, if the result could not be written to `path`.
    fn open(path: Option<&Path>) -> Result<Self, Failure> {
        Ok(match path {
            None => Self::Stream(Box::new(io::sink())),
            Some(path) if path.as_os_str() == STANDARD_OUTPUT => {
                Self::Stream(Box::new(io::stdout()))
            }
            // A pipe, or a device such as /dev/null.
            Some(path) if path.exists() && !path.is_file() => {
                let stream = File::options().append(true).open(path);
                Self::Stream(Box::new(stream.map_err(files::Error::new("write", path))?))
            }
            Some(path) => Self::File(StagedFile::replacing(path, is_result)?.into(), Vec::new()),
        })
    }

    fn append(&mut self, row: &impl Serialize) -> Result<(), Failure> {
        let lines: &mut dyn Write = match self {
            Self::File(_, lines) => lines,
            Self::Stream(stream) => stream,
        };
        Ok(writeln!(lines, "{}", serde_json::to_string(row)?)?)
    }

    fn finish(self) -> Result<(), Failure> {
        match self {
            Self::File(file, lines) if !lines.is_empty() => Ok(file.write(&lines)?),
            _ => Ok(()),
        }
    }
}

/// Whether a file begins like a measurement, or like the rows of `--check`.
fn is_result(start: &[u8]) -> bool {
    let start = String::from_utf8_lossy(start);
    let has = |key: &str| start.contains(&format!("\"{key}\":"));
    let is_row = has("case") && has("verdict");
    start.starts_with('{') && (is_row || has("device") && has("rows"))
}

/// The cases of `--op` and `--shape`. Without shapes, they have those of a micro-batch, or ragged
/// ones for a check.
fn cases(args: &Args, subject: &Subject) -> Result<Vec<Case>, Failure> {
    let is_collective = |op: &&String| op.starts_with("all") || op.starts_with("reduce");
    if let Some(op) = args.op.iter().find(is_collective) {
        let problem = Failure::from(format!("--op: `{op}` is not a kernel"));
        return Err(problem.with_remedy("`neuroshard bench --ranks 2` times all collectives"));
    }
    let Plan { dims, train, precision, .. } = &subject.plan;
    let mut precisions = vec![*precision];
    if !subject.has_profile {
        precisions = Profile::all_on(subject.kernels.device_type()).collect();
        precisions.reverse();
    }
    let mut selection = Selection { ops: args.op.clone(), ..Selection::ragged(precisions) };
    if args.check.is_none() || !args.shape.is_empty() {
        selection.models = vec![model_shapes("", dims)];
        selection.tokens = train.micro_batch_sequences * train.seq_len;
        selection.seq_len = train.seq_len;
        selection.shapes = shapes(&args.shape)?;
    }
    let mut cases = selection.cases()?;
    if args.check.is_some() && args.shape.is_empty() {
        let is_chosen = |new: &Case| {
            cases.iter().any(|case| (case.op, case.precision) == (new.op, new.precision))
        };
        let further = Vec::from_iter(further_cases().into_iter().filter(is_chosen));
        cases.extend(further);
    }
    // The inputs are made in host memory.
    let free_bytes = parallel::available_bytes().unwrap_or(u64::MAX);
    match cases.iter().find(|case| case.bytes() > free_bytes) {
        Some(case) => Err(format!("{case:?} does not fit in memory; use a smaller shape").into()),
        None => Ok(cases),
    }
}

/// Parses shapes such as `8192x768`.
fn shapes(texts: &[String]) -> Result<Vec<Vec<usize>>, Failure> {
    let shape = |text: &String| {
        let extents = text.split('x').map(str::parse).collect::<Result<Vec<usize>, _>>();
        let fits = |extents: &Vec<usize>| {
            extents.iter().try_fold(1usize, |all, &n| all.checked_mul(n).filter(|_| n > 0))
        };
        match extents {
            Ok(extents) if fits(&extents).is_some_and(|all| all <= MAX_ELEMENTS) => Ok(extents),
            _ => Err(Failure::from(format!(
                "--shape: `{text}` is not a shape; write extents such as 8192x768"
            ))),
        }
    };
    texts.iter().map(shape).collect()
}

/// The file name that stands for standard output.
const STANDARD_OUTPUT: &str = "-";

/// Larger shapes must be typos.
const MAX_ELEMENTS: usize = 1 << 50;

/// With its preparations and its checks, a sweep then takes about five minutes.
const SWEEP_SECONDS: u32 = 270;
