//! The reconciliation loop: asks the participant for orders, starts the work that they require, and
//! enters its results in the inventory.

use std::collections::BTreeSet;

use neuroshard_diloco::aggregate::UpdateSample;
use neuroshard_diloco::codec;
use neuroshard_diloco::dispute::Fraud;
use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::{BlobRef, DisputeId};

use super::outer_state::OuterProgress;
use super::proofs::Rejection;
use super::repair::PurgedFiles;
use super::spool_reader::{SpoolNews, SpoolReader};
use super::spool_writer::SpoolWriter;
use super::{Node, SyncFailure, SyncedLedger};
use crate::node::{Error, KeptProof, SignedContact};

/// The result of a background task.
pub(super) enum Done {
    /// An update was downloaded and validated.
    Update(UpdateKey, Result<UpdateSample, codec::Error>),
    /// The snapshot before this round was downloaded.
    Snapshot(u64, BlobRef),
    /// The transfer of a bundle has ended, and whether it has succeeded.
    Bundle(BlobRef, bool),
    /// An update that needed no download is damaged on disk.
    LostUpdate(UpdateKey),
    /// The fraud proof of a dispute was checked.
    Verdict(DisputeId, BlobRef, Result<Fraud, Rejection>),
    /// The fraud proof of a conviction was written to its file.
    ProofKept(BlobRef, KeptProof),
    /// Work on the outer state has ended.
    Outer(Box<OuterProgress>),
    /// The trainer's side of the spool was read.
    SpoolRead(Box<(SpoolReader, SpoolNews)>),
    /// The node's side of the spool was written, unless this blob was missing.
    SpoolWritten(Box<SpoolWriter>, Option<BlobRef>),
    /// The search for purged files has ended.
    Purged(Box<SpoolWriter>, PurgedFiles),
    /// Another member's ledger, if a valid one was found.
    Ledger(Result<Box<SyncedLedger>, SyncFailure>),
    /// The height of such a ledger, or 0.
    ProvenHeight(u64),
    /// Contacts from another member.
    Contacts(Vec<SignedContact>),
    /// The validators report that this node's membership has ended.
    MembershipEnded,
    /// Whether the validators have the block that has ended it.
    Handover(bool),
    /// The task has nothing to report.
    Nothing,
}

impl Node {
    /// Carries out new orders, if the ledger or the inventory has changed or the time has come.
    pub(super) fn reconcile(&mut self) -> Result<(), Error> {
        let now = self.now();
        let is_due = self.has_changed || self.orders.wake_at.is_some_and(|at| at <= now);
        // The participant's decisions need a recent ledger.
        if !is_due || !self.replica.is_current() || !self.is_member() {
            return Ok(());
        }
        self.has_changed = false;
        self.recover_inventory()?;
        self.inventory.batch_time = self.reporter.rounds.batch_time(self.replica.ledger());
        self.orders = self.participant.step(now, self.replica.ledger(), &self.inventory);
        self.drop_files()?;
        self.update_downloads();
        self.advance_outer_state()?;
        self.write_spool();
        // Last, because a member that is a quorum by itself may commit a block at once.
        let effects = self.replica.state(now, std::mem::take(&mut self.orders.statements))?;
        self.perform(effects)
    }

    fn drop_files(&mut self) -> Result<(), Error> {
        let ledger = self.replica.ledger();
        self.inventory.verdicts.retain(|(dispute, _), _| ledger.spans().dispute(dispute).is_some());
        let dropped = BTreeSet::from_iter(&self.orders.drop_updates);
        self.inventory.updates.retain(|key, _| !dropped.contains(key));
        self.has_changed |= !dropped.is_empty();
        if self.orders.drop_snapshots.is_empty() {
            return Ok(());
        }
        self.inventory.snapshots.retain(|n, _| !self.orders.drop_snapshots.contains(n));
        self.has_changed = true;
        self.save_blob_index()
    }

    /// Handles the result of a background task.
    pub(super) fn take_done(&mut self, done: Done) -> Result<(), Error> {
        match done {
            Done::Update(key, checked) => self.take_update(key, checked),
            Done::Snapshot(round, blob) => self.take_snapshot(round, blob)?,
            Done::Bundle(id, is_ready) => self.take_bundle(id, is_ready),
            Done::LostUpdate(key) => self.take_lost_update(key)?,
            Done::Verdict(dispute, proof, verdict) => self.take_verdict(dispute, proof, verdict),
            Done::ProofKept(proof, kept) => self.take_kept_proof(proof, kept),
            Done::Outer(progress) => self.take_outer_progress(*progress)?,
            Done::SpoolWritten(writer, lost) => {
                self.spool_writer = Some(*writer);
                lost.map_or(Ok(()), |blob| self.take_missing(blob))?;
            }
            Done::Purged(writer, purged) => self.take_purged(*writer, &purged)?,
            Done::SpoolRead(read) => return self.take_spool_news(read.0, read.1),
            Done::Ledger(synced) => return self.adopt_ledger(synced),
            Done::ProvenHeight(height) => self.take_proven_height(height),
            Done::Contacts(contacts) => return self.take_contacts(contacts),
            // The block has arrived during the poll.
            Done::MembershipEnded if !self.is_member() => {}
            Done::MembershipEnded => {
                // Nothing is removed, so a restart asks again.
                self.spool.end_membership()?;
                return Err(Error::MembershipEnded);
            }
            Done::Handover(is_confirmed) => self.take_handover_poll(is_confirmed),
            Done::Nothing => return Ok(()),
        }
        self.has_changed = true;
        Ok(())
    }
}
