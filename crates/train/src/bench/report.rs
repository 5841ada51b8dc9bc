//! [`Report`]: where the time goes, and how that differs from an earlier measurement.

use std::fs;
use std::sync::Arc;

use neuroshard_base::format::Format;
use neuroshard_kernels::cases::{Bound, Case};
use neuroshard_kernels::ops::{Kernels, OpError, Precision};
use serde::{Deserialize, Serialize};

use super::{Ceilings, Effort, Estimate, StepTimes, Timing, Workload, alternate};
use crate::train::Error;

/// The result of a measurement, as `--json` writes it and `--against` reads it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    #[serde(skip_deserializing, default = "newest_version")]
    format_version: u64,
    #[serde(flatten)]
    pub origin: MeasuredOn,
    /// What was measured, in words.
    pub workload: String,
    /// Whether it was only a smoke test, of which nothing is judged.
    pub is_quick: bool,
    /// Whether other programs took a part of the cores, which makes all times unreliable.
    pub is_busy: bool,
    /// A whole step. `None` for single calls.
    pub step: Option<WholeStep>,
    /// The longest first.
    pub rows: Vec<Row>,
}

/// The device and the program of a measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MeasuredOn {
    /// The device's own description.
    pub device: String,
    /// The commit of the program, if it is known.
    pub commit: Option<String>,
    pub version: String,
}

/// A step whose calls were not timed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WholeStep {
    pub tokens: usize,
    pub seconds: Estimate,
}

/// All calls of one kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    #[serde(flatten)]
    pub kind: CallKind,
    /// The profile: `grid`, `bf16` or `f32`.
    pub dtype: String,
    #[serde(flatten)]
    pub work: Work,
    pub seconds: Estimate,
    /// The time of its bytes at the device's copy bandwidth.
    pub memory_s: f64,
    /// The time of its FLOPs at the device's peak.
    pub compute_s: f64,
}

/// Calls that do the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallKind {
    pub op: String,
    /// The function of the operation.
    pub pass: String,
    /// In the format of `--shape`. Empty where the calls of all shapes count together.
    pub shape: String,
}

/// What some calls need together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    pub calls: u64,
    pub flops: u64,
    pub bytes: u64,
}

/// How a time compares with that of an earlier process.
#[derive(Clone, Copy, Debug)]
pub struct Comparison {
    /// The time divided by the earlier one.
    pub ratio: Estimate,
    pub change: Change,
}

/// What a [`Comparison`] proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Slower,
    Faster,
    /// Any difference may be noise.
    Unproven,
}

fn newest_version() -> u64 {
    Report::FORMAT.version()
}

impl MeasuredOn {
    /// Describes this program and `device`. The commit is the value of NEUROSHARD_COMMIT when the
    /// program was built, else its current value.
    pub fn new(device: String) -> Self {
        let commit = option_env!("NEUROSHARD_COMMIT").map(str::to_owned);
        let commit = commit.or_else(|| std::env::var("NEUROSHARD_COMMIT").ok());
        Self { device, commit, version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}

impl Report {
    /// The format of its file.
    pub const FORMAT: Format = Format::json(1, &[]).beside_program_version();

    /// Times the steps of `workload`: in turn as a whole, and call by call.
    pub fn from_steps(
        kernels: &Arc<dyn Kernels>,
        workload: &mut dyn Workload,
        ceilings: &mut Ceilings,
        effort: Effort,
    ) -> Result<Self, Error> {
        let precision = workload.precision();
        Roofline::measure(kernels.as_ref(), ceilings, precision)?;
        let before = SchedulerTimes::now();
        let timings = [Timing::Step, Timing::Calls];
        let steps = alternate(2, effort, |i| workload.step(kernels, timings[i]))?;
        let mut report = Self::new(kernels.as_ref(), workload.describe(), before, effort);
        let seconds = Estimate::from_samples(steps[0].iter().map(|step| step.seconds));
        report.step = Some(WholeStep { tokens: workload.tokens(), seconds });

        // Some steps are repeated to check the hardware, so a typical one lists the calls.
        let mut by_time = Vec::from_iter(&steps[1]);
        by_time.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
        let roofline = Roofline::measure(kernels.as_ref(), ceilings, precision)?;
        for (kind, (work, _)) in &by_time[by_time.len() / 2].calls {
            let time = |step: &StepTimes| step.calls.get(kind).map_or(0.0, |(_, seconds)| *seconds);
            let seconds = Estimate::from_samples(steps[1].iter().map(time));
            report.rows.push(roofline.row(kind.clone(), *work, seconds));
        }
        report.rows.sort_by(|a, b| b.seconds.value.total_cmp(&a.seconds.value));
        Ok(report)
    }

    /// Times single calls of each of the `cases`, with cold caches.
    pub fn from_cases(
        kernels: &dyn Kernels,
        cases: &[Case],
        ceilings: &mut Ceilings,
        effort: Effort,
    ) -> Result<Self, OpError> {
        let before = SchedulerTimes::now();
        let mut rows = Vec::new();
        for case in cases {
            let mut prepared = case.prepare(kernels)?;
            let times = alternate(1, effort.divided(cases.len()), |_| {
                ceilings.flush(kernels)?;
                kernels.time(&mut || prepared.run(kernels)).map(|took| took.as_secs_f64())
            })?;
            let Case { op, pass, shape, flops, .. } = case;
            let kind = CallKind { op: (*op).into(), pass: (*pass).into(), shape: shape.clone() };
            let flops = if case.bound == Bound::Copy { 0 } else { *flops };
            let work = Work { calls: 1, flops, bytes: case.bytes() };
            let roofline = Roofline::measure(kernels, ceilings, case.precision)?;
            rows.push(roofline.row(kind, work, Estimate::from_samples(times.concat())));
        }
        rows.sort_by(|a, b| b.seconds.value.total_cmp(&a.seconds.value));
        let workload = "single calls with cold caches".into();
        Ok(Self { rows, ..Self::new(kernels, workload, before, effort) })
    }

    /// A report without rows, of a measurement that began at `before`.
    fn new(
        kernels: &dyn Kernels,
        workload: String,
        before: SchedulerTimes,
        effort: Effort,
    ) -> Self {
        let is_quick = effort.min_rounds == 1;
        let is_busy = before.has_been_busy(effort);
        let origin = MeasuredOn::new(kernels.describe());
        let format_version = newest_version();
        Self { format_version, origin, workload, is_quick, is_busy, step: None, rows: Vec::new() }
    }

    /// Compares `row` of a later report with the same calls in this one, if it has them.
    pub fn compare(&self, row: &Row) -> Option<Comparison> {
        let own = self.rows.iter().find(|own| own.kind == row.kind && own.dtype == row.dtype)?;
        let mut comparison = Comparison::new(row.seconds, own.seconds);
        let least_s = self.step.map_or(0.0, |step| MIN_STEP_SHARE * step.seconds.value);
        if (row.seconds.value - own.seconds.value).abs() < least_s {
            comparison.change = Change::Unproven;
        }
        Some(comparison)
    }

    /// Compares the whole step of a `later` report with that of this one.
    pub fn compare_steps(&self, later: &Self) -> Option<Comparison> {
        Some(Comparison::new(later.step?.seconds, self.step?.seconds))
    }

    /// Whether both met about the same memory bandwidth. If a host moves the cores of a virtual
    /// machine, that changes, and so does the time of every operation.
    pub fn has_same_bandwidth(&self, other: &Self) -> bool {
        let bandwidth = |report: &Self| {
            report.rows.iter().map(|row| row.work.bytes as f64 / row.memory_s).fold(0.0, f64::max)
        };
        let ratio = bandwidth(self) / bandwidth(other);
        ratio.max(1.0 / ratio) < MAX_BANDWIDTH_RATIO
    }
}

impl Comparison {
    /// Two processes cannot take turns, and they differ by more than their errors. So a change must
    /// also clear a margin.
    pub fn new(now: Estimate, earlier: Estimate) -> Self {
        let ratio = now.ratio_to(earlier);
        let change = if ratio.is_above(MARGIN) {
            Change::Slower
        } else if ratio.is_below(1.0 / MARGIN) {
            Change::Faster
        } else {
            Change::Unproven
        };
        Self { ratio, change }
    }
}

struct Roofline {
    precision: Precision,
    bytes_per_s: f64,
    flops_per_s: f64,
}

impl Roofline {
    fn measure(
        kernels: &dyn Kernels,
        ceilings: &mut Ceilings,
        precision: Precision,
    ) -> Result<Self, OpError> {
        let bytes_per_s = ceilings.rate(kernels, Bound::Copy)?;
        let flops_per_s = ceilings.rate(kernels, Bound::Matmul(precision))?;
        Ok(Self { precision, bytes_per_s, flops_per_s })
    }

    fn row(&self, kind: CallKind, work: Work, seconds: Estimate) -> Row {
        let memory_s = work.bytes as f64 / self.bytes_per_s;
        let compute_s = work.flops as f64 / self.flops_per_s;
        Row { kind, dtype: self.precision.name().into(), work, seconds, memory_s, compute_s }
    }
}

/// How long the threads of this process have run, and have waited for a core. Only Linux tells.
#[derive(Clone, Copy, Debug, Default)]
pub struct SchedulerTimes {
    running_ns: u64,
    waiting_ns: u64,
}

impl SchedulerTimes {
    /// Whether other programs have since disturbed a measurement that is more than a smoke test.
    pub fn has_been_busy(self, effort: Effort) -> bool {
        let now = Self::now();
        let waited_ns = now.waiting_ns.saturating_sub(self.waiting_ns);
        let ran_ns = now.running_ns.saturating_sub(self.running_ns);
        effort.min_rounds > 1 && 100 * waited_ns > BUSY_PCT * ran_ns
    }

    /// The times so far.
    pub fn now() -> Self {
        let mut times = Self::default();
        for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
            let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            let mut fields = text.split(' ').map(|field| field.parse().unwrap_or(0));
            times.running_ns += fields.next().unwrap_or(0);
            times.waiting_ns += fields.next().unwrap_or(0);
        }
        times
    }
}

/// A machine is busy if the threads wait for this share of the time that they run.
const BUSY_PCT: u64 = 5;
const MARGIN: f64 = 1.03;
/// The short calls of a step vary most between processes. A row has changed only if that is worth
/// this share of the step.
const MIN_STEP_SHARE: f64 = 0.007;
const MAX_BANDWIDTH_RATIO: f64 = 1.25;
