//! Which of a pool's machines train which of the model's sizes.

use neuroshard_base::crypto::PeerId;
use neuroshard_base::units::format_si;
use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus};
use neuroshard_page::count;
use neuroshard_train::parallel::{HostState, JobShape, MachineProfile, Pipeline};

use crate::network::{Candidate, NETWORK_BYTES, without_unreliable};

/// The job at each size that the model may have, from the initial one on.
pub(super) struct ModelSizes(pub Vec<JobShape>);

/// The batches per step for which a pipeline has memory. Several need a second copy of the
/// gradients.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplayRoom {
    Nothing,
    OneBatch,
    AnyBatches,
}

impl ModelSizes {
    /// The machines that fit the most sizes from the `current` one on, and then are the fastest at
    /// that, in the order of their stages. `None` if that does not fit.
    pub fn select(&self, machines: &[Candidate], current: usize) -> Option<Vec<Candidate>> {
        let profiles = profiles(machines);
        let select = |size| Pipeline::select(&profiles, &self.0[current..=size], &self.0[current]);
        let order = (current..self.0.len()).map_while(select).last()?;
        Some(order.into_iter().map(|index| machines[index].clone()).collect())
    }

    /// Whether `new` is worth the checkpoint, or the pause between two spans, that a change takes.
    pub fn is_better(&self, new: &[Candidate], old: &[Candidate], current: usize) -> bool {
        let is_member = matches!(self.0[current].host_state, HostState::StageOuterState(_));
        let has_more_room = is_member && self.room(new, current) > self.room(old, current);
        let [new, old] = [new, old].map(|machines| Pipeline::new(profiles(machines)));
        let job = &self.0[current];
        let new_step_s = new.place(job).map_or(f64::MAX, |it| it.step_s);
        let old_step_s = old.place(job).map_or(f64::MAX, |it| it.step_s);
        self.fitting(&new, current) > self.fitting(&old, current)
            || has_more_room
            || new_step_s < MIN_GAIN * old_step_s
    }

    /// The machines for this size alone, whatever the larger ones need.
    pub fn select_for(&self, machines: &[Candidate], size: usize) -> Option<Vec<Candidate>> {
        Self(vec![self.0[size].clone()]).select(machines, 0)
    }

    /// Like [`Self::select_for`], but with an unreliable machine only if it adds room.
    pub fn select_for_replay(&self, machines: &[Candidate], size: usize) -> Option<Vec<Candidate>> {
        let room = |machines: &[_]| self.select_for(machines, size).map(|it| self.room(&it, size));
        self.select_for(&without_unreliable(machines, |rest| room(rest) >= room(machines)), size)
    }

    /// Which spans of this size `placed` can replay.
    pub fn room(&self, placed: &[Candidate], size: usize) -> ReplayRoom {
        if placed.is_empty() || !self.fits(placed, size) {
            return ReplayRoom::Nothing;
        }
        let pipeline = Pipeline::new(profiles(placed));
        match pipeline.fits_accumulation(&self.0[size]) {
            true => ReplayRoom::AnyBatches,
            false => ReplayRoom::OneBatch,
        }
    }

    /// Whether `placed` can train the model at this size.
    pub fn fits(&self, placed: &[Candidate], size: usize) -> bool {
        self.fitting(&Pipeline::new(profiles(placed)), size) > size
    }

    /// The state of a pool of `machines`, of which `placed` train, if any.
    pub fn status(
        &self,
        machines: &[Candidate],
        placed: &[Candidate],
        current: usize,
    ) -> PoolStatus {
        let pipeline = Pipeline::new(profiles(placed));
        let job = &self.0[current];
        let fitting = if placed.is_empty() { 0 } else { self.fitting(&pipeline, current) };
        let placement = (fitting > current).then(|| pipeline.place(job).ok()).flatten();
        let mut stages = placement.into_iter().flat_map(|it| it.placement.stages);
        let spare = machines.iter().filter(|it| !ids(placed).contains(&it.id));
        let machine = |Candidate { offer, profile, .. }: &Candidate| PoolMachine {
            name: offer.name.clone(),
            memory_bytes: match offer.budget.host_bytes {
                Some(_) => offer.budget.bytes,
                None => offer.budget.bytes.saturating_add(NETWORK_BYTES),
            },
            layers: stages.next().unwrap_or_default(),
            round_trip_ms: 2e3 * profile.latency_s,
        };
        let parameters = |size: usize| self.0[size].dims.parameters();
        let next = Some(fitting.max(current)).filter(|size| *size < self.0.len()).map(|size| {
            let profiles = profiles(machines);
            let jobs = &self.0[current..=size];
            let missing_bytes = match Pipeline::select(&profiles, jobs, job) {
                // The pool takes in a new machine at its next span.
                Some(_) => Some(0),
                None => Pipeline::missing_bytes(&profiles, jobs).map(|it| it + NETWORK_BYTES),
            };
            NextSize { parameters: parameters(size), missing_bytes }
        });
        PoolStatus {
            machines: placed.iter().chain(spare).map(machine).collect(),
            parameters: parameters(current),
            largest_parameters: (fitting > current).then(|| parameters(fitting - 1)),
            next,
        }
    }

    /// The first size from `current` on that does not fit. Smaller ones do not matter, or the
    /// layers of the initial model would limit the number of machines for good.
    fn fitting(&self, pipeline: &Pipeline, current: usize) -> usize {
        current + self.0[current..].iter().take_while(|job| pipeline.fits(job)).count()
    }
}

/// Which machine has which layers, or what the pool waits for.
pub(super) fn describe(status: &PoolStatus) -> String {
    let model = |parameters: u64| format!("{} parameters", format_si(parameters as f64, ""));
    let missing = |next: &NextSize| match next.missing_bytes {
        Some(bytes) => format!("another machine with {} MiB", bytes.div_ceil(1 << 20)),
        None => "more memory on these machines, especially on the leader".to_owned(),
    };
    if let (None, Some(next)) = (status.largest_parameters, &status.next) {
        let machines = count(status.machines.len() as u64, "machine");
        let model = model(status.parameters);
        return format!("waiting: {model} do not fit on {machines}; they need {}", missing(next));
    }
    let machine = |PoolMachine { name, layers, .. }: &PoolMachine| match layers.len() {
        0 => format!("{name} is spare"),
        1 => format!("{name} has layer {}", layers.start),
        _ => format!("{name} has layers {}-{}", layers.start, layers.end - 1),
    };
    let next = status.next.iter().filter(|next| next.missing_bytes != Some(0));
    let next = next.map(|next| format!("; {} need {}", model(next.parameters), missing(next)));
    status.machines.iter().map(machine).collect::<Vec<_>>().join(", ") + &next.collect::<String>()
}

pub(super) fn ids(machines: &[Candidate]) -> Vec<PeerId> {
    machines.iter().map(|machine| machine.id).collect()
}

pub(super) fn profiles(machines: &[Candidate]) -> Vec<MachineProfile> {
    machines.iter().map(|machine| machine.profile).collect()
}

/// A new placement must take at most this share of the old one's time.
const MIN_GAIN: f64 = 0.9;
