//! Computes any slab of an outer state from a snapshot and the rounds since, in bounded memory.

use std::ops::Range;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_model::{GrownState, Growth, fill_initial_weight};
use neuroshard_protocol::ClosedRound;

use super::initial_weights::InitialWeights;
use super::round::{Locate, Locator, OpenRound};
use super::setup::slab_hash;
use super::slab_file::SlabWriter;
use super::snapshot::SnapshotFile;
use super::step_file::StepFile;
use super::{Error, OuterSetup, OuterSource, OuterStep, SnapshotWriter};
use crate::outer::{OuterState, RankPlace};

/// The files from which an outer state follows.
#[derive(Clone, Copy)]
pub struct ReplayInputs<'a> {
    /// The round before which the snapshot was taken. 0: the initial state.
    pub first: u64,
    /// The snapshot. The initial state has none. Coded steps can also follow a volunteer's own.
    pub snapshot: &'a Path,
    /// The rounds from `first` on.
    pub rounds: &'a [ClosedRound],
    pub locator: Locator<'a>,
}

/// The files that a host reads and writes for one round.
#[derive(Clone, Copy)]
pub struct RoundFiles<'a> {
    /// The whole snapshot before the round. The initial state has none.
    pub state: &'a Path,
    pub closed: &'a ClosedRound,
    /// Finds the file of an update.
    pub locate: Locate<'a>,
    /// Receives the coded step, if the round has one.
    pub step: &'a Path,
    /// Receives the whole snapshot after the round. It may be `state`.
    pub next_state: &'a Path,
}

/// What [`OuterSetup::stream`] has computed.
#[derive(Clone, Debug, Default)]
pub struct StreamedStates {
    /// The hash of the state after each round, or of the snapshot if there is none.
    pub hashes: Vec<Hash>,
    /// What each round did.
    pub steps: Vec<OuterStep>,
}

/// A state, and the rounds after it that have the same model size.
pub(super) struct Replay {
    pub setup: OuterSetup,
    pub source: OuterSource,
    base: Base,
    pub size: usize,
    /// The round after `base`.
    first: u64,
    rounds: Vec<OpenRound>,
    aggregate: Vec<f32>,
}

enum Base {
    Initial,
    Trained(InitialWeights),
    Snapshot(SnapshotFile),
    Grown(Box<(Growth, CachedReplay)>),
}

/// A state whose slabs are computed on demand, such as the one before a growth.
pub(super) struct CachedReplay {
    pub replay: Replay,
    /// The number of the slab in `state`.
    cached: Option<usize>,
    state: OuterState,
}

impl OuterSetup {
    /// Computes the state after the rounds of `inputs` in one pass, and writes it to `out`. The
    /// memory for this does not depend on the size of the model. After coded steps, the snapshot in
    /// `out` has only the weights.
    ///
    /// # Errors
    /// [`Error::Uncoded`] if it follows coded steps, and a round has an outer step that is not
    /// coded.
    pub fn stream(
        &self,
        inputs: ReplayInputs<'_>,
        out: Option<&Path>,
    ) -> Result<StreamedStates, Error> {
        Replay::new(self, inputs, RankPlace::SINGLE)?.write(inputs.rounds.is_empty(), out)
    }

    /// Like [`Self::stream`] for one round, and also writes its coded step, if it has one. The step
    /// appears before the next state does, so after a crash the round can be applied again.
    pub fn apply_round(&self, files: RoundFiles<'_>) -> Result<StreamedStates, Error> {
        let RoundFiles { state, closed, locate, step, next_state } = files;
        let locator = Locator::Updates(locate);
        let replay = Replay::open(self, closed.plan.round, state, OuterSource::Updates)?;
        let mut round = replay.open_round(closed, locator, RankPlace::SINGLE)?;
        if closed.has_step() {
            round.step_writer = Some(StepFile::create(self, step, &closed.plan)?);
        }
        replay.followed_by(closed, round)?.write(false, Some(next_state))
    }
}

impl Replay {
    /// Opens the snapshot and the files of the rounds. See [`OpenRound::new`] for `place`.
    pub fn new(
        setup: &OuterSetup,
        inputs: ReplayInputs<'_>,
        place: RankPlace,
    ) -> Result<Self, Error> {
        let ReplayInputs { first, snapshot, rounds, locator } = inputs;
        let start = Self::open(setup, first, snapshot, locator.source())?;
        rounds.iter().try_fold(start, |replay, closed| {
            let round = replay.open_round(closed, locator, place)?;
            replay.followed_by(closed, round)
        })
    }

    fn open(
        setup: &OuterSetup,
        first: u64,
        snapshot: &Path,
        source: OuterSource,
    ) -> Result<Self, Error> {
        let file = match first {
            0 => None,
            _ => SnapshotFile::open(setup, source, snapshot, first)?,
        };
        let (size, base) = if let Some(file) = file {
            (file.size, Base::Snapshot(file))
        } else if setup.initial_weights.is_some() {
            let file =
                InitialWeights::open(&setup.storage, &setup.weights_file, setup.format.dims(0))?;
            (0, Base::Trained(file))
        } else {
            (0, Base::Initial)
        };
        Ok(Self::from_base(setup, source, base, size, first))
    }

    /// Opens the files of the next round.
    fn open_round(
        &self,
        closed: &ClosedRound,
        locator: Locator<'_>,
        place: RankPlace,
    ) -> Result<OpenRound, Error> {
        let plan = &closed.plan;
        if (plan.round, usize::from(plan.size)) != (self.next(), self.size) {
            return Err(Error::OutOfOrder { round: plan.round, next: self.next() });
        }
        OpenRound::new(&self.setup, closed, locator, place)
    }

    /// Appends the next round, and the growth after it if there is one.
    fn followed_by(mut self, closed: &ClosedRound, round: OpenRound) -> Result<Self, Error> {
        self.rounds.push(round);
        if !closed.grows {
            return Ok(self);
        }
        let setup = self.setup.clone();
        let Self { source, size, .. } = self;
        let next = self.next();
        let step = closed.plan.first_step.saturating_add(closed.plan.steps);
        let from = *setup.format.dims(size);
        let to = *setup.format.dims(size + 1);
        let growth = Growth::at_step(from, to, setup.plan.seed, step);
        let exceeded = || ValidationErrors::single("federation.max_growths", "is exceeded");
        let growth = growth.ok_or_else(|| Error::Genesis(exceeded()))?;
        let base = Base::Grown(Box::new((growth, CachedReplay::new(self))));
        Ok(Self::from_base(&setup, source, base, size + 1, next))
    }

    fn from_base(
        setup: &OuterSetup,
        source: OuterSource,
        base: Base,
        size: usize,
        first: u64,
    ) -> Self {
        Self { setup: setup.clone(), source, base, size, first, rounds: vec![], aggregate: vec![] }
    }

    /// Whether the state after all rounds is the initial one.
    pub fn is_initial(&self) -> bool {
        self.base.is_initial() && self.rounds.is_empty()
    }

    /// Compares every slab of its snapshot, if it has one, with its checksum.
    pub fn check_snapshot(&self) -> Result<(), Error> {
        let file = match &self.base {
            Base::Initial | Base::Trained(_) => return Ok(()),
            Base::Grown(grown) => return grown.1.replay.check_snapshot(),
            Base::Snapshot(file) => file,
        };
        let format = &self.setup.format;
        let mut state = OuterState::default();
        for (index, slab) in format.layout(self.size).slabs().iter().enumerate() {
            state.weights.resize(slab.range.len(), 0.0);
            file.read(format, index, &mut state)?;
        }
        Ok(())
    }

    /// Whether the state has a momentum.
    pub fn has_momentum(&self) -> bool {
        self.source == OuterSource::Updates && self.setup.settings.has_momentum()
    }

    /// Computes all slabs, and writes the last state to `out`. See [`Self::stream`] for `has_base`.
    fn write(mut self, has_base: bool, out: Option<&Path>) -> Result<StreamedStates, Error> {
        let create = |path| {
            SnapshotWriter::for_source(&self.setup, self.source, path, self.next(), self.size)
        };
        let mut writer = out.map(create).transpose()?;
        let mut states = StreamedStates::default();
        self.stream(writer.as_mut(), has_base, &mut states)?;
        writer.map(SnapshotWriter::finish).transpose()?;
        Ok(states)
    }

    /// The round after the last.
    pub fn next(&self) -> u64 {
        self.first + self.rounds.len() as u64
    }

    /// Overwrites `out` with a slab after all rounds. `visit` sees its weights at the start
    /// (with `None`), and after each round (with the index of that).
    pub fn slab(
        &mut self,
        index: usize,
        out: &mut OuterState,
        mut visit: impl FnMut(Option<usize>, &[f32]),
    ) -> Result<(), Error> {
        let has_momentum = self.has_momentum();
        let OuterSetup { format, plan, .. } = &self.setup;
        let layout = format.layout(self.size);
        let slab = &layout.slabs()[index];
        let name = &layout.tensors()[slab.tensor].name;
        let first = layout.within_tensor(slab).start;
        out.weights.resize(slab.range.len(), 0.0);
        out.momentum.resize(if has_momentum { slab.range.len() } else { 0 }, 0.0);
        match &mut self.base {
            Base::Initial => {
                let init = plan.initialization();
                fill_initial_weight(format.dims(0), init, name, first, &mut out.weights);
                out.momentum.fill(0.0);
            }
            Base::Trained(file) => {
                file.read(name, first, &mut out.weights)?;
                out.momentum.fill(0.0);
            }
            Base::Snapshot(file) => {
                file.read(format, index, out)?;
                if !has_momentum {
                    out.momentum.clear();
                }
            }
            Base::Grown(grown) => grown.1.grow(&grown.0, name, first, out)?,
        }
        visit(None, &out.weights);
        for (number, round) in self.rounds.iter_mut().enumerate() {
            round.apply(index, &mut out.part(0..slab.range.len()), &mut self.aggregate)?;
            visit(Some(number), &out.weights);
        }
        Ok(())
    }

    /// Computes all slabs, and adds the state after each round to `states`, and with `has_base`
    /// the one before them.
    fn stream(
        &mut self,
        mut writer: Option<&mut SnapshotWriter>,
        mut has_base: bool,
        states: &mut StreamedStates,
    ) -> Result<(), Error> {
        if let Base::Grown(grown) = &mut self.base {
            // The state after the round that grows is that of the larger model.
            grown.1.replay.stream(None, false, states)?;
            states.hashes.pop();
            has_base = true;
        }
        let setup = self.setup.clone();
        let mut slab = OuterState::default();
        let mut before = Hasher::new(Domain::OuterState);
        let mut after: Vec<_> =
            self.rounds.iter().map(|_| Hasher::new(Domain::OuterState)).collect();
        for index in 0..setup.format.layout(self.size).slabs().len() {
            self.slab(index, &mut slab, |round, weights| {
                let hasher = match round {
                    Some(number) => &mut after[number],
                    None if has_base => &mut before,
                    None => return,
                };
                hasher.update(slab_hash(weights).as_bytes());
            })?;
            if let Some(writer) = &mut writer {
                writer.add(&slab)?;
            }
        }
        if has_base {
            states.hashes.push(setup.state_hash(self.base.is_initial(), before.finish()));
        }
        for (round, hasher) in self.rounds.iter_mut().zip(after) {
            // A growth computes these slabs again, which must not be written again.
            round.step_writer.take().map(SlabWriter::finish).transpose()?;
            states.hashes.push(hasher.finish());
            states.steps.push(round.outcome());
        }
        Ok(())
    }
}

impl Base {
    fn is_initial(&self) -> bool {
        matches!(self, Self::Initial | Self::Trained(_))
    }
}

impl CachedReplay {
    pub fn new(replay: Replay) -> Self {
        Self { replay, cached: None, state: OuterState::default() }
    }

    /// A slab after all rounds.
    pub fn slab(&mut self, index: usize) -> Result<&OuterState, Error> {
        // After an error, `state` holds no valid slab.
        if self.cached.take() != Some(index) {
            self.replay.slab(index, &mut self.state, |_, _| ())?;
        }
        self.cached = Some(index);
        Ok(&self.state)
    }

    /// Overwrites `out` with the larger model's weight `name`, from element `first` on.
    fn grow(
        &mut self,
        growth: &Growth,
        name: &str,
        first: usize,
        out: &mut OuterState,
    ) -> Result<(), Error> {
        let source = growth.source(name);
        let parts =
            [(GrownState::Weights, &mut out.weights), (GrownState::Moments, &mut out.momentum)];
        parts.into_iter().try_for_each(|(part, new)| {
            let old = |range, values: &mut [f32]| self.read(part, &source, range, values);
            growth.fill_range(part, name, first, new, old)
        })
    }

    /// Reads elements of a tensor.
    fn read(
        &mut self,
        part: GrownState,
        name: &str,
        range: Range<usize>,
        mut out: &mut [f32],
    ) -> Result<(), Error> {
        let format = self.replay.setup.format.clone();
        let layout = format.layout(self.replay.size);
        let tensor = layout.tensors().iter().find(|tensor| tensor.name == name);
        let mut next = tensor.map_or(0, |tensor| tensor.range.start) + range.start;
        while !out.is_empty() {
            let index = layout.slabs().partition_point(|slab| slab.range.end <= next);
            let OuterState { weights, momentum } = self.slab(index)?;
            let values = if part == GrownState::Weights { weights } else { momentum };
            let values = &values[next - layout.slabs()[index].range.start..];
            let (own, rest) = out.split_at_mut(out.len().min(values.len()));
            own.copy_from_slice(&values[..own.len()]);
            next += own.len();
            out = rest;
        }
        Ok(())
    }
}
