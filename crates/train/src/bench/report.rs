//! [`Report`]: where the time goes, and how that differs from an earlier measurement.

use std::fs;
use std::sync::Arc;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::format::{Fields, Format};
use neuroshard_kernels::cases::{Bound, Case};
use neuroshard_kernels::ops::{Kernels, OpError, Profile};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Ceilings, Effort, Estimate, MeasuredOn, StepTimes, Timing, Workload, alternate};
use crate::Error;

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
    /// The parts of the model that make these calls, such as `qkv`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// The profile: `grid`, `bf16` or `f32`.
    pub dtype: String,
    #[serde(flatten)]
    pub work: Work,
    pub seconds: Estimate,
    /// The time of its bytes at the device's copy bandwidth.
    pub memory_s: f64,
    /// The time of its FLOPs at the device's peak.
    pub compute_s: f64,
    /// Only a collective has it, and it has no roofline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_s: Option<Bandwidth>,
}

/// The speed of a collective, as nccl-tests define it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bandwidth {
    /// Its size divided by its time.
    pub algorithm: f64,
    /// What the link of each rank has to carry for that, whatever the number of ranks.
    pub bus: f64,
}

/// Calls that do the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallKind {
    pub op: String,
    /// The function of the operation, or the link of a collective: `host` or `device`.
    pub pass: String,
    /// In the format of `--shape`. Empty where the calls of all shapes count together. Of a
    /// collective, its size in bytes.
    pub shape: String,
    #[serde(default)]
    pub caller: Caller,
}

/// The part of a step that makes a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Caller {
    /// The passes, and all else that is not Muon.
    #[default]
    Model,
    Muon,
    /// Either or both, in a result of an earlier release.
    Unknown,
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

/// Version 1 counted Muon's calls together with the model's.
fn mark_unknown_callers(mut fields: Fields) -> Result<Fields, Diagnostic> {
    let workload = fields.get("workload").and_then(Value::as_str);
    if workload.is_some_and(|it| it.starts_with("muon"))
        && let Some(Value::Array(rows)) = fields.get_mut("rows")
    {
        for row in rows.iter_mut().filter_map(Value::as_object_mut) {
            row.insert("caller".into(), "unknown".into());
        }
    }
    Ok(fields)
}

impl CallKind {
    pub(super) fn new(op: &str, pass: &str, shape: String) -> Self {
        Self { op: op.into(), pass: pass.into(), shape, caller: Caller::Model }
    }
}

impl Row {
    /// Whether both have timed the same calls. Without a caller, only their number can tell.
    fn has_same_calls(&self, other: &Self) -> bool {
        let [own, its] = [&self.kind, &other.kind];
        let is_same_caller = match [own.caller, its.caller].contains(&Caller::Unknown) {
            true => self.work.calls == other.work.calls,
            false => own.caller == its.caller,
        };
        is_same_caller
            && (&own.op, &own.pass, &own.shape) == (&its.op, &its.pass, &its.shape)
            && self.dtype == other.dtype
    }
}

impl Report {
    /// The format of its file.
    pub const FORMAT: Format = Format::json(1, &[mark_unknown_callers]).beside_program_version();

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
        let mut report = Self::new(kernels.describe(), workload.describe(), effort);
        report.is_busy = before.has_been_busy(effort);
        let seconds = Estimate::from_samples(steps[0].iter().map(|step| step.seconds));
        report.step = Some(WholeStep { tokens: workload.tokens(), seconds });

        // Some steps are repeated to check the hardware, so a typical one lists the calls.
        let mut by_time = Vec::from_iter(&steps[1]);
        by_time.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
        let roofline = Roofline::measure(kernels.as_ref(), ceilings, precision)?;
        let typical = by_time[by_time.len() / 2];
        for (kind, (work, _)) in &typical.calls {
            let time = |step: &StepTimes| step.calls.get(kind).map_or(0.0, |(_, seconds)| *seconds);
            let seconds = Estimate::from_samples(steps[1].iter().map(time));
            let labels = typical.labels.get(kind).into_iter().flatten();
            let labels = labels.map(|label| (*label).to_owned()).collect();
            report.rows.push(Row { labels, ..roofline.row(kind.clone(), *work, seconds) });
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
            let kind = CallKind::new(op, pass, shape.clone());
            let flops = if case.bound == Bound::Copy { 0 } else { *flops };
            let work = Work { calls: 1, flops, bytes: case.bytes() };
            let roofline = Roofline::measure(kernels, ceilings, case.precision)?;
            rows.push(roofline.row(kind, work, Estimate::from_samples(times.concat())));
        }
        rows.sort_by(|a, b| b.seconds.value.total_cmp(&a.seconds.value));
        let workload = "single calls with cold caches".into();
        let is_busy = before.has_been_busy(effort);
        Ok(Self { rows, is_busy, ..Self::new(kernels.describe(), workload, effort) })
    }

    /// A report without rows.
    pub(super) fn new(device: String, workload: String, effort: Effort) -> Self {
        Self {
            format_version: newest_version(),
            origin: MeasuredOn::new(device),
            workload,
            is_quick: effort.min_rounds == 1,
            is_busy: false,
            step: None,
            rows: Vec::new(),
        }
    }

    /// Compares `row` of a later report with the same calls in this one, if it has them.
    pub fn compare(&self, row: &Row) -> Option<Comparison> {
        let own = self.rows.iter().find(|own| own.has_same_calls(row))?;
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
    /// machine, that changes, and so does the time of every operation. Collectives do not tell.
    pub fn has_same_bandwidth(&self, other: &Self) -> bool {
        let bandwidth = |report: &Self| {
            let rows = report.rows.iter().filter(|row| row.memory_s > 0.0);
            rows.map(|row| row.work.bytes as f64 / row.memory_s).fold(0.0, f64::max)
        };
        let [own, its] = [self, other].map(bandwidth);
        own.max(its) <= MAX_BANDWIDTH_RATIO * own.min(its)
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
    precision: Profile,
    bytes_per_s: f64,
    flops_per_s: f64,
}

impl Roofline {
    fn measure(
        kernels: &dyn Kernels,
        ceilings: &mut Ceilings,
        precision: Profile,
    ) -> Result<Self, OpError> {
        let bytes_per_s = ceilings.rate(kernels, Bound::Copy)?;
        let flops_per_s = ceilings.rate(kernels, Bound::Matmul(precision))?;
        Ok(Self { precision, bytes_per_s, flops_per_s })
    }

    fn row(&self, kind: CallKind, work: Work, seconds: Estimate) -> Row {
        let memory_s = work.bytes as f64 / self.bytes_per_s;
        let compute_s = work.flops as f64 / self.flops_per_s;
        let dtype = self.precision.name().into();
        Row {
            labels: Vec::new(),
            kind,
            dtype,
            work,
            seconds,
            memory_s,
            compute_s,
            bytes_per_s: None,
        }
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
