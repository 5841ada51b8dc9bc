//! `neuroshard simulate`: simulates many clusters and their network in one process.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device, error_text};
use crate::config::ScenarioFile;
use crate::simulate::{
    Cost, GridAxis, Point, Summary, SweepEvent, Worker, expand, rows, sweep, table,
};
use crate::train::StopSignal;
use crate::{backend, config, simulate};

/// Arguments of `simulate`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The scenario file. docs/SIMULATE.md is the guide, and docs/CONFIG.md lists all keys.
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
    /// Number of runs to execute in parallel. They share the threads. Does not affect results.
    #[arg(long, value_name = "N", default_value_t = 1)]
    jobs: usize,
    /// The output directory. Default: runs/ followed by the scenario's name.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Keep finished runs, and restart unfinished ones.
    #[arg(long)]
    resume: bool,
    /// List the runs and the estimated time without running them.
    #[arg(long)]
    dry_run: bool,
    /// Start even if the sweep is large or slow.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    device: device::DeviceArgs,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard simulate docs/scenarios/toy.toml
  neuroshard simulate docs/scenarios/attack.toml --seeds 1,2,3 --jobs 2 \\
      --grid clusters.1.attack.kind=sign_flip,alie --grid aggregate.rule=mean,geometric_median";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let points = args.points()?;
    let workers = args.workers(points.len())?;
    let first = points.first().ok_or("the grid is empty")?;
    let cost = Cost::measure(first, &workers[0].kernels)?;
    let time = cost.estimate(&points, workers.len());
    let number = points.len();
    out.line(format_args!(
        "runs      {number}{}, about {} with {} at a time",
        if args.seeds.len() > 1 { format!(" ({} seeds)", args.seeds.len()) } else { String::new() },
        format_duration(time),
        workers.len()
    ))?;
    if args.dry_run {
        let mut seen = std::collections::BTreeSet::new();
        for point in points.iter().filter(|point| seen.insert(&point.labels)) {
            out.line(format_args!("  {}", name(point)))?;
        }
        return Ok(CommandStatus::Done);
    }
    if !args.yes && (number > MANY_RUNS || time > LONG) {
        return Err(format!(
            "the sweep exceeds {MANY_RUNS} runs or {}; use --yes to start anyway, --dry-run to \
             list the runs, or fewer values or train.stop_after to shorten it",
            format_duration(LONG)
        )
        .into());
    }
    let default = Path::new("runs").join(&first.scenario.scenario.name);
    let dir = args.out.clone().unwrap_or(default);
    let stop = StopSignal::with_signal_handlers()?;
    let shared_out = Mutex::new(out);
    let watch = |event: SweepEvent<'_>| print_event(&points, event, &shared_out);
    match sweep(&points, &workers, &dir, args.resume, &stop, &watch) {
        Ok(summaries) => {
            let out = shared_out.into_inner().unwrap_or_else(PoisonError::into_inner);
            finish(&points, &summaries, &dir, out)
        }
        Err(simulate::Error::Stopped) => {
            let out = shared_out.into_inner().unwrap_or_else(PoisonError::into_inner);
            out.line(format_args!("stopped; finished runs are kept: continue with --resume"))?;
            Ok(CommandStatus::Stopped)
        }
        Err(error) => Err(error.into()),
    }
}

impl Args {
    /// The scenarios of the grid, for every seed. An error contains the problems of all of them.
    fn points(&self) -> Result<Vec<Point>, Failure> {
        let file = ScenarioFile::read(&self.scenario)?;
        let axes: Vec<_> =
            self.grids.iter().map(|text| GridAxis::parse(text)).collect::<Result<_, _>>()?;
        let seeds: Vec<Option<u64>> = if self.seeds.is_empty() {
            vec![None]
        } else {
            self.seeds.iter().copied().map(Some).collect()
        };
        let (mut points, mut wrong) = (Vec::new(), Vec::new());
        for labels in expand(&axes, MOST_POINTS / seeds.len().max(1))? {
            for seed in &seeds {
                let seed = seed.map(|seed| format!("scenario.seed={seed}"));
                let overrides: Vec<_> =
                    self.overrides.iter().chain(&labels).cloned().chain(seed).collect();
                match config::load_scenario(&file, &overrides) {
                    Ok(scenario) => points.push(Point { labels: labels.clone(), scenario }),
                    Err(error) if labels.is_empty() => return Err(error.into()),
                    Err(error) => {
                        wrong.push(format!("{}: {}", labels.join(" "), error_text(&error)));
                        break;
                    }
                }
            }
        }
        if wrong.is_empty() {
            Ok(points)
        } else {
            Err(format!("some points of the grid are not valid\n  {}", wrong.join("\n  ")).into())
        }
    }

    /// One backend per parallel run; they share the threads.
    fn workers(&self, points: usize) -> Result<Vec<Worker>, Failure> {
        let jobs = self.jobs.clamp(1, points.max(1));
        let whole = device::open(&self.device.config(self.device.threads))?;
        if jobs == 1 {
            return Ok(vec![Worker { kernels: whole }]);
        }
        let available = std::thread::available_parallelism().map_or(1, usize::from);
        let all = if self.device.threads == 0 { available } else { self.device.threads };
        let each = (all / jobs).max(1);
        let open = |_| {
            let kernels = backend::select(&self.device.config(each))?;
            Ok(Worker { kernels })
        };
        (0..jobs).map(open).collect()
    }
}

/// Prints one line for every run. If there is only one run, also for every exchange.
fn print_event(points: &[Point], event: SweepEvent<'_>, out: &Mutex<&mut Stdout>) {
    let text = match event {
        SweepEvent::Begun { .. } => return,
        SweepEvent::Exchange { record, .. } if points.len() == 1 => {
            let loss = |loss: Option<f64>| loss.map_or("-".to_owned(), |l| format!("{l:.4}"));
            format!(
                "exchange {:>4}  step {:>6}  {:>9.1} s  train {}  eval {}  counted {}/{}{}",
                record.exchange,
                record.step,
                record.time_s,
                loss(record.train_loss),
                loss(record.eval_loss),
                record.counted,
                record.members,
                match &record.skipped {
                    Some(why) => format!("  skipped: {why}"),
                    None => String::new(),
                }
            )
        }
        SweepEvent::Exchange { .. } => return,
        SweepEvent::Done { point, summary } => line(&points[point], summary, "done"),
        SweepEvent::Kept { point, summary } => line(&points[point], summary, "kept"),
    };
    let mut out = out.lock().unwrap_or_else(PoisonError::into_inner);
    // If the reader of our output is gone, the sweep still continues.
    let _ = out.line(text);
}

fn line(point: &Point, summary: &Summary, how: &str) -> String {
    let loss = summary.eval_loss.map_or("-".to_owned(), |loss| format!("{loss:.4}"));
    format!(
        "{how}      {} seed {}: {}, eval loss {loss}, {:.1} virtual s, utilization {:.1}%, {:.1} s",
        name(point),
        summary.seed,
        summary.ending,
        summary.totals.time_s,
        100.0 * summary.utilization,
        summary.machine.wall_s
    )
}

fn name(point: &Point) -> String {
    if point.labels.is_empty() {
        point.scenario.scenario.name.clone()
    } else {
        point.labels.join(" ")
    }
}

/// Writes the table to a file and prints it.
fn finish(
    points: &[Point],
    summaries: &[Summary],
    dir: &Path,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let rows = rows(points, summaries);
    let text = table(&rows);
    let mut lines = String::new();
    for row in &rows {
        lines.push_str(&serde_json::to_string(row)?);
        lines.push('\n');
    }
    for (name, text) in [("sweep.txt", &text), ("sweep.jsonl", &lines)] {
        let path = dir.join(name);
        fs::write(&path, text).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    }
    out.line("")?;
    out.line(text.trim_end())?;
    if let ([_], [summary]) = (points, summaries) {
        let machine = &summary.machine;
        out.line(format_args!(
            "speed     {:.0} tokens/s; its inner steps alone {:.0} ({:.1}% of the time)",
            machine.tokens_per_s,
            machine.inner_tokens_per_s,
            100.0 * machine.inner_share
        ))?;
        if let Some(why) = &summary.why {
            out.line(format_args!("{}  {why}", summary.ending))?;
        }
    }
    out.line(format_args!("results   {}", dir.display()))?;
    let page = command_line(["report", &dir.display().to_string()]);
    next_commands(out, &[("see its curves", page)])?;
    Ok(CommandStatus::Done)
}

fn format_duration(time: Duration) -> String {
    match time.as_secs_f64() {
        s if s < 100.0 => format!("{s:.0} s"),
        s if s < 6000.0 => format!("{:.0} min", s / 60.0),
        s => format!("{:.1} h", s / 3600.0),
    }
}

const MOST_POINTS: usize = 100_000;
/// Larger sweeps need --yes.
const MANY_RUNS: usize = 64;
/// Longer sweeps need --yes.
const LONG: Duration = Duration::from_secs(3600);
