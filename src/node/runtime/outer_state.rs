//! The node's own outer state, which it advances in the background in order to write snapshots.

use std::collections::BTreeSet;
use std::path::Path;

use super::blobs::read_intact;
use super::{Done, Node};
use crate::crypto::Hash;
use crate::diloco::Received;
use crate::error_chain::one_line;
use crate::history::{self, OuterModel, OuterSetup, OuterStep};
use crate::node::Error;
use crate::p2p::BlobStore;
use crate::protocol::participant::OuterOrder;
use crate::protocol::{BlobRef, ClosedExchange};

/// The outer model, which does one job at a time.
#[derive(Debug)]
pub(super) struct OuterWorker {
    setup: OuterSetup,
    /// `None` during a job, and after a failed load.
    model: Option<OuterModel>,
    is_busy: bool,
    /// The states of the last divergence, by exchange.
    wrong_states: BTreeSet<(u64, Hash)>,
    /// The last snapshot that could not be loaded.
    unreadable: Option<BlobRef>,
}

/// The model after a job, and what the job did.
pub(super) struct OuterProgress {
    model: Option<OuterModel>,
    outcome: OuterOutcome,
}

enum OuterOutcome {
    /// The model has this state before this exchange.
    Loaded(u64, Hash),
    Applied {
        exchange: u64,
        step: OuterStep,
        state: Hash,
        snapshot: Option<BlobRef>,
    },
    LostUpdates(Vec<BlobRef>),
    LostSnapshot(BlobRef, history::Error),
}

impl OuterWorker {
    pub fn new(initial: OuterModel) -> Self {
        let (setup, model) = (initial.setup().clone(), Some(initial));
        Self { setup, model, is_busy: false, wrong_states: BTreeSet::new(), unreadable: None }
    }
}

impl Node {
    /// Starts the next ordered job, unless one is running.
    pub(super) fn advance_outer_state(&mut self) -> Result<(), Error> {
        match self.orders.outer.clone().filter(|_| !self.outer.is_busy) {
            Some(OuterOrder::Load(exchange)) => {
                self.check_divergence()?;
                self.load_outer_state(exchange);
            }
            Some(OuterOrder::Apply(exchanges)) => self.apply_exchange(exchanges.start),
            None => {}
        }
        Ok(())
    }

    /// One wrong state may be a bit flip. Computing the same one again cannot be.
    fn check_divergence(&mut self) -> Result<(), Error> {
        let ledger = self.replica.ledger();
        let mut wrong = BTreeSet::new();
        for (&exchange, &own) in &self.inventory.states {
            let Some(agreed) = ledger.agreed_state(exchange).filter(|it| *it != own) else {
                continue;
            };
            if self.outer.wrong_states.contains(&(exchange, own)) {
                return Err(Error::Diverged { exchange, own, agreed });
            }
            wrong.insert((exchange, own));
        }
        if let Some((exchange, _)) = wrong.first() {
            (self.report)(&format!(
                "this node's outer state before round {exchange} is not the agreed one; reloading"
            ));
            self.outer.wrong_states = wrong;
        }
        Ok(())
    }

    fn load_outer_state(&mut self, exchange: u64) {
        let snapshot = self.inventory.snapshots.get(&exchange).copied();
        let (setup, blobs) = (self.outer.setup.clone(), self.network.blobs().clone());
        let old = self.outer.model.take();
        self.outer.is_busy = true;
        self.inventory.states.clear();
        self.tasks.spawn_blocking(move || {
            // Two models may not fit in memory.
            let initial = old.filter(|model| model.next() == 0 && exchange == 0);
            let model = match snapshot {
                None => initial.map_or_else(|| OuterModel::initial(&setup), Ok)?,
                Some(blob) => {
                    let path = blobs.path(blob.hash).unwrap_or_default();
                    match OuterModel::load_snapshot(&setup, &path) {
                        Ok(model) => model,
                        Err(why) => return Ok(done(None, OuterOutcome::LostSnapshot(blob, why))),
                    }
                }
            };
            let outcome = OuterOutcome::Loaded(model.next(), model.hash());
            Ok(done(Some(model), outcome))
        });
    }

    fn apply_exchange(&mut self, exchange: u64) {
        let ledger = self.replica.ledger();
        let Some(closed) = ledger.closed(exchange).cloned() else { return };
        let Some(mut model) = self.outer.model.take() else { return };
        self.outer.is_busy = true;
        let draft = ledger.is_snapshot_due(exchange + 1).then(|| self.dir.join(SNAPSHOT_DRAFT));
        let blobs = self.network.blobs().clone();
        self.tasks.spawn_blocking(move || {
            let outcome = apply(&mut model, &closed, &blobs, draft.as_deref())?;
            Ok(done(Some(model), outcome))
        });
    }

    pub(super) fn take_outer_progress(&mut self, progress: OuterProgress) -> Result<(), Error> {
        (self.outer.model, self.outer.is_busy) = (progress.model, false);
        match progress.outcome {
            OuterOutcome::Loaded(exchange, state) => {
                self.inventory.states = [(exchange, state)].into()
            }
            OuterOutcome::Applied { exchange, step, state, snapshot } => {
                self.reporter.note_outer_step(exchange, &step, state);
                self.inventory.states.insert(exchange + 1, state);
                if let Some(blob) = snapshot {
                    let start = self.replica.ledger().history_start().min(exchange);
                    self.inventory.states.retain(|n, _| *n >= start);
                    self.take_snapshot(exchange + 1, blob)?;
                }
            }
            OuterOutcome::LostUpdates(blobs) => {
                for blob in blobs {
                    tracing::warn!("update {} is damaged on disk; fetching it again", blob.hash);
                    self.take_lost(blob)?;
                }
            }
            OuterOutcome::LostSnapshot(blob, why) => {
                if self.outer.unreadable.replace(blob) == Some(blob) {
                    return Err(why.into());
                }
                tracing::warn!("{}; fetching it again", one_line(&why));
                self.take_lost(blob)?;
            }
        }
        Ok(())
    }
}

fn done(model: Option<OuterModel>, outcome: OuterOutcome) -> Done {
    Done::Outer(Box::new(OuterProgress { model, outcome }))
}

/// Takes an outer step. With a `draft` path, also adds a snapshot to the blob store.
fn apply(
    model: &mut OuterModel,
    closed: &ClosedExchange,
    blobs: &BlobStore,
    draft: Option<&Path>,
) -> Result<OuterOutcome, Error> {
    let (mut received, mut lost) = (Vec::new(), Vec::new());
    for update in closed.counted() {
        let blob = update.receipt.result.update;
        let Some(bytes) = read_intact(blobs, blob)? else {
            lost.push(blob);
            continue;
        };
        received.push(Received { peer: update.member, weight: update.weight, bytes: bytes.into() });
    }
    if !lost.is_empty() {
        return Ok(OuterOutcome::LostUpdates(lost));
    }
    let step = model.apply(closed, &received)?;
    drop(received);
    let (exchange, state, mut snapshot) = (closed.plan.exchange, model.hash(), None);
    if let Some(draft) = draft {
        snapshot = Some(model.write_snapshot(draft)?);
        blobs.move_file(draft)?;
    }
    Ok(OuterOutcome::Applied { exchange, step, state, snapshot })
}

/// In the node's directory, on the file system of the blob store.
const SNAPSHOT_DRAFT: &str = "blobs/snapshot";
