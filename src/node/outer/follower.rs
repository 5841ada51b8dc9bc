//! Applies committed exchanges to the outer model: aggregates the updates, and keeps the result
//! once the members agree on its hash.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::OuterStep;
use crate::crypto::{Hash, PeerId};
use crate::diloco::{OuterStepStats, Received};
use crate::error_chain::one_line;
use crate::files;
use crate::node::{Error, OuterModel, OuterSnapshot};
use crate::p2p::BlobStore;
use crate::protocol::{CountedUpdate, ExchangePhase, ExchangeRecord, Ledger, PassReason};
use crate::spool::{ExchangeResult, Spool, UpdateFate};

/// The outer model before the first exchange that this node has not applied.
#[derive(Debug)]
pub(crate) struct Follower {
    id: PeerId,
    model: OuterModel,
    /// Cached, because hashing the model is slow.
    hash: Hash,
    next: u64,
    /// The model after `next`, from these updates.
    candidate: Option<Candidate>,
    blobs: Arc<BlobStore>,
    spool: Spool,
    /// Where the model is saved.
    path: PathBuf,
    /// Whether the model is known to be the agreed one. A saved one may come from another member.
    is_agreed: bool,
    /// Blobs that the ledger has referenced. A new update is not yet among them.
    known: BTreeSet<Hash>,
    /// Saved states for other members, the newest last.
    snapshots: Vec<OuterSnapshot>,
    /// The last exchange at which this node's state diverged.
    diverged: Option<u64>,
}

#[derive(Debug)]
struct Candidate {
    counted: Vec<CountedUpdate>,
    model: OuterModel,
    step: OuterStep,
    hash: Hash,
}

/// What a [`Follower`] has done.
#[derive(Clone, Debug)]
pub enum Followed {
    /// This node has computed the outer state after an exchange.
    Computed {
        /// The exchange.
        exchange: u64,
        /// The hash.
        hash: Hash,
    },
    /// An exchange is done, and its result is in the spool.
    Done(DoneExchange),
    /// Updates that count are missing here.
    Missing {
        /// The exchange.
        exchange: u64,
        /// The updates.
        updates: Vec<CountedUpdate>,
    },
    /// This node needs state sync to continue.
    Behind,
    /// The node continues from a fetched state.
    Adopted {
        /// The next exchange.
        exchange: u64,
    },
    /// A fetched state is not the agreed one.
    Wrong {
        /// The state.
        snapshot: OuterSnapshot,
    },
}

/// What an exchange did to the outer state.
#[derive(Clone, Debug)]
pub struct DoneExchange {
    /// The exchange.
    pub exchange: u64,
    /// What the outer step did.
    pub moved: OuterStepStats,
    /// Hash of the outer state after it.
    pub hash: Hash,
    /// Updates that were not valid for the rule, and why.
    pub rejected: Vec<(PeerId, String)>,
    /// Why there was no outer step.
    pub skipped: Option<String>,
    /// The new parameter count, if the model has grown.
    pub grown_to: Option<u64>,
}

impl Follower {
    /// Continues with the saved model, or begins with `model`.
    pub fn new(
        id: PeerId,
        mut model: OuterModel,
        blobs: Arc<BlobStore>,
        spool: Spool,
        path: PathBuf,
    ) -> Result<Self, Error> {
        let known = blobs.list().into_iter().map(|(hash, _)| hash).collect();
        let (mut next, mut snapshots) = (0, Vec::new());
        match files::open(&path)?.map(|file| model.restore(file)) {
            None => {}
            Some(Ok(exchange)) => {
                // If all members have stopped, these are the only saved states.
                let (blob, size_bytes) = blobs.add_file(&path)?;
                snapshots.push(OuterSnapshot { exchange, blob, size_bytes });
                next = exchange;
            }
            Some(Err(why)) => {
                let (path, why) = (path.display(), one_line(&why));
                tracing::warn!("{path}: {why}; the node fetches it from other members");
            }
        }
        let (candidate, diverged, is_agreed) = (None, None, next == 0);
        let follower = Self {
            id,
            hash: model.hash(),
            model,
            next,
            candidate,
            blobs,
            spool,
            path,
            is_agreed,
            known,
            snapshots,
            diverged,
        };
        follower.repair_results()?;
        Ok(follower)
    }

    /// Rewrites each fragment's last result if it is missing or damaged, so the trainer can resume.
    fn repair_results(&self) -> Result<(), Error> {
        let fragments = self.model.fragments() as u64;
        for exchange in self.next.saturating_sub(fragments)..self.next {
            let outer = self.model.outer(exchange).clone();
            if self.spool.read_result(exchange, outer.weights().len())?.is_none() {
                let moved = OuterStepStats::NONE;
                let result = ExchangeResult { outer, moved, fate: UpdateFate::Unknown };
                self.spool.write_result(exchange, &result)?;
            }
        }
        Ok(())
    }

    /// Continues from a fetched state, if it is the agreed one.
    pub fn adopt(&mut self, snapshot: OuterSnapshot, ledger: &Ledger) -> Result<Followed, Error> {
        let bytes = self.blobs.read(snapshot.blob)?.unwrap_or_default();
        let mut model = self.model.clone();
        let Some(agreed) = ledger.outer_state_before(snapshot.exchange) else {
            // It took so long that the ledger has forgotten the exchange.
            self.blobs.remove(snapshot.blob)?;
            return Ok(Followed::Behind);
        };
        if model.restore_agreed(&bytes, snapshot.exchange, Some(agreed)).is_err() {
            self.blobs.remove(snapshot.blob)?;
            return Ok(Followed::Wrong { snapshot });
        }
        self.spool.write_growths(&growths_before(ledger, snapshot.exchange))?;
        files::replace(&self.path, &bytes)?;
        (self.model, self.hash) = (model, agreed);
        (self.next, self.is_agreed) = (snapshot.exchange, true);
        self.candidate = None;
        self.keep_snapshot(snapshot)?;
        // Leftovers of earlier attempts. An update among them is fetched again.
        for partial in self.blobs.list_partial()? {
            self.blobs.remove(partial)?;
        }
        self.repair_results()?;
        Ok(Followed::Adopted { exchange: snapshot.exchange })
    }

    /// Keeps a saved state for other members, and removes old ones.
    fn keep_snapshot(&mut self, snapshot: OuterSnapshot) -> Result<(), Error> {
        self.snapshots.retain(|old| old.blob != snapshot.blob);
        self.snapshots.push(snapshot);
        while self.snapshots.len() > KEPT_SNAPSHOTS {
            self.blobs.remove(self.snapshots.remove(0).blob)?;
        }
        Ok(())
    }

    /// Saved states that other members can fetch.
    pub fn snapshots(&self) -> &[OuterSnapshot] {
        &self.snapshots
    }

    /// Whether the model is what the members agreed on. `None` if the ledger cannot tell yet.
    fn is_agreed(&self, ledger: &Ledger) -> Option<bool> {
        if self.is_agreed {
            return Some(true);
        }
        match ledger.outer_state_before(self.next) {
            Some(agreed) => Some(agreed == self.hash),
            None => (self.next <= ledger.first_pending()).then_some(false),
        }
    }

    /// The first exchange that this node has not applied.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The model before that exchange.
    pub fn model(&self) -> &OuterModel {
        &self.model
    }

    /// Hash of that model.
    pub fn hash(&self) -> Hash {
        self.hash
    }

    /// Whether the ledger allows progress.
    pub fn has_work(&self, ledger: &Ledger) -> bool {
        let Some(record) = ledger.exchanges().get(&self.next) else {
            return self.next < ledger.first_pending();
        };
        match record.phase {
            ExchangePhase::Open | ExchangePhase::Late { .. } => false,
            ExchangePhase::Closed { .. } => !self.has_computed(&record.counted),
            ExchangePhase::Settled { .. } | ExchangePhase::Passed { .. } => true,
        }
    }

    /// Advances as far as the ledger allows.
    pub fn follow_all(&mut self, ledger: &Ledger) -> Result<Vec<Followed>, Error> {
        let mut all = Vec::new();
        while let Some(followed) = self.follow(ledger)? {
            let must_wait = matches!(followed, Followed::Missing { .. } | Followed::Behind);
            all.push(followed);
            if must_wait {
                break;
            }
        }
        Ok(all)
    }

    fn has_computed(&self, counted: &[CountedUpdate]) -> bool {
        self.candidate.as_ref().is_some_and(|candidate| candidate.counted == counted)
    }

    /// Advances by one action, if possible.
    fn follow(&mut self, ledger: &Ledger) -> Result<Option<Followed>, Error> {
        let exchange = self.next;
        let Some(record) = ledger.exchanges().get(&exchange) else {
            // Nobody has its updates any more.
            return Ok((exchange < ledger.first_pending()).then_some(Followed::Behind));
        };
        match self.is_agreed(ledger) {
            Some(true) => self.is_agreed = true,
            Some(false) => {
                tracing::warn!("the saved outer state is not the one that the members agreed on");
                return Ok(Some(Followed::Behind));
            }
            None => return Ok(None),
        }
        let agreed = match record.phase {
            ExchangePhase::Open | ExchangePhase::Late { .. } => return Ok(None),
            ExchangePhase::Passed { reason } => {
                self.candidate = None;
                self.model.pass(exchange);
                let step = OuterStep::none(match reason {
                    PassReason::TooFewUpdates => {
                        "too few members submitted an update in time".into()
                    }
                    PassReason::Disagreement => "the members computed different states".into(),
                    PassReason::Timeout => "the members did not agree in time".into(),
                });
                return self.finish(ledger, step).map(Some);
            }
            ExchangePhase::Closed { .. } => None,
            ExchangePhase::Settled { outer_state } => Some(outer_state),
        };
        if !self.has_computed(&record.counted) {
            let grows = ledger.growths().exchanges.contains(&exchange);
            match self.compute(exchange, record, grows)? {
                Ok(candidate) => self.candidate = Some(candidate),
                Err(updates) => return Ok(Some(Followed::Missing { exchange, updates })),
            }
            if let (Some(Candidate { hash, .. }), None) = (&self.candidate, agreed) {
                return Ok(Some(Followed::Computed { exchange, hash: *hash }));
            }
        }
        let Some(agreed) = agreed else { return Ok(None) };
        let Some(candidate) = self.candidate.take() else { return Ok(None) };
        if candidate.hash != agreed {
            let diverged = Error::Diverged { exchange, own: candidate.hash, agreed };
            // A single mismatch may be a bit flip.
            if self.diverged.replace(exchange) == Some(exchange) {
                return Err(diverged);
            }
            tracing::warn!("{diverged}; fetching the agreed state from other members");
            return Ok(Some(Followed::Behind));
        }
        (self.model, self.hash) = (candidate.model, candidate.hash);
        self.finish(ledger, candidate.step).map(Some)
    }

    /// The model after an exchange (grown, if `grows`), or the updates that are missing.
    fn compute(
        &self,
        exchange: u64,
        record: &ExchangeRecord,
        grows: bool,
    ) -> Result<Result<Candidate, Vec<CountedUpdate>>, Error> {
        let counted = &record.counted;
        let (mut received, mut missing): (Vec<Received>, _) = (Vec::new(), Vec::new());
        for update in counted {
            match self.blobs.read(update.update.hash)? {
                Some(bytes) => received.push(Received {
                    peer: update.member,
                    weight: update.weight,
                    bytes: bytes.into(),
                }),
                None => missing.push(*update),
            }
        }
        if !missing.is_empty() {
            return Ok(Err(missing));
        }
        let mut model = self.model.clone();
        let step = model.step(exchange, &received, record.absent)?;
        if grows {
            model.grow(exchange)?;
        }
        let hash = model.hash();
        Ok(Ok(Candidate { counted: counted.clone(), model, step, hash }))
    }

    /// Saves the model and notifies the trainer.
    fn finish(&mut self, ledger: &Ledger, step: OuterStep) -> Result<Followed, Error> {
        let exchange = self.next;
        self.next += 1;
        let record = ledger.exchanges().get(&exchange);
        let counted = record.map_or(&[][..], |record| &record.counted);
        let fate = match counted.iter().any(|update| update.member == self.id) {
            _ if step.skipped.is_some() => UpdateFate::NoStep,
            true => UpdateFate::Counted,
            false => UpdateFate::NotCounted,
        };
        let outer = self.model.outer(exchange).clone();
        let result = ExchangeResult { outer, moved: step.moved, fate };
        self.spool.write_growths(&growths_before(ledger, self.next))?;
        // In this order, a crash in between only repeats the exchange.
        self.spool.write_result(exchange, &result)?;
        let bytes = self.model.to_bytes(self.next);
        files::replace(&self.path, &bytes)?;
        // Often enough that all updates since the latest snapshot are still available.
        if self.next.is_multiple_of((ledger.rules().kept_exchanges / 4).max(1)) {
            let (blob, size_bytes) = (self.blobs.add_bytes(&bytes)?, bytes.len() as u64);
            self.keep_snapshot(OuterSnapshot { exchange: self.next, blob, size_bytes })?;
        }
        self.forget_old(ledger)?;
        let rejected = step.rejected.iter().map(|(peer, why)| (*peer, why.to_string()));
        let outvoted = step.outvoted.iter().map(|peer| (*peer, OUTVOTED.to_owned()));
        let rejected = rejected.chain(outvoted).collect();
        let (hash, OuterStep { moved, skipped, .. }) = (self.hash, step);
        let has_grown = ledger.growths().exchanges.contains(&exchange);
        let grown_to = has_grown.then(|| self.model.dims().parameters());
        Ok(Followed::Done(DoneExchange { exchange, moved, hash, rejected, skipped, grown_to }))
    }

    /// Removes blobs that the ledger has forgotten, and old files of the spool.
    fn forget_old(&mut self, ledger: &Ledger) -> Result<(), Error> {
        let updates = ledger.exchanges().values().flat_map(|record| record.updates.values());
        let needed: BTreeSet<Hash> = updates.map(|update| update.receipt.update.hash).collect();
        let is_kept = |hash: &Hash| self.snapshots.iter().any(|snapshot| snapshot.blob == *hash);
        for hash in self.known.difference(&needed).filter(|hash| !is_kept(hash)) {
            self.blobs.remove(*hash)?;
        }
        self.known = needed;
        Ok(self.spool.forget_before(ledger.exchanges().keys().next().copied().unwrap_or(0))?)
    }
}

/// The exchanges before `next` with whose results the model has grown.
fn growths_before(ledger: &Ledger, next: u64) -> Vec<u64> {
    ledger.growths().exchanges.iter().copied().filter(|growth| *growth < next).collect()
}

/// Snapshots kept for other nodes. A fetch may take one snapshot interval.
const KEPT_SNAPSHOTS: usize = 2;
/// Why the rule gives an update next to no weight.
const OUTVOTED: &str = "an outlier among the members' updates";
