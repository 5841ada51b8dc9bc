//! Reads what the trainer writes: its heartbeat, update, testimonies, moves, loss and pool status.
//!
//! The spool is polled, because writes from another host raise no file events. That happens in the
//! background, so a slow file system never delays a vote.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::metrics::MetricsRecord;
use neuroshard_diloco::aggregate::{DriftSampler, UpdateSample};
use neuroshard_diloco::codec;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::spool::{
    PoolStatus, Spool, SpooledUpdate, TrainerIncident, TrainerMonitor, UpdateWork,
};
use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::{
    Action, BlobRef, DisputeId, Move, SpanId, Testimony, UpdateReceipt as Receipt,
};

use super::blobs::check_update;
use super::{Done, Node};
use crate::node::Error;
use crate::p2p::{BlobPin, BlobStore};

/// The state between polls.
#[derive(Debug)]
pub(super) struct SpoolReader {
    spool: Spool,
    member: PeerId,
    format: Arc<UpdateFormat>,
    blobs: Arc<BlobStore>,
    monitor: TrainerMonitor,
    /// When the testimonies and moves are read next.
    testimonies_at: Instant,
    /// A damaged update is not read again before this.
    update_at: Instant,
    /// The blobs of the last poll. The inventory refers to them before the next one starts.
    pins: Vec<BlobPin>,
}

/// The result of a poll.
pub(super) struct SpoolNews {
    is_training: bool,
    update: Option<OwnUpdate>,
    results: Option<TrainerResults>,
}

/// What only some polls read.
struct TrainerResults {
    testimonies: BTreeMap<SpanId, Testimony>,
    moves: BTreeMap<DisputeId, Move>,
    evaluation: Vec<MetricsRecord>,
    pool: Option<PoolStatus>,
    incident: Option<TrainerIncident>,
}

/// A new update, which is in the blob store now.
struct OwnUpdate {
    receipt: Receipt,
    work: UpdateWork,
    checked: Result<UpdateSample, codec::Error>,
}

/// The update that a poll looks for.
struct WantedUpdate {
    round: u64,
    /// The previous round, if an update for it can count late.
    late_round: Option<u64>,
    size: usize,
    max_bytes: u64,
    sampler: DriftSampler,
    /// The receipt of an update that was read already.
    known: Option<Receipt>,
}

impl SpoolReader {
    pub fn new(
        spool: Spool,
        member: PeerId,
        format: Arc<UpdateFormat>,
        blobs: Arc<BlobStore>,
    ) -> Self {
        let monitor = TrainerMonitor::default();
        let now = Instant::now();
        Self {
            spool,
            member,
            format,
            blobs,
            monitor,
            testimonies_at: now,
            update_at: now,
            pins: Vec::new(),
        }
    }

    fn poll(&mut self, wanted: &WantedUpdate) -> Result<SpoolNews, Error> {
        let now = Instant::now();
        self.pins.clear();
        let mut results = None;
        if now >= self.testimonies_at {
            self.testimonies_at = now + TESTIMONY_INTERVAL;
            let testimonies =
                self.spool.testimonies()?.into_iter().map(|it| (it.span, it)).collect();
            let moves = self.read_moves()?;
            let evaluation = self.spool.evaluation()?;
            let pool = self.spool.pool_status()?;
            let incident = self.spool.incident();
            results = Some(TrainerResults { testimonies, moves, evaluation, pool, incident });
        }
        let is_training = self.monitor.poll(&self.spool, now)?;
        Ok(SpoolNews { is_training, results, update: self.read_update(wanted)? })
    }

    /// The trainer's moves. The proofs that they name are in the blob store afterwards.
    fn read_moves(&mut self) -> Result<BTreeMap<DisputeId, Move>, Error> {
        let mut moves = BTreeMap::new();
        for played in self.spool.moves()? {
            if let Action::Prove(proof) = played.action
                && !self.store_proof(&played.dispute, proof)?
            {
                tracing::warn!("the trainer's fraud proof is damaged; it will be computed again");
                self.spool.discard_move(&played.dispute);
            } else {
                moves.insert(played.dispute, played);
            }
        }
        Ok(moves)
    }

    /// Returns whether the proof is intact.
    fn store_proof(&mut self, dispute: &DisputeId, proof: BlobRef) -> Result<bool, Error> {
        self.pins.extend(self.blobs.pin(proof.hash));
        let is_stored = || self.blobs.size_bytes(proof.hash) == Some(proof.size_bytes);
        if !is_stored()
            && let Some(file) = self.spool.open_proof(dispute)?
        {
            match self.blobs.add_stream(file.take(proof.size_bytes)) {
                // On NFS, reading fails if the dispute has ended and its directory is gone.
                Err(_) if self.spool.last_move(dispute)?.is_none() => {}
                added => self.pins.push(added?),
            }
        }
        Ok(is_stored())
    }

    fn read_update(&mut self, wanted: &WantedUpdate) -> Result<Option<OwnUpdate>, Error> {
        let is_new = |it: &Receipt| {
            (it.round == wanted.round || Some(it.round) == wanted.late_round)
                && wanted.known.as_ref() != Some(it)
        };
        let update =
            if Instant::now() < self.update_at { None } else { self.spool.open_update()? };
        let Some(SpooledUpdate { receipt, work, bytes }) = update.filter(|it| is_new(&it.receipt))
        else {
            return Ok(None);
        };
        let key = UpdateKey::new(self.member, &receipt);
        let fits = key.blob.size_bytes <= wanted.max_bytes;
        let pin = fits.then(|| self.blobs.add_stream(bytes)).transpose()?;
        let is_stored = pin.as_ref().is_some_and(|pin| pin.hash() == key.blob.hash);
        self.pins.extend(pin);
        let checked = is_stored
            .then(|| check_update(&self.blobs, &self.format, key, wanted.size, wanted.sampler));
        let Some(checked) = checked.transpose()?.flatten() else {
            tracing::warn!("the trainer's update for round {} is damaged", wanted.round);
            self.update_at = Instant::now() + RETRY_INTERVAL;
            return Ok(None);
        };
        Ok(Some(OwnUpdate { receipt, work, checked }))
    }
}

impl Node {
    /// Starts a poll, unless one is running.
    pub(super) fn read_spool(&mut self) {
        let Some(mut reader) = self.spool_reader.take() else { return };
        let ledger = self.replica.ledger();
        let id = self.replica.id();
        let round = ledger.open_round();
        let inventory = &self.inventory;
        let size = ledger.epoch().model_size;
        let is_stored = |it: &Receipt| inventory.updates.contains_key(&UpdateKey::new(id, it));
        let known = inventory.receipt.clone().filter(is_stored);
        let max_bytes = ledger.rules().max_update_bytes(size);
        let sampler = self.sampler;
        let late_round = ledger.late_round().map(|previous| previous.plan.round);
        let late_round = late_round.filter(|late| ledger.rounds().counted(&id, *late).is_none());
        let wanted =
            WantedUpdate { round, late_round, size: size.into(), max_bytes, sampler, known };
        self.tasks.spawn_blocking(move || {
            // A failed copy into the store must start again from the spool's file.
            let blobs = reader.blobs.clone();
            let news = files::retry(blobs.dir(), || reader.poll(&wanted))?;
            Ok(Done::SpoolRead(Box::new((reader, news))))
        });
    }

    pub(super) fn take_spool_news(
        &mut self,
        reader: SpoolReader,
        news: SpoolNews,
    ) -> Result<(), Error> {
        self.has_trainer = reader.monitor.is_alive();
        self.spool_reader = Some(reader);
        self.has_changed |= self.inventory.is_training != news.is_training;
        self.inventory.is_training = news.is_training;
        self.reporter.rounds.is_training = news.is_training;
        if let Some(TrainerResults { testimonies, moves, evaluation, pool, incident }) =
            news.results
        {
            let inventory = &mut self.inventory;
            self.has_changed |= inventory.testimonies != testimonies || inventory.moves != moves;
            inventory.testimonies = testimonies;
            inventory.moves = moves;
            self.pool = pool;
            self.reporter.incident = incident;
            self.reporter.add_evaluation(self.replica.ledger(), &evaluation);
        }
        if let Some(OwnUpdate { receipt, work, checked }) = news.update {
            self.reporter.rounds.add_work(self.replica.ledger(), &receipt, &work);
            let key = UpdateKey::new(self.replica.id(), &receipt);
            self.take_update(key, checked);
            self.save_blob_index()?;
            self.inventory.receipt = Some(receipt);
            self.has_changed = true;
        }
        Ok(())
    }
}

const TESTIMONY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
