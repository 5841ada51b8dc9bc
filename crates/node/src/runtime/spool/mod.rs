//! The node's side of the spool. Reading and writing run in the background, one task of each at a
//! time.

pub(super) mod reader;
pub(super) mod repair;
pub(super) mod writer;

use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_diloco::aggregate::DriftSampler;
use neuroshard_diloco::spool::{PoolStatus, Spool};
use neuroshard_protocol::participant::{CheckResult, Inventory};
use neuroshard_protocol::{BlobRef, Ledger, Member, Seat};
use reader::{OwnUpdate, SpoolNews, SpoolReader, TrainerResults};
use writer::{SpoolContents, SpoolWriter};

use super::planner::Planner;
use super::tasks::Tasks;
use super::{Clock, NodeSetup};
use crate::Error;
use crate::p2p::BlobStore;
use crate::status::reporter::Reporter;

pub(crate) struct TrainerLink {
    /// Whether the trainer's heartbeat is running.
    pub has_trainer: bool,
    /// The last status of the trainer's pool.
    pub pool: Option<PoolStatus>,
    /// The result of the trainer's last check of a volunteer.
    pub check: Option<CheckResult>,
    /// `None` while it runs in the background.
    reader: Option<SpoolReader>,
    /// `None` while it runs in the background.
    writer: Option<SpoolWriter>,
    /// What the spool says, once this node has written it.
    has_rounds: Option<bool>,
    spool: Spool,
    seat: Seat,
    dir: PathBuf,
    blobs: Arc<BlobStore>,
    clock: Clock,
}

impl TrainerLink {
    pub fn new(
        setup: &NodeSetup,
        own: &Member,
        sampler: DriftSampler,
        spool: Spool,
        blobs: Arc<BlobStore>,
        clock: Clock,
    ) -> Self {
        Self {
            has_trainer: false,
            pool: None,
            check: None,
            reader: Some(SpoolReader::new(setup, sampler, spool.clone(), blobs.clone())),
            writer: Some(SpoolWriter::new(spool.clone(), blobs.clone(), setup.archive)),
            has_rounds: None,
            spool,
            seat: own.seat,
            dir: setup.dir.clone(),
            blobs,
            clock,
        }
    }

    /// Starts a poll, unless one is running.
    pub fn read(&mut self, ledger: &Ledger, inventory: &Inventory, tasks: &mut Tasks) {
        if let Some(reader) = self.reader.take() {
            reader.spawn(ledger, inventory, tasks);
        }
    }

    /// Passes on what a poll has found. A new update is left to the caller.
    pub fn take_news(
        &mut self,
        reader: SpoolReader,
        news: SpoolNews,
        ledger: &Ledger,
        planner: &mut Planner,
        reporter: &mut Reporter,
    ) -> Option<OwnUpdate> {
        self.has_trainer = reader.is_trainer_alive();
        self.reader = Some(reader);
        let Planner { inventory, has_changed, .. } = planner;
        *has_changed |= inventory.is_training != news.is_training;
        inventory.is_training = news.is_training;
        reporter.rounds.is_training = news.is_training;
        if let Some(TrainerResults { testimonies, moves, check, evaluation, pool, incident }) =
            news.results
        {
            *has_changed |= inventory.testimonies != testimonies || inventory.moves != moves;
            inventory.testimonies = testimonies;
            inventory.moves = moves;
            *has_changed |= self.check != check;
            self.check = check;
            self.pool = pool;
            reporter.incident = incident;
            reporter.add_evaluation(ledger, &evaluation);
        }
        news.update
    }

    /// Signals in the spool whether this member has rounds to train, which starts its trainer.
    pub fn signal_rounds(&mut self, ledger: &Ledger) -> Result<(), Error> {
        let has_shares = ledger.members().get(self.seat).is_some_and(|own| own.grant.shares > 0);
        let has_rounds = has_shares && !ledger.is_finished();
        if self.has_rounds != Some(has_rounds) {
            self.spool.write_has_rounds(has_rounds)?;
            self.has_rounds = Some(has_rounds);
        }
        Ok(())
    }

    /// Starts writing the current orders, unless they are written or a write is running.
    pub fn write(
        &mut self,
        ledger: &Ledger,
        planner: &Planner,
        lost_blobs: u64,
        tasks: &mut Tasks,
    ) {
        let wanted = SpoolContents::new(ledger, self.seat, planner, lost_blobs);
        if let Some(writer) = self.writer.take_if(|writer| !writer.has_written(&wanted)) {
            writer.spawn(wanted, ledger, tasks);
        }
    }

    /// Takes the writer back after a write.
    pub fn finish_write(&mut self, writer: SpoolWriter) {
        self.writer = Some(writer);
    }

    /// Starts a search for purged files if one is due. It holds the writer, so nothing is pruned
    /// meanwhile.
    pub fn search_purged(
        &mut self,
        ledger: &Ledger,
        bundle_paths: impl FnOnce() -> Vec<(BlobRef, PathBuf)>,
        tasks: &mut Tasks,
    ) {
        let now = self.clock.now();
        let is_due = |writer: &mut SpoolWriter| now >= writer.checked_at + repair::SEARCH_INTERVAL;
        let Some(writer) = self.writer.take_if(is_due) else { return };
        let history = writer.written_paths(ledger);
        let bundles = bundle_paths();
        let blobs = self.blobs.clone();
        let dir = self.dir.clone();
        tasks.spawn_blocking(move || repair::search(&dir, writer, &blobs, &history, bundles));
    }

    /// Takes the writer back after a search.
    pub fn finish_search(&mut self, mut writer: SpoolWriter) {
        writer.checked_at = self.clock.now();
        self.writer = Some(writer);
    }

    /// Whether the trainer has been told that the membership has ended.
    pub fn is_dismissed(&self) -> bool {
        self.spool.has_membership_ended()
    }

    /// Tells the trainer that the membership has ended, which stops it.
    pub fn dismiss(&self) -> Result<(), Error> {
        Ok(self.spool.end_membership()?)
    }
}
