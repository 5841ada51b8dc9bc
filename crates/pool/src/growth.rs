//! `pool start --grow`: when a run takes a larger model, and how (docs/internals/growth.md).
//!
//! The leader grows the newest checkpoint between two formations, so no rank sees a change of size.

use std::fmt;
use std::sync::atomic::Ordering;

use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_quantity;
use neuroshard_collective::single_rank;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint::find_latest;
use neuroshard_model as model;
use neuroshard_model::{Dims, Growth};
use neuroshard_run::config::{RunConfig, least_tokens};
use neuroshard_run::job::{Error, JobStart, Request, ResolvedJob, attachments, plan_for};
use neuroshard_train::defaults::lower_lr_for_growth;
use neuroshard_train::parallel::{JobShape, MachineProfile, Pipeline};
use neuroshard_train::{Plan, grow_run};

use super::leader::PoolLeader;
use crate::network::{Candidate, NETWORK_BYTES};

/// Whether a run grows now, or else what keeps it from its next size, which each variant has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum GrowthDecision {
    /// It grows to this size, and skips any in between.
    Grow(Dims),
    /// So many more machines, each with this much memory, would be enough.
    NeedsMachines { next: Dims, count: usize, bytes: u64 },
    /// No further machine would help: the leader is too small, or every layer has its machine.
    NeedsLargerMachines(Dims),
    /// Too little of the run is left.
    DoesNotPay(Dims),
}

impl GrowthDecision {
    /// The decision for the run of `plan` after `done` steps. The first of `machines` is the
    /// leader. A size must fit without the largest other one, because a model cannot shrink when
    /// that leaves.
    pub fn new(plan: &Plan, done: u64, machines: &[MachineProfile]) -> Self {
        let Some(next) = paying_sizes(plan, done).next() else {
            return Self::DoesNotPay(plan.dims.next_larger());
        };
        let mut remaining = machines.to_vec();
        let largest = (1..machines.len()).max_by_key(|&index| machines[index].budget.bytes);
        let largest_bytes = largest.map_or(0, |index| remaining.remove(index).budget.bytes);
        let job = |dims: Dims| JobShape { dims, ..plan.job_shape() };
        let fits = |machines: &[_], dims| Pipeline::select(machines, &[], &job(dims)).is_some();
        let fitting = paying_sizes(plan, done).take_while(|dims| fits(&remaining, *dims));
        if let Some(dims) = fitting.last() {
            return Self::Grow(dims);
        }
        // A new machine that is larger than all others only takes the place of the reserve.
        let missing = |machines| Pipeline::missing_bytes(machines, &[job(next)]);
        let (count, bytes) = match fits(machines, next) {
            true => (1, missing(&remaining).map(|bytes| bytes.min(largest_bytes))),
            false => (2, missing(machines).map(|bytes| bytes.max(largest_bytes))),
        };
        match bytes {
            Some(bytes) => Self::NeedsMachines { next, count, bytes: bytes + NETWORK_BYTES },
            None => Self::NeedsLargerMachines(next),
        }
    }
}

/// The larger sizes that would repay their growth after `done` steps, smallest first.
pub(super) fn paying_sizes(plan: &Plan, done: u64) -> impl Iterator<Item = Dims> {
    let steps = plan.train.steps;
    let left = steps.saturating_sub(done);
    let is_early = 3 * left >= steps && !plan.optim.is_decaying(done, steps);
    let tokens = left.saturating_mul(plan.tokens_per_step);
    plan.dims.larger_sizes().take_while(move |dims| is_early && tokens >= least_tokens(dims))
}

/// A model cannot shrink, so it must not grow onto a machine that keeps failing.
pub(super) fn reliable_profiles(machines: &[Candidate]) -> Vec<MachineProfile> {
    machines.iter().filter(|it| it.is_reliable()).map(|it| it.profile).collect()
}

/// Refuses a run that could never grow.
pub(super) fn check_can_grow(config: &RunConfig) -> Result<(), Error> {
    let reason = if config.run.parent.is_some() {
        format!(
            "the run must begin with random weights; to grow another model, use {from} with {size}",
            from = named("from"),
            size = named("size")
        )
    } else if config.optim.is_decaying(0, config.train.steps) {
        format!(
            "new layers learn little while the learning rate falls; use {}",
            named("optim.schedule").with("wsd")
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid(&named("grow"), reason))
}

impl PoolLeader {
    /// `job`, at the size that the pool should train now. `resumption` resumes its run.
    pub(super) fn grow_if_due(
        &self,
        mut job: ResolvedJob,
        resumption: &Request,
    ) -> Result<ResolvedJob, Error> {
        let done = if let JobStart::Resume { step: Some(step) } = job.start { step } else { 0 };
        self.steps_done.store(done, Ordering::Relaxed);
        let plan = job.plan()?;
        let decision = GrowthDecision::new(&plan, done, &reliable_profiles(&self.machines(&[])));
        let GrowthDecision::Grow(dims) = decision else { return Ok(job) };
        let config = with_size(&job.config, &plan.dims, &dims);
        if job.is_new() {
            job.config = config;
            return Ok(job);
        }
        let run = RunDir::new(&config.run.dir);
        // Without a checkpoint, the next formation ends at once and writes one.
        let Some(saved) = find_latest(&run.checkpoints(), single_rank().as_ref())?.found else {
            return Ok(job);
        };
        self.leader.announce(&format!("after step {}, {decision}", saved.manifest().progress.step));
        let dataset = Dataset::open(&config.data)?;
        let plan = plan_for(&config, &dataset)?.after(&saved)?;
        let text = config.with_absolute_paths().to_toml()?;
        grow_run(&run, &saved, &plan, &text, &dataset, attachments(&dataset))?;
        Self::resolve(resumption)
    }
}

/// The settings of a run whose model grows `from` one size `to` another.
fn with_size(config: &RunConfig, from: &Dims, to: &Dims) -> RunConfig {
    // Over several sizes, it has been rounded several times.
    let dims = Dims { norm_eps: Growth::norm_eps(from, to.width), ..*to };
    let mut config = config.clone();
    let recompute = config.model.recompute;
    config.model = model::Config { recompute, ..model::Config::of_dims(&dims) }.with_all_keys();
    lower_lr_for_growth(&mut config.optim, from, to);
    config
}

impl fmt::Display for GrowthDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size =
            |dims: &Dims| format!("{} parameters", format_quantity(dims.parameters() as f64));
        match self {
            Self::Grow(dims) => write!(f, "the model grows to {}", size(dims)),
            Self::NeedsMachines { next, count, bytes } => write!(
                f,
                "growth to {} waits for {} with {} MiB, so that any one can leave",
                size(next),
                if *count == 1 { "another machine" } else { "two more machines" },
                bytes.div_ceil(1 << 20)
            ),
            Self::NeedsLargerMachines(next) => {
                write!(f, "growth to {} waits for more memory on these machines", size(next))
            }
            Self::DoesNotPay(next) => write!(
                f,
                "the model keeps its size: growth to {} pays only while {} of its {} and a third \
                 of the steps are left, and the learning rate has not begun to fall",
                size(next),
                format_quantity(least_tokens(next) as f64),
                named("tokens")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_run::job::plan_without_data;

    use super::*;

    #[test]
    fn growth_needs_a_reserve_and_enough_of_the_run() {
        let decide = |set: &str, done, gib: &[u64]| {
            let sets = ["model.preset=125m", "optim.schedule=wsd", "train.steps=3000000", set];
            let config = RunConfig::load(None, &sets.map(String::from)).unwrap();
            let machine = |gib: &u64| MachineProfile {
                budget: (gib << 30).into(),
                flops_per_s: 1e12,
                latency_s: 0.01,
                bytes_per_s: 1e8,
            };
            let machines = Vec::from_iter(gib.iter().map(machine));
            let plan = plan_without_data(&config).unwrap();
            let decision = GrowthDecision::new(&plan, done, &machines);
            // What it waits for must be enough.
            if let GrowthDecision::NeedsMachines { count, bytes, .. } = decision {
                let new = MachineProfile { budget: (bytes - NETWORK_BYTES).into(), ..machine(&0) };
                let then = GrowthDecision::new(&plan, done, &[machines, vec![new; count]].concat());
                assert!(matches!(then, GrowthDecision::Grow(_)), "{gib:?}: {then:?}");
            }
            match decision {
                GrowthDecision::Grow(dims) => format!("{}M", dims.parameters() / 1_000_000),
                GrowthDecision::NeedsMachines { count, .. } => format!("{count} more"),
                GrowthDecision::NeedsLargerMachines(_) => "larger".to_owned(),
                GrowthDecision::DoesNotPay(_) => "does not pay".to_owned(),
            }
        };
        let usual = "run.seed=1";
        // On one machine, the sizes of 143M, 167M and 208M parameters need 5.6, 6.4 and 7.9 GiB.
        let table: [(&str, u64, &[u64], &str); 12] = [
            // The leader needs no reserve.
            (usual, 0, &[7], "167M"),
            (usual, 0, &[5], "2 more"),
            (usual, 0, &[0, 64, 64], "larger"),
            // However large one machine is, it may leave.
            (usual, 0, &[5, 1000], "1 more"),
            (usual, 0, &[5, 1000, 3], "167M"),
            (usual, 0, &[5, 3, 1000], "167M"),
            (usual, 0, &[5, 5, 5, 5], "314M"),
            // A third of the steps must be left, at the peak learning rate.
            (usual, 2_000_000, &[7], "167M"),
            (usual, 2_000_001, &[7], "does not pay"),
            ("optim.decay_steps=2000000", 1_500_000, &[7], "does not pay"),
            // The tokens limit the size, whatever the memory. 143M takes 28,800 steps.
            ("train.steps=30000", 1200, &[1000], "143M"),
            ("train.steps=30000", 1201, &[1000], "does not pay"),
        ];
        let found = table.map(|(set, done, gib, _)| decide(set, done, gib));
        assert_eq!(found, table.map(|row| row.3));
    }
}
