//! The outer state of a trainer's ranks. Each rank follows the history for its own slice, if
//! possible while it trains, and they only combine their hashes.

use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_collective::Communicator;
use neuroshard_train::StopSignal;
use serde::{Deserialize, Serialize};

use super::Error;
use super::rank_zero::from_all_ranks;
use crate::history::{self, History, OuterModel, OuterSetup, SlabHashes};
use crate::outer::{OuterState, RankPlace};

/// This rank's slice of the outer state, and the hash of all of it.
pub(super) struct ShardedOuterState {
    setup: OuterSetup,
    history: History,
    world: Arc<dyn Communicator>,
    model: Option<OuterModel>,
    /// The thread that has `model` while it takes an outer step.
    background: Option<JoinHandle<CaughtUp>>,
    /// The next round and the hash, the same on all ranks.
    state: Option<(u64, Hash)>,
}

/// The slice after [`History::catch_up`], and what that has returned.
type CaughtUp = (Option<OuterModel>, Result<bool, history::Error>);

/// An error of the history, in a form that all ranks can act on.
#[derive(Serialize, Deserialize)]
pub(super) struct HistoryFailure {
    is_missing: bool,
    cause: Diagnostic,
}

impl ShardedOuterState {
    pub fn new(setup: OuterSetup, history: History, world: Arc<dyn Communicator>) -> Self {
        Self { setup, history, world, model: None, background: None, state: None }
    }

    /// The hash of the outer state, if that is the one before `round`.
    pub fn hash_before(&self, round: u64) -> Option<Hash> {
        self.state.filter(|(next, _)| *next == round).map(|(_, hash)| hash)
    }

    /// This rank's slice. The state must have been reached, with no outer step under way.
    pub fn slice(&self) -> &OuterState {
        let Some(model) = &self.model else { unreachable!("the outer state has been reached") };
        model.slice()
    }

    /// How often the model has grown; `None` during an outer step.
    pub fn size(&self) -> Option<u8> {
        self.model.as_ref()?.size().try_into().ok()
    }

    /// Whether no bit has flipped in this rank's slice. During an outer step a flip shows later.
    pub fn is_intact(&self) -> bool {
        self.model.as_ref().is_none_or(OuterModel::is_intact)
    }

    /// Drops the state, so that it is loaded anew.
    pub fn forget(&mut self) {
        _ = self.join();
        self.model = None;
        self.state = None;
    }

    /// Starts on the outer step before `round`, so that [`Self::reach`] finds it done. All ranks
    /// must call this alike.
    pub fn prefetch(&mut self, round: u64, snapshot: u64) {
        if self.state.take_if(|(next, _)| *next + 1 == round).is_none() {
            return;
        }
        let setup = self.setup.clone();
        let history = self.history.clone();
        let place = self.place();
        let mut model = self.model.take();
        self.background = Some(thread::spawn(move || {
            let outcome = history.catch_up(&setup, &mut model, place, snapshot..round, &|| true);
            (model, outcome)
        }));
    }

    /// Brings the state to the one after `rounds`, from the snapshot before them if necessary,
    /// and returns its hash. `None` if a rank was asked to stop. Collective.
    pub fn reach(&mut self, rounds: Range<u64>, stop: &StopSignal) -> Result<Option<Hash>, Error> {
        let round = rounds.end;
        if let Some(hash) = self.hash_before(round) {
            return Ok(Some(hash));
        }
        let place = self.place();
        let proceed = || !stop.is_requested();
        self.state = None;
        let reached = self.join().and_then(|()| {
            self.history.catch_up(&self.setup, &mut self.model, place, rounds, &proceed)
        });
        let hashes = |is_done| Some(self.model.as_ref().filter(|_| is_done)?.hashes().clone());
        let mine = reached.map(hashes).map_err(HistoryFailure::new);
        match from_all_ranks(self.world.as_ref(), mine, merge)? {
            Ok(hashes) => self.state = hashes.map(|all| (round, all.state(&self.setup))),
            Err(failure) => {
                // The other ranks may have used an update that this one has found damaged.
                self.model.take_if(|_| !failure.is_missing);
                return Err(failure.into_error(round));
            }
        }
        Ok(self.hash_before(round))
    }

    /// Takes the slice back from the background thread. A missing file may have arrived since.
    fn join(&mut self) -> Result<(), history::Error> {
        let Some(thread) = self.background.take() else { return Ok(()) };
        let (model, outcome) =
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        self.model = model;
        outcome.err().filter(|error| !error.is_missing()).map_or(Ok(()), Err)
    }

    fn place(&self) -> RankPlace {
        RankPlace { rank: self.world.rank(), ranks: self.world.size() }
    }
}

type RankOutcome = Result<Option<SlabHashes>, HistoryFailure>;

/// Joins the outcomes of consecutive ranks. Damage has precedence over a missing file.
fn merge(first: RankOutcome, second: RankOutcome) -> RankOutcome {
    match (first, second) {
        (Ok(first), Ok(second)) => Ok(first.zip(second).map(|(a, b)| a.followed_by(b))),
        (_, Err(failure)) if !failure.is_missing => Err(failure),
        (Err(failure), _) | (_, Err(failure)) => Err(failure),
    }
}

impl HistoryFailure {
    pub fn new(error: history::Error) -> Self {
        Self { is_missing: error.is_missing(), cause: error.into() }
    }

    pub fn into_error(self, round: u64) -> Error {
        Error::History { round, is_missing: self.is_missing, cause: self.cause }
    }
}
