//! Keeps the node's side of the spool equal to the orders, in the background: first additions to
//! the history, then the trainer's orders, then removals.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::files;
use neuroshard_diloco::history::Error::Damaged;
use neuroshard_diloco::history::verify_blob;
use neuroshard_diloco::spool::{CheckOrders, Spool};
use neuroshard_protocol::participant::{AuditOrder, TrainingOrder};
use neuroshard_protocol::{
    BlobRef, ClosedRound, DisputeId, Ledger, Member, Seat, SpanId, VolunteerTotals,
};

use crate::Error;
use crate::p2p::BlobStore;
use crate::runtime::planner::Planner;
use crate::runtime::tasks::{Done, Tasks};

/// Knows what it has written. After a restart it writes everything again, which repairs damage.
#[derive(Debug)]
pub(crate) struct SpoolWriter {
    spool: Spool,
    blobs: Arc<BlobStore>,
    is_archive: bool,
    written: Option<SpoolContents>,
    /// When the node last looked for purged files.
    pub checked_at: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SpoolContents {
    training: Option<TrainingOrder>,
    audits: Vec<AuditOrder>,
    checks: CheckOrders,
    /// What stays in the history for checks. The blob store drops it as usual, so no other node
    /// can find out which updates are held.
    kept_rounds: Vec<Range<u64>>,
    /// The spans whose testimonies may still matter.
    spans: BTreeSet<SpanId>,
    /// The open disputes in which this member is a party.
    disputes: BTreeSet<DisputeId>,
    rounds: BTreeSet<u64>,
    /// The rounds that rollbacks have cancelled, which have no record.
    cancelled: BTreeSet<u64>,
    snapshots: BTreeMap<u64, BlobRef>,
    /// A volunteer's steps, which its rounds have instead of updates.
    steps: Option<BTreeMap<u64, BlobRef>>,
    /// [`Ledger::history_start`](neuroshard_protocol::Ledger::history_start).
    start: u64,
    open_round: u64,
    /// How many blobs the node has found damaged or missing.
    lost_blobs: u64,
    volunteer_totals: VolunteerTotals,
}

impl SpoolWriter {
    pub fn new(spool: Spool, blobs: Arc<BlobStore>, is_archive: bool) -> Self {
        Self { spool, blobs, is_archive, written: None, checked_at: Duration::ZERO }
    }

    pub(super) fn has_written(&self, wanted: &SpoolContents) -> bool {
        self.written.as_ref() == Some(wanted)
    }

    /// Writes `wanted` in the background. The writer returns with the result.
    pub(super) fn spawn(mut self, wanted: SpoolContents, ledger: &Ledger, tasks: &mut Tasks) {
        let added = self.begin_write(&wanted).into_iter();
        let added: Vec<_> = added.filter_map(|n| ledger.rounds().closed(n).cloned()).collect();
        tasks.spawn_blocking(move || {
            let dir = self.spool.history().dir().to_owned();
            let lost = files::retry(&dir, || {
                self.write(wanted.clone(), &added).inspect_err(|_| files::restore_kept(&dir))
            })?;
            Ok(Done::SpoolWritten(Box::new(self), lost))
        });
    }

    /// The files of the history that it has written.
    pub fn written_paths(&self, ledger: &Ledger) -> Vec<PathBuf> {
        let Some(written) = &self.written else { return Vec::new() };
        let history = self.spool.history();
        let mut paths = Vec::from_iter(written.snapshots.keys().map(|n| history.snapshot_path(*n)));
        for closed in written.rounds.iter().filter_map(|n| ledger.rounds().closed(*n)) {
            let round = closed.plan.round;
            paths.push(history.round_path(round));
            if written.steps.is_some() {
                paths.extend(written.step(round).map(|_| history.step_path(round)));
                continue;
            }
            let hashes = closed.updates.iter().map(|update| update.receipt.result.update.hash);
            paths.extend(hashes.map(|hash| history.update_path(hash)));
        }
        paths
    }

    /// Makes the next write add everything again.
    pub fn forget(&mut self) {
        self.written = None;
    }

    /// Writes the last orders again if their files are missing or differ.
    pub fn restore_orders(&self) -> Result<(), Error> {
        self.written.as_ref().map_or(Ok(()), |written| self.write_orders(written))
    }

    /// Returns the rounds of `wanted` that the next write must add: all, if a blob was lost.
    fn begin_write(&mut self, wanted: &SpoolContents) -> Vec<u64> {
        // A blob may be dropped and replaced between two writes. Its name is then the same, but the
        // spool still links to the damaged file.
        self.written.take_if(|written| written.lost_blobs != wanted.lost_blobs);
        let has_round =
            |it: &SpoolContents, n| it.rounds.contains(&n) && it.step(n) == wanted.step(n);
        let is_new = |n: &u64| self.written.as_ref().is_none_or(|it| !has_round(it, *n));
        wanted.rounds.iter().copied().filter(is_new).collect()
    }

    /// Writes `wanted`, of whose rounds `added` are new. Returns a blob that it lacks for this.
    fn write(
        &mut self,
        wanted: SpoolContents,
        added: &[ClosedRound],
    ) -> Result<Option<BlobRef>, Error> {
        let history = self.spool.history();
        history.write_volunteer_totals(wanted.volunteer_totals)?;
        if self.written.is_none() {
            self.set_aside_damaged(&wanted, added)?;
        }
        let blobs = &self.blobs;
        let is_lost =
            |blob: &BlobRef| !blobs.path(blob.hash).is_some_and(|path| files::exists(&path));
        for (round, blob) in &wanted.snapshots {
            if self.written.as_ref().is_none_or(|it| it.snapshots.get(round) != Some(blob)) {
                match history.add_snapshot(*round, &blobs.path(blob.hash).unwrap_or_default()) {
                    Err(_) if is_lost(blob) => return Ok(Some(*blob)),
                    added => added?,
                }
            }
        }
        for closed in added {
            if wanted.steps.is_some() {
                let step = wanted.step(closed.plan.round);
                let path = step.map(|blob| blobs.path_of(blob.hash));
                if let Err(error) = history.add_round_with_step(closed, path.as_deref()) {
                    return step.filter(is_lost).map(Some).ok_or(error.into());
                }
            } else if let Err(error) = history.add_round(closed, |hash| blobs.path(hash)) {
                let lost = closed.updates.iter().map(|it| it.receipt.result.update).find(is_lost);
                return lost.map(Some).ok_or(error.into());
            }
        }
        self.write_orders(&wanted)?;
        files::optional(history.dir(), || {
            self.spool.retain_audits(|span| wanted.spans.contains(span))?;
            self.spool.retain_disputes(|dispute| wanted.disputes.contains(dispute))?;
            self.prune(&wanted, added)
        });
        self.written = Some(wanted);
        Ok(None)
    }

    /// A write replaces the history's files by links to the blobs. Where the two are separate
    /// files, this first sets aside the damaged one, so that it never replaces the intact one.
    fn set_aside_damaged(
        &self,
        wanted: &SpoolContents,
        added: &[ClosedRound],
    ) -> Result<(), Error> {
        let history = self.spool.history();
        let snapshots = wanted.snapshots.iter().map(|(n, blob)| (history.snapshot_path(*n), *blob));
        let updates = added.iter().flat_map(|it| &it.updates).map(|it| it.receipt.result.update);
        let updates = updates.map(|blob| (history.update_path(blob.hash), blob));
        for (path, blob) in snapshots.chain(updates) {
            let source = self.blobs.path_of(blob.hash);
            let inode = |path| files::metadata(path).ok().map(|it| (it.dev(), it.ino()));
            if inode(&path).zip(inode(&source)).is_none_or(|(copy, own)| copy == own) {
                continue;
            }
            let is_damaged = |path| matches!(verify_blob(path, blob), Err(Damaged { .. }));
            if is_damaged(&path) {
                files::set_aside(&path)?;
            } else if is_damaged(&source) && verify_blob(&path, blob).is_ok() {
                self.blobs.remove(blob.hash)?;
                self.blobs.add_link(&path)?;
            }
        }
        Ok(())
    }

    fn write_orders(&self, orders: &SpoolContents) -> Result<(), Error> {
        self.spool.write_dispute_count(orders.disputes.len())?;
        // Before a trainer learns that the run has finished.
        self.spool.write_check_orders(&orders.checks)?;
        self.spool.write_training_order(orders.training.as_ref())?;
        Ok(self.spool.write_audit_orders(&orders.audits)?)
    }

    fn prune(&self, wanted: &SpoolContents, added: &[ClosedRound]) -> Result<(), Error> {
        let history = self.spool.history();
        for round in history.snapshots()? {
            // A recent snapshot is dropped only if it is wrong, so an archive drops it too. One
            // that the ledger has not reached is from before the loss of a database.
            let is_archived =
                self.is_archive && !(wanted.start..=wanted.open_round).contains(&round);
            let is_kept = wanted.kept_rounds.iter().any(|kept| kept.start == round);
            if !is_archived && !is_kept && !wanted.snapshots.contains_key(&round) {
                history.remove_snapshot(round)?;
            }
        }
        if !self.is_archive {
            let is_kept = |n: &u64| wanted.kept_rounds.iter().any(|kept| kept.contains(n));
            let mut old =
                history.rounds()?.into_iter().filter(|n| !wanted.rounds.contains(n) && !is_kept(n));
            return Ok(old.try_for_each(|round| history.remove_round(round))?);
        }
        for before in added.iter().filter_map(|closed| closed.plan.round.checked_sub(1)) {
            let is_coming = wanted.training.as_ref().is_some_and(|it| it.snapshot <= before);
            let is_due = !is_coming && !wanted.cancelled.contains(&before);
            if is_due && !files::exists(&history.round_path(before)) {
                tracing::warn!("the archive lacks round {before}, which this node has missed");
            }
        }
        Ok(())
    }
}

impl SpoolContents {
    pub fn new(ledger: &Ledger, own_seat: Seat, planner: &Planner, lost_blobs: u64) -> Self {
        let orders = &planner.orders;
        let cancelled = ledger.rounds().iter().filter(|(_, record)| record.is_cancelled);
        let disputes = ledger.spans().iter().flat_map(|(_, span)| {
            let own = span.disputes().filter(|(seat, _)| [span.seat, *seat].contains(&own_seat));
            own.map(|(_, dispute)| dispute.id)
        });
        let is_volunteer = ledger.members().get(own_seat).is_some_and(Member::is_volunteer);
        Self {
            steps: is_volunteer.then(|| planner.inventory.steps.clone()),
            training: orders.training.clone(),
            audits: orders.audits.clone(),
            checks: planner.checks.clone(),
            kept_rounds: planner.kept_rounds.clone(),
            spans: ledger.spans().iter().map(|(span, _)| *span).collect(),
            disputes: disputes.collect(),
            rounds: orders.history.iter().copied().collect(),
            cancelled: cancelled.map(|(round, _)| round).collect(),
            snapshots: planner.inventory.snapshots.clone(),
            start: ledger.history_start(),
            open_round: ledger.open_round(),
            lost_blobs,
            volunteer_totals: ledger.volunteer_totals(),
        }
    }

    fn step(&self, round: u64) -> Option<BlobRef> {
        self.steps.as_ref()?.get(&round).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_that_is_replaced_between_two_writes_is_linked_again() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(BlobStore::open(&dir.path().join("blobs")).unwrap());
        let spool = Spool::open(&dir.path().join("spool")).unwrap();
        let path = spool.history().snapshot_path(4);
        let blob = BlobRef { hash: blobs.add_bytes(b"state").unwrap().hash(), size_bytes: 5 };
        let mut writer = SpoolWriter::new(spool, blobs.clone(), false);
        let mut write = |lost_blobs| {
            let snapshots = [(4, blob)].into();
            let rounds = [4].into();
            let wanted = SpoolContents { snapshots, rounds, lost_blobs, ..Default::default() };
            let added = writer.begin_write(&wanted);
            assert_eq!(writer.write(wanted, &[]).unwrap(), None);
            added
        };
        assert_eq!((write(0), write(0)), (vec![4], vec![]));

        std::fs::write(&path, b"stale").unwrap();
        blobs.remove(blob.hash).unwrap();
        blobs.add_bytes(b"state").unwrap();
        assert_eq!(write(1), [4]);
        assert_eq!(std::fs::read(&path).unwrap(), b"state");
    }
}
