//! Reads what the trainer writes: its heartbeat, update, testimonies, moves, loss and pool status.
//!
//! The spool is polled, because writes from another host raise no file events. That happens in the
//! background, so a slow file system never delays a vote.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::metrics::MetricsRecord;
use neuroshard_diloco::aggregate::{DriftSampler, UpdateSample};
use neuroshard_diloco::codec;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::spool::{
    PoolStatus, RoundSample, Spool, SpooledUpdate, TrainerIncident, TrainerMonitor, UpdateWork,
};
use neuroshard_page::{Sample, SampleLog};
use neuroshard_protocol::participant::{CheckResult, Inventory, UpdateKey};
use neuroshard_protocol::{
    Action, BlobRef, DisputeId, Ledger, Move, SpanId, Testimony, UpdateReceipt,
};

use crate::p2p::{BlobPin, BlobStore};
use crate::runtime::storage::blobs::check_update;
use crate::runtime::tasks::{Done, Tasks};
use crate::{Error, NodeSetup};

/// The state between polls.
#[derive(Debug)]
pub(crate) struct SpoolReader {
    spool: Spool,
    /// The node's directory.
    dir: PathBuf,
    member: PeerId,
    format: Arc<UpdateFormat>,
    sampler: DriftSampler,
    blobs: Arc<BlobStore>,
    monitor: TrainerMonitor,
    /// When the testimonies and moves are read next.
    testimonies_at: Instant,
    /// A damaged update is not read again before this.
    update_at: Instant,
    /// The blobs of the last poll. The inventory refers to them before the next one starts.
    pins: Vec<BlobPin>,
    /// The last sample that was recorded.
    sample: Option<RoundSample>,
}

/// The result of a poll.
pub(crate) struct SpoolNews {
    pub is_training: bool,
    pub update: Option<OwnUpdate>,
    pub results: Option<TrainerResults>,
}

/// What only some polls read.
pub(crate) struct TrainerResults {
    pub testimonies: BTreeMap<SpanId, Testimony>,
    pub moves: BTreeMap<DisputeId, Move>,
    pub check: Option<CheckResult>,
    pub evaluation: Vec<MetricsRecord>,
    pub pool: Option<PoolStatus>,
    pub incident: Option<TrainerIncident>,
}

/// A new update, which is in the blob store now.
pub(crate) struct OwnUpdate {
    pub receipt: UpdateReceipt,
    pub work: UpdateWork,
    pub checked: Result<UpdateSample, codec::Error>,
}

/// The update that a poll looks for.
struct WantedUpdate {
    round: u64,
    /// The previous round, if an update for it can count late.
    late_round: Option<u64>,
    size: usize,
    max_bytes: u64,
    /// The receipt of an update that was read already.
    known: Option<UpdateReceipt>,
}

impl SpoolReader {
    pub fn new(
        setup: &NodeSetup,
        sampler: DriftSampler,
        spool: Spool,
        blobs: Arc<BlobStore>,
    ) -> Self {
        let now = Instant::now();
        Self {
            spool,
            dir: setup.dir.clone(),
            member: setup.key.public_key(),
            format: setup.outer.format().clone(),
            sampler,
            blobs,
            monitor: TrainerMonitor::default(),
            testimonies_at: now,
            update_at: now,
            pins: Vec::new(),
            sample: None,
        }
    }

    pub fn is_trainer_alive(&self) -> bool {
        self.monitor.is_alive()
    }

    /// Polls once in the background. The reader returns with the result.
    pub fn spawn(mut self, ledger: &Ledger, inventory: &Inventory, tasks: &mut Tasks) {
        let id = self.member;
        let round = ledger.open_round();
        let size = ledger.charter().model_size;
        let is_stored =
            |it: &UpdateReceipt| inventory.updates.contains_key(&UpdateKey::new(id, it));
        let known = inventory.receipt.clone().filter(is_stored);
        let max_bytes = ledger.rules().max_update_bytes(size);
        let late_round = ledger.late_round().map(|previous| previous.plan.round);
        let late_round = late_round.filter(|late| ledger.rounds().counted(&id, *late).is_none());
        let wanted = WantedUpdate { round, late_round, size: size.into(), max_bytes, known };
        tasks.spawn_blocking(move || {
            // A failed copy into the store must start again from the spool's file.
            let blobs = self.blobs.clone();
            let news = files::retry(blobs.dir(), || self.poll(&wanted))?;
            Ok(Done::SpoolRead(Box::new((self, news))))
        });
    }

    fn poll(&mut self, wanted: &WantedUpdate) -> Result<SpoolNews, Error> {
        let now = Instant::now();
        self.pins.clear();
        let mut results = None;
        let update = self.read_update(wanted)?;
        // The spool keeps only the newest evaluation, and the next round may replace it.
        if now >= self.testimonies_at || update.is_some() {
            self.testimonies_at = now + TESTIMONY_INTERVAL;
            let testimonies =
                self.spool.testimonies()?.into_iter().map(|it| (it.span, it)).collect();
            let moves = self.read_moves()?;
            let check = self.spool.check_result()?;
            let evaluation = self.spool.evaluation()?;
            self.record_sample();
            let pool = self.spool.pool_status()?;
            let incident = self.spool.incident();
            results =
                Some(TrainerResults { testimonies, moves, check, evaluation, pool, incident });
        }
        let is_training = self.monitor.poll(&self.spool, now)?;
        Ok(SpoolNews { is_training, results, update })
    }

    /// Copies a new sample into the node's directory. The label names its round, because the first
    /// sample of a member that has joined late is not from the start.
    fn record_sample(&mut self) {
        let Some(new) = self.spool.sample().filter(|it| Some(it) != self.sample.as_ref()) else {
            return;
        };
        let sample = Sample::after_rounds(new.rounds, new.text.clone());
        files::optional(&self.dir.join(SampleLog::FILE), || SampleLog::record(&self.dir, sample));
        self.sample = Some(new);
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
        let is_new = |it: &UpdateReceipt| {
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
            .then(|| check_update(&self.blobs, &self.format, key, wanted.size, self.sampler));
        let Some(checked) = checked.transpose()?.flatten() else {
            tracing::warn!("the trainer's update for round {} is damaged", wanted.round);
            self.update_at = Instant::now() + RETRY_INTERVAL;
            return Ok(None);
        };
        Ok(Some(OwnUpdate { receipt, work, checked }))
    }
}

const TESTIMONY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
