//! What an invited member's node keeps and fetches, and how its outer state follows the ledger.

use std::ops::Range;

use neuroshard_base::crypto::PeerId;

use super::{AuditOrder, Inventory, Orders, OuterOrder, StoredUpdate, UpdateKey};
use crate::{ClosedRound, Ledger, SpanId, SpanRecord, Transcript};

/// A node's files, seen against the ledger.
pub(super) struct Storage<'a> {
    pub id: PeerId,
    pub ledger: &'a Ledger,
    pub inventory: &'a Inventory,
    /// Whether the member has places, and so serves steps.
    is_host: bool,
    /// [`Ledger::history_start`].
    start: u64,
    /// Whether one of the node's outer states is not the agreed one.
    pub has_diverged: bool,
    /// The closed rounds whose updates are all here, ascending.
    complete: Vec<u64>,
}

impl<'a> Storage<'a> {
    pub fn new(id: PeerId, ledger: &'a Ledger, inventory: &'a Inventory) -> Self {
        let start = ledger.history_start();
        let differs = |(round, hash): (&u64, _)| {
            ledger.agreed_state(*round).is_some_and(|agreed| &agreed != hash)
        };
        let has_diverged = inventory.states.iter().any(differs);
        let is_host = ledger.members().by_key(&id).is_some_and(|it| it.grant.places > 0);
        let mut storage =
            Self { id, is_host, ledger, inventory, start, has_diverged, complete: Vec::new() };
        let closed = ledger.rounds().iter().filter(|(_, it)| it.closed.is_some()).map(|(n, _)| n);
        let is_complete = |n: &u64| storage.missing(*n).next().is_none();
        storage.complete = closed.filter(is_complete).collect();
        storage
    }

    /// The newest snapshot here from which the recent history continues.
    pub fn base(&self) -> Option<u64> {
        self.snapshot_within(self.start, self.ledger.open_round())
    }

    /// Orders the downloads, deletions and outer steps. `target` is the snapshot that is being
    /// downloaded, which is not given up for a newer one while others still serve it.
    pub fn plan(&self, target: &mut Option<u64>, orders: &mut Orders) {
        let ledger = self.ledger;
        let open = self.ledger.open_round();
        let pending = ledger.pending().iter().map(|(_, it)| UpdateKey::new(it.author, &it.receipt));
        orders
            .fetch_updates
            .extend(pending.filter(|key| !self.inventory.updates.contains_key(key)));
        let base = self.base();
        *target = match base {
            Some(_) => None,
            None => target
                .filter(|n| *n >= self.start)
                .or_else(|| Some(ledger.rounds().snapshot_before(open))),
        };
        let first = base.or(*target).unwrap_or(0);
        self.fetch(first..open, orders);
        // No outer step leads past a cancelled round. The snapshot after it is usually on disk.
        for cancelled in (first..open).filter(|n| ledger.rounds().is_cancelled(*n)) {
            self.fetch(cancelled + 1..cancelled + 1, orders);
        }
        orders.outer = base.and_then(|base| self.outer_order(base));
        let stored = self.inventory.updates.iter();
        orders.drop_updates =
            stored.filter(|(k, it)| !self.needs(k, it)).map(|(k, _)| *k).collect();
        let snapshots = self.inventory.snapshots.keys().copied();
        // A ledger that is a block behind the disk must not cost a snapshot.
        let is_useless = |n: &u64| *n <= open && !(self.keeps(*n) && self.is_usable(*n));
        orders.drop_snapshots = snapshots.filter(is_useless).collect();
        let keeps_step = |n: &u64| self.is_host && !self.has_diverged && *n >= self.start;
        orders.drop_steps =
            self.inventory.steps.keys().filter(|n| !keeps_step(n)).copied().collect();
        orders.history.clone_from(&self.complete);
    }

    /// Orders work on a span if its history is here, and else the download of that.
    pub fn order_audit(&self, span: SpanId, dispute: Option<Transcript>, orders: &mut Orders) {
        let Some(&SpanRecord { end, .. }) = self.ledger.spans().get(&span) else {
            return;
        };
        let agreed = self.ledger.rounds().snapshot_before(span.first);
        match self.snapshot_within(agreed.min(self.start), span.first) {
            Some(snapshot) if (snapshot..end).all(|n| self.is_complete(n)) => {
                orders.audits.push(AuditOrder { span, end, snapshot, dispute });
            }
            _ => self.fetch(self.ledger.rounds().replay_range(span.first, end), orders),
        }
    }

    /// Orders the download of whatever is missing of these rounds, and of the snapshot before.
    fn fetch(&self, rounds: Range<u64>, orders: &mut Orders) {
        if let Some(snapshot) = self.ledger.rounds().agreed_snapshot(rounds.start)
            && !self.inventory.snapshots.contains_key(&rounds.start)
        {
            orders.fetch_snapshots.insert(rounds.start, snapshot.blob);
        }
        for key in rounds.filter(|n| !self.is_complete(*n)).flat_map(|n| self.missing(n)) {
            if !orders.fetch_updates.contains(&key) {
                orders.fetch_updates.push(key);
            }
        }
    }

    fn outer_order(&self, base: u64) -> Option<OuterOrder> {
        let next = self.inventory.states.keys().next_back().copied();
        let has_file = |next: u64| {
            next == 0
                || self.inventory.snapshots.contains_key(&next)
                || self.inventory.working_state == Some(next)
        };
        // A host that has lost a recent step computes it again.
        let lacks_step = |n: u64| self.serves_step(n) && !self.inventory.steps.contains_key(&n);
        let continues = |next: &u64| {
            *next >= base && has_file(*next) && !self.has_diverged && !(base..*next).any(lacks_step)
        };
        let Some(next) = next.filter(continues) else {
            // A restart may have lost this node's votes. A full history would then never shrink.
            let older = self.inventory.snapshots.range(self.start..base).map(|(n, _)| *n);
            let lacks_votes =
                |n: &u64| self.ledger.rounds().agreed_snapshot(*n).is_none() && self.is_usable(*n);
            return Some(OuterOrder::Load(older.filter(lacks_votes).chain([base]).collect()));
        };
        // A host stops at every new step, so that its volunteers get that at once.
        let complete = (next..).take_while(|n| self.is_complete(*n));
        let is_stop = |n: &u64| lacks_step(*n) || self.ledger.rounds().is_snapshot_due(n + 1);
        // After a restart it still has its steps, and catches up before the next is needed.
        let newest_step = || complete.clone().filter(|n| self.serves_step(*n)).last();
        let last = complete.clone().find(is_stop).or_else(newest_step)?;
        Some(OuterOrder::Apply(next..last + 1))
    }

    fn serves_step(&self, round: u64) -> bool {
        self.is_host && self.ledger.rounds().closed(round).is_some_and(ClosedRound::has_step)
    }

    fn snapshot_within(&self, oldest: u64, newest: u64) -> Option<u64> {
        let mut stored = self.inventory.snapshots.range(..=newest).rev().map(|(n, _)| *n);
        stored.find(|n| self.is_usable(*n)).or(Some(0)).filter(|n| *n >= oldest)
    }

    /// Whether a stored snapshot is the agreed one, or at least not known to be wrong.
    fn is_usable(&self, round: u64) -> bool {
        let point = self.ledger.restore_points().get(&round).map(|point| point.snapshot);
        match self.ledger.rounds().agreed_snapshot(round).or(point) {
            Some(agreed) => self.inventory.snapshots.get(&round) == Some(&agreed.blob),
            None => !self.has_diverged,
        }
    }

    /// A node keeps all that the ledger does. The parties to an audit would not be enough: an
    /// author whose node lags may never have had the agreed snapshot before its span.
    fn keeps(&self, round: u64) -> bool {
        self.ledger.rounds().get(round).is_some()
            || self.ledger.restore_points().contains_key(&round)
    }

    fn is_complete(&self, round: u64) -> bool {
        self.complete.binary_search(&round).is_ok()
    }

    fn missing(&self, round: u64) -> impl Iterator<Item = UpdateKey> {
        let counted =
            self.ledger.rounds().closed(round).into_iter().flat_map(|closed| &closed.updates);
        let is_valid =
            |key: &_| matches!(self.inventory.updates.get(key), Some(StoredUpdate::Valid));
        counted.map(UpdateKey::from_accepted).filter(move |key| !is_valid(key))
    }

    fn needs(&self, key: &UpdateKey, stored: &StoredUpdate) -> bool {
        if let Some((round, counted)) = self.ledger.rounds().counted(&key.author, key.round) {
            // A counted update that seems invalid was damaged here, and is fetched again.
            return *stored != StoredUpdate::Invalid
                && self.keeps(round)
                && UpdateKey::from_accepted(counted) == *key;
        }
        // A restarted trainer may replace a receipt that is already on its way to the ledger. If
        // that one's bytes were gone, a round that needs this member could never close.
        let mut published = self.ledger.pending().iter();
        let may_count = key.round.saturating_add(1) >= self.ledger.open_round();
        (key.author == self.id && may_count)
            || published.any(|(_, it)| UpdateKey::new(it.author, &it.receipt) == *key)
    }
}
