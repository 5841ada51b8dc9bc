//! A closed round with its updates or its coded step on disk, which is applied one slab at a time.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_protocol::{AcceptedUpdate, BlobRef, ClosedRound};
use rayon::prelude::*;
use tracing::trace_span;

use super::slab_file::SlabWriter;
use super::step_file::StepFile;
use super::{Error, OuterSetup};
use crate::aggregate::{self, AggregationStats, Input, RoundLimits};
use crate::codec;
use crate::codec::{Slab, UpdateFile};
use crate::outer::{OuterPart, OuterRates, OuterSource, RankPlace};

/// Finds the file of an update.
pub(super) type Locate<'a> = &'a (dyn Fn(BlobRef) -> PathBuf + Sync);

/// Finds the file with the coded step of a round.
type LocateStep<'a> = &'a (dyn Fn(u64) -> PathBuf + Sync);

/// Finds the files of rounds.
#[derive(Clone, Copy)]
pub enum Locator<'a> {
    /// Their updates.
    Updates(Locate<'a>),
    /// Their coded steps, which a volunteer follows.
    Steps(LocateStep<'a>),
}

/// A round whose files are being read.
pub(super) struct OpenRound {
    setup: OuterSetup,
    size: usize,
    limits: RoundLimits,
    rates: OuterRates,
    /// The authors whose updates skip the filter for agreement.
    exempt: Vec<PeerId>,
    /// Empty if the round is taken from its `step`.
    updates: Vec<(AcceptedUpdate, UpdateFile)>,
    step: Option<StepFile>,
    /// Receives the coded step. The slabs must then be applied once each, in order.
    pub step_writer: Option<SlabWriter>,
    stats: AggregationStats,
    skipped: Option<String>,
}

/// What a round did to the outer state.
#[derive(Clone, Debug)]
pub struct OuterStep {
    /// The members whose updates have entered the step with at most a quarter of their weight. The
    /// ledger has counted and paid them all the same.
    pub outvoted: Vec<PeerId>,
    /// Why its updates gave no outer step. `None` for a round without updates.
    pub skipped: Option<String>,
}

impl Locator<'_> {
    pub(super) fn source(&self) -> OuterSource {
        match self {
            Self::Updates(_) => OuterSource::Updates,
            Self::Steps(_) => OuterSource::Steps,
        }
    }
}

impl OpenRound {
    /// Opens the accepted updates, or the step. The ranks divide the work of verifying updates
    /// against their receipts, so none may use a result before all have succeeded.
    pub fn new(
        setup: &OuterSetup,
        closed: &ClosedRound,
        locator: Locator<'_>,
        place: RankPlace,
    ) -> Result<Self, Error> {
        let mut round = Self {
            setup: setup.clone(),
            size: closed.plan.size.into(),
            limits: setup.limits(closed),
            rates: setup.settings.round_rates(closed),
            exempt: closed
                .updates
                .iter()
                .filter(|it| closed.exempts(it))
                .map(|it| it.member)
                .collect(),
            updates: Vec::new(),
            step: None,
            step_writer: None,
            stats: AggregationStats::default(),
            skipped: None,
        };
        let plan = &closed.plan;
        match locator {
            Locator::Updates(locate) => round.open_updates(closed, locate, place)?,
            Locator::Steps(locate) if closed.has_step() => {
                round.step = Some(StepFile::open(setup, &locate(plan.round), plan)?);
            }
            Locator::Steps(_) if closed.has_aggregate() => {
                return Err(Error::Uncoded { round: plan.round });
            }
            Locator::Steps(_) => {}
        }
        Ok(round)
    }

    fn open_updates(
        &mut self,
        closed: &ClosedRound,
        locate: Locate<'_>,
        place: RankPlace,
    ) -> Result<(), Error> {
        let setup = &self.setup;
        let format = &setup.format;
        let layout = format.layout(self.size);
        let share = setup.storage.reader_share(place.rank, place.ranks);
        let open = |(index, update): (usize, &AcceptedUpdate)| {
            let _task = trace_span!("task").entered();
            let blob = update.receipt.result.update;
            let path = locate(blob);
            let id = format.id(update.receipt.round, update.member);
            if share.is_some_and(|(reader, readers)| index % readers == reader) {
                verify_blob(&path, blob)?;
            }
            let file = UpdateFile::open(&setup.storage, &path, format.codec.as_ref(), layout, &id);
            Ok((update.clone(), file.map_err(|source| Error::from_update(&path, source))?))
        };
        let _region = trace_span!("parallel_region").entered();
        let opened: Vec<_> = closed.updates.par_iter().enumerate().map(open).collect();
        // In order, so that the error is always that of the first bad update.
        self.updates = opened.into_iter().collect::<Result<_, Error>>()?;
        Ok(())
    }

    /// The same round for another thread, without the writer and the statistics.
    pub fn fork(&self) -> Self {
        Self {
            setup: self.setup.clone(),
            exempt: self.exempt.clone(),
            updates: self.updates.clone(),
            step: self.step.clone(),
            step_writer: None,
            stats: AggregationStats::default(),
            skipped: self.skipped.clone(),
            ..*self
        }
    }

    /// Takes the outer step for `state`, which is slab number `index`. Returns whether there is
    /// one. `aggregate` is scratch memory.
    pub fn apply(
        &mut self,
        index: usize,
        state: &mut OuterPart<'_>,
        aggregate: &mut Vec<f32>,
    ) -> Result<bool, Error> {
        if let Some(file) = &self.step {
            codec::step::subtract(&file.read(&self.setup, index)?, state.weights);
            return Ok(true);
        }
        let slab = self.setup.format.layout(self.size).slabs()[index].clone();
        let moves = self.aggregate(&slab, aggregate)?;
        let code = if moves { state.step(self.rates, aggregate) } else { None };
        if let Some(writer) = &mut self.step_writer {
            // Zeros are the code of a step that changes no weight.
            let zeros = || vec![0; codec::step::encoded_bytes(slab.range.len())];
            writer.add(&[&code.unwrap_or_else(zeros)])?;
        }
        Ok(moves)
    }

    /// Overwrites `out` with the aggregate of a slab. Returns `false` if there is none, which
    /// depends only on the record of the round.
    fn aggregate(&mut self, slab: &Slab, out: &mut Vec<f32>) -> Result<bool, Error> {
        // An amendment has closed the round. Even the momentum stays as it is.
        if self.updates.is_empty() {
            return Ok(false);
        }
        let codec = self.setup.format.codec.as_ref();
        let mut opened = Vec::new();
        let layout = self.setup.format.layout(self.size);
        for (accepted, file) in &mut self.updates {
            let update = file.slab(codec, layout, slab);
            opened.push((&*accepted, update.map_err(|why| Error::from_update(file.path(), why))?));
        }
        let inputs = opened.iter();
        let inputs = inputs.map(|(it, update)| Input {
            peer: it.member,
            weight: it.weight,
            scale: it.scale,
            is_exempt: self.exempt.contains(&it.member),
            update,
        });
        let inputs: Vec<_> = inputs.collect();
        out.resize(slab.range.len(), 0.0);
        match self.setup.aggregator.aggregate_slab(self.limits, layout, slab, &inputs, out) {
            Ok(stats) => self.stats.merge(&stats),
            Err(aggregate::Error::Update { peer, source }) => return Err(self.blame(peer, source)),
            Err(error) => self.skipped = Some(error.to_string()),
        }
        Ok(self.skipped.is_none())
    }

    /// The statistics of the slabs aggregated so far.
    pub fn outcome(&self) -> OuterStep {
        OuterStep { outvoted: self.stats.down_weighted(), skipped: self.skipped.clone() }
    }

    fn blame(&self, peer: PeerId, source: codec::Error) -> Error {
        let file = self.updates.iter().find(|(update, _)| update.member == peer);
        Error::from_update(file.map_or(Path::new(""), |(_, file)| file.path()), source)
    }
}

/// Checks that a file is this update or snapshot, without holding it in memory.
pub fn verify_blob(path: &Path, blob: BlobRef) -> Result<(), Error> {
    let hash = files::retry(path, || {
        let file = files::open(path)?.ok_or_else(|| Error::Missing { path: path.to_owned() })?;
        let mut hasher = blake3::Hasher::new();
        let bounded = std::io::Read::take(file, blob.size_bytes.saturating_add(1));
        hasher.update_reader(bounded).map_err(|error| Error::from_io(path, error))?;
        Ok::<_, Error>(hasher.finalize())
    })?;
    if hash != blob.hash.0 {
        return Err(Error::Damaged { path: path.to_owned(), what: "it does not match its hash" });
    }
    Ok(())
}
