//! The node's outer state, which it advances in the background. Most nodes stream each snapshot
//! from the previous one. A host also stops after every round, to serve its coded step.

use std::collections::BTreeSet;
use std::path::PathBuf;

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::history::{self, StreamedStates};
use neuroshard_protocol::participant::{Inventory, OuterOrder};
use neuroshard_protocol::{BlobRef, Ledger, Seat};

use super::StorageDone;
use super::outer_task::{Applied, OuterFiles, OuterProgress, OuterTask, StoredState};
use crate::p2p::BlobPin;
use crate::runtime::Report;
use crate::runtime::tasks::Tasks;
use crate::status::reporter::Reporter;
use crate::{Error, LocalEvent};

/// The work on the outer state, one task at a time.
pub(super) struct OuterWorker {
    files: OuterFiles,
    seat: Seat,
    is_busy: bool,
    /// The states of the last divergence, by round.
    wrong_states: BTreeSet<(u64, Hash)>,
    /// The last file that could not be read.
    unreadable: Option<PathBuf>,
    report: Report,
}

/// What a task has changed about the blobs.
pub(super) enum BlobChange {
    /// The inventory has a new snapshot or step.
    Added,
    Missing(BlobRef),
    Damaged(BlobRef),
}

impl OuterWorker {
    pub fn new(files: OuterFiles, seat: Seat, report: Report) -> Self {
        let wrong_states = BTreeSet::new();
        Self { files, seat, is_busy: false, wrong_states, unreadable: None, report }
    }

    /// Starts an ordered task, unless one is running.
    pub fn start(
        &mut self,
        order: &OuterOrder,
        ledger: &Ledger,
        inventory: &mut Inventory,
        has_initial_state: bool,
        tasks: &mut Tasks,
    ) -> Result<(), Error> {
        let Some(own) = ledger.members().get(self.seat).filter(|_| !self.is_busy) else {
            return Ok(());
        };
        match order {
            OuterOrder::Load(_) => {
                // A volunteer's wrong state may be its host's fault.
                if !self.files.is_volunteer {
                    self.check_divergence(ledger, inventory)?;
                }
                inventory.states.clear();
                inventory.working_state = None;
            }
            OuterOrder::Apply(rounds) => {
                if ledger.starts_from_initial_state(rounds.start) && !has_initial_state {
                    return Ok(());
                }
            }
        }
        let task = OuterTask::new(self.files.clone(), order, own, ledger, inventory);
        self.is_busy = true;
        tasks.spawn_blocking(move || Ok(StorageDone::Outer(Box::new(task.run()?)).into()));
        Ok(())
    }

    /// One wrong state may be a bit flip, but the same wrong state twice is not.
    fn check_divergence(&mut self, ledger: &Ledger, inventory: &Inventory) -> Result<(), Error> {
        let mut wrong = BTreeSet::new();
        for (&round, &own) in &inventory.states {
            let Some(agreed) = ledger.agreed_state(round).filter(|it| *it != own) else {
                continue;
            };
            if self.wrong_states.contains(&(round, own)) {
                return Err(Error::Diverged { round, own, agreed });
            }
            wrong.insert((round, own));
        }
        if let Some((round, _)) = wrong.first() {
            (self.report)(LocalEvent::WrongOuterState { round: *round }.into());
            self.wrong_states = wrong;
        }
        Ok(())
    }

    /// Enters what a task has computed in the inventory.
    pub fn finish(
        &mut self,
        progress: OuterProgress,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) -> Result<Option<BlobChange>, Error> {
        self.is_busy = false;
        inventory.working_state = None;
        match progress {
            OuterProgress::Loaded(states) => {
                inventory.states = states;
                Ok(None)
            }
            OuterProgress::Applied(applied) => {
                self.take_applied(applied, ledger, inventory, reporter);
                Ok(Some(BlobChange::Added))
            }
            OuterProgress::Lost(blob, why) => self.take_lost(blob, why),
        }
    }

    fn take_applied(
        &mut self,
        applied: Applied,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) {
        let Applied { rounds, states: StreamedStates { hashes, steps }, stored, step } = applied;
        for ((round, state), step) in rounds.clone().zip(hashes).zip(steps) {
            reporter.note_outer_step(ledger, round, &step, state);
            inventory.states.insert(round + 1, state);
        }
        let last = rounds.end - 1;
        let start = ledger.history_start().min(last);
        inventory.states.retain(|n, _| *n >= start);
        self.unreadable = None;
        let blob = |pin: BlobPin| BlobRef { hash: pin.hash(), size_bytes: pin.size_bytes() };
        inventory.steps.extend(step.map(|pin| (last, blob(pin))));
        match stored {
            StoredState::Snapshot(pin) => _ = inventory.snapshots.insert(rounds.end, blob(pin)),
            StoredState::Working => inventory.working_state = Some(rounds.end),
            StoredState::Discarded => {
                (self.report)(LocalEvent::WrongSteps { first: rounds.start, last }.into())
            }
        }
    }

    fn take_lost(
        &mut self,
        blob: Option<BlobRef>,
        why: history::Error,
    ) -> Result<Option<BlobChange>, Error> {
        let path = why.lost_file().map(PathBuf::from).unwrap_or_default();
        // Replacing it has not helped. A missing file may just have been pruned.
        if !why.is_missing() && self.unreadable.replace(path.clone()).as_ref() == Some(&path) {
            return Err(why.into());
        }
        let state = if why.is_missing() { "missing" } else { "damaged" };
        let remedy = if blob.is_some() { "fetching" } else { "computing" };
        tracing::warn!("{} is {state}; {remedy} it again", path.display());
        Ok(blob.map(if why.is_missing() { BlobChange::Missing } else { BlobChange::Damaged }))
    }
}
