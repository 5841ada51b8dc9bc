//! Plans a pipeline over unequal machines and slow links: which machines take part, in which order,
//! with which layers, and with how many micro-batches in flight.

use serde::{Deserialize, Serialize};

use super::{DoesNotFit, HostState, JobShape, MemoryBudget, Placement, PlacementInput, StageCosts};

/// What a machine offers to a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MachineProfile {
    /// Its memory.
    pub budget: MemoryBudget,
    /// The FLOP/s that it sustains in training.
    pub flops_per_s: f64,
    /// The one-way latency to the first machine, in seconds.
    pub latency_s: f64,
    /// The bandwidth of its link, in the slower direction.
    pub bytes_per_s: f64,
}

/// Machines in the order of their stages.
#[derive(Clone, Debug, PartialEq)]
pub struct Pipeline {
    /// One per stage.
    pub machines: Vec<MachineProfile>,
    /// The one-way latency from each stage to the next, in seconds.
    pub latencies_s: Vec<f64>,
}

/// A job on a [`Pipeline`].
#[derive(Clone, Debug, PartialEq)]
pub struct PipelinePlacement {
    /// The layers and the memory of each stage.
    pub placement: Placement,
    /// See [`JobShape::pipeline_slack`].
    pub slack: f64,
    /// The predicted time of a step's forward and backward passes, in seconds.
    pub step_s: f64,
}

impl MachineProfile {
    /// Whether its numbers, reported by another machine, are usable for planning.
    pub fn is_plausible(&self) -> bool {
        [self.flops_per_s, self.bytes_per_s].iter().all(|rate| (1.0..1e20).contains(rate))
            && (0.0..60.0).contains(&self.latency_s)
    }
}

impl Pipeline {
    /// Until they are measured, links are assumed to be no better than a detour over the first
    /// machine, which is what its relay provides.
    pub fn new(machines: Vec<MachineProfile>) -> Self {
        let latencies_s = machines.windows(2).map(|two| two[0].latency_s + two[1].latency_s);
        Self { latencies_s: latencies_s.collect(), machines }
    }

    /// Places `job` with one stage on each machine, of which there must be at most as many as
    /// layers. Where memory is short, fewer micro-batches are in flight than would hide the links.
    pub fn place(&self, job: &JobShape) -> Result<PipelinePlacement, DoesNotFit> {
        let input = self.input(job, 0.0);
        // With one batch per step, a federation member could never qualify for a growth.
        let is_member = matches!(job.host_state, HostState::StageOuterState(_));
        let (plain, fit): (_, fn(&_) -> _) = match input.fitting_accumulation() {
            Some(placement) if is_member => (placement, PlacementInput::fitting_accumulation),
            _ => (super::place(&input)?, PlacementInput::fitting),
        };
        let plain = self.timed(job, plain, 0.0);
        let (period, hops) = self.times(job, &plain.placement);
        let wanted = 2.0 * hops.into_iter().fold(0.0, f64::max) / period;
        let wanted = wanted.min(job.micro_batches(1) as f64);
        let slacks = [0.125, 0.25, 0.5, 1.0].map(|share| share * wanted).into_iter();
        let placed = |slack| Some(self.timed(job, fit(&self.input(job, slack))?, slack));
        // Ties go to more slack, which absorbs jitter.
        let faster = |a: PipelinePlacement, b: PipelinePlacement| match b.step_s <= a.step_s {
            true => b,
            false => a,
        };
        Ok(slacks.filter_map(placed).fold(plain, faster))
    }

    /// Whether `job` fits.
    pub fn fits(&self, job: &JobShape) -> bool {
        self.machines.len() <= job.dims.layers && self.input(job, 0.0).fitting().is_some()
    }

    /// Whether `job` fits with several batches per step.
    pub fn fits_accumulation(&self, job: &JobShape) -> bool {
        self.machines.len() <= job.dims.layers
            && self.input(job, 0.0).fitting_accumulation().is_some()
    }

    /// The fastest pipeline for `timed` in which all `jobs` fit, as indices into `machines`. It
    /// starts with the first machine. `None` if no choice fits.
    ///
    /// The candidates are the best few machines by memory, by speed and by latency, with either the
    /// last or the largest of them holding the LM head.
    pub fn select(
        machines: &[MachineProfile],
        jobs: &[JobShape],
        timed: &JobShape,
    ) -> Option<Vec<usize>> {
        let timed = candidates(machines).into_iter().filter_map(|order| {
            let pipeline = Self::from_order(machines, &order);
            let fits = jobs.iter().chain([timed]).all(|job| pipeline.fits(job));
            let placed = fits.then(|| pipeline.place(timed))?.ok()?;
            // A member must not trade the memory for a replay that it may owe for speed.
            let is_member = matches!(timed.host_state, HostState::StageOuterState(_));
            let mut replayed = jobs.iter().chain([timed]).filter(|job| job.dims == timed.dims);
            let is_tight = is_member && !replayed.all(|job| pipeline.fits_accumulation(job));
            Some((is_tight, placed.step_s, order))
        });
        timed.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(.., order)| order)
    }

    /// The memory of the smallest additional machine with which all `jobs` would fit, to a MiB.
    /// `None` if no machine helps, because the first is too small or every layer has its machine.
    pub fn missing_bytes(machines: &[MachineProfile], jobs: &[JobShape]) -> Option<u64> {
        let fits = |mib: u64| {
            let more = MachineProfile { budget: (mib << 20).into(), ..machines[0] };
            let machines = [machines, &[more]].concat();
            let fits = |order: &Vec<usize>| {
                let pipeline = Self::from_order(&machines, order);
                jobs.iter().all(|job| pipeline.fits(job))
            };
            candidates(&machines).iter().any(fits)
        };
        let mut too_little = 0;
        let mut enough = Some(1 << 30).filter(|&mib| fits(mib))?;
        while too_little + 1 < enough {
            let middle = u64::midpoint(too_little, enough);
            if fits(middle) { enough = middle } else { too_little = middle }
        }
        Some(enough << 20)
    }

    /// The pipeline of the `machines` with the indices `order`.
    pub fn from_order(machines: &[MachineProfile], order: &[usize]) -> Self {
        Self::new(order.iter().map(|&index| machines[index]).collect())
    }

    fn input(&self, job: &JobShape, pipeline_slack: f64) -> PlacementInput {
        PlacementInput {
            job: JobShape { pipeline_slack, uses_nccl: false, ..job.clone() },
            stages: self.machines.len(),
            budgets: self.machines.iter().map(|machine| machine.budget).collect(),
            speeds: self.machines.iter().map(|machine| machine.flops_per_s).collect(),
        }
    }

    /// The first micro-batch takes a round trip through all stages. The others follow at the pace
    /// of the bottleneck, or of the round trip divided by the micro-batches in flight.
    fn timed(&self, job: &JobShape, placement: Placement, slack: f64) -> PipelinePlacement {
        let (period, hops) = self.times(job, &placement);
        let computing: f64 = self.compute_times(job, &placement).sum();
        let round_trip = computing + 2.0 * hops.iter().sum::<f64>();
        let in_flight = 1 + micro_batches_ahead(self.machines.len() - 1, slack);
        let pace = period.max(round_trip / in_flight as f64);
        let sub_batch_s = round_trip + (job.micro_batches(1) - 1) as f64 * pace;
        PipelinePlacement { placement, slack, step_s: job.accumulation_steps as f64 * sub_batch_s }
    }

    /// A micro-batch's seconds in the slowest stage or link, and on each hop.
    fn times(&self, job: &JobShape, placement: &Placement) -> (f64, Vec<f64>) {
        let transfer = |(two, before): (&[MachineProfile], &std::ops::Range<usize>)| {
            let bytes = job.boundary_bytes(job.dims.is_cut(before.end)) as f64;
            bytes / two[0].bytes_per_s.min(two[1].bytes_per_s)
        };
        let transfers: Vec<f64> =
            self.machines.windows(2).zip(&placement.stages).map(transfer).collect();
        // A stage in the middle sends both ways over one link.
        let sends = if transfers.len() > 1 { 2.0 } else { 1.0 };
        let links = transfers.iter().map(|transfer| sends * transfer);
        let period = self.compute_times(job, placement).chain(links).fold(0.0, f64::max);
        (period, transfers.iter().zip(&self.latencies_s).map(|(a, b)| a + b).collect())
    }

    fn compute_times(&self, job: &JobShape, placed: &Placement) -> impl Iterator<Item = f64> {
        let costs = StageCosts::from_job_shape(job);
        let stages = self.machines.len();
        placed.stages.iter().zip(&self.machines).enumerate().map(move |(stage, (layers, it))| {
            (costs.stage(stage, stages, layers.len()) * job.rows()) as f64 / it.flops_per_s
        })
    }
}

/// The forward passes that a stage runs before its first backward pass, if `later` stages follow
/// it. With a `slack` of 0 this is 1F1B.
pub fn micro_batches_ahead(later: usize, slack: f64) -> usize {
    (later as f64 * (1.0 + slack)).ceil() as usize
}

/// The orders that [`Pipeline::select`] tries, the shorter ones first.
fn candidates(machines: &[MachineProfile]) -> Vec<Vec<usize>> {
    let keys: [fn(&MachineProfile) -> f64; 3] =
        [|it| -(it.budget.bytes as f64), |it| -it.flops_per_s, |it| it.latency_s];
    let mut orders = vec![vec![0]];
    for (count, key) in (1..machines.len()).flat_map(|count| keys.map(|key| (count, key))) {
        let mut others: Vec<usize> = (1..machines.len()).collect();
        others.sort_by(|&a, &b| key(&machines[a]).total_cmp(&key(&machines[b])));
        others.truncate(count);
        let plain = [&[0], &others[..]].concat();
        others.sort_by_key(|&index| machines[index].budget.bytes);
        for order in [plain, [&[0], &others[..]].concat()] {
            if !orders.contains(&order) {
                orders.push(order);
            }
        }
    }
    orders
}
