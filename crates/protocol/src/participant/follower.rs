//! How a volunteer's node follows the model: from one agreed snapshot, by its host's coded steps.
//!
//! It fetches no updates. Whenever a later snapshot is agreed, it saves its own weights in place
//! of the old ones, provided that they have the agreed state hash. So every snapshot in its
//! inventory is known to be right, although only the first is the agreed file.

use std::ops::Range;
use std::time::Duration;

use super::{Inventory, Orders, OuterOrder, StepOrder, UpdateKey};
use crate::{ClosedRound, Ledger, Member};

/// What a volunteer's node remembers between its decisions.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The snapshot that is being downloaded. It is kept while the open round follows from it.
    target: Option<u64>,
    /// The round of the last snapshot that its weights have contradicted.
    contradicted: u64,
    /// Whether the inventory still has the states that contradict the ledger.
    has_wrong_states: bool,
    /// The contradictions since it has last saved weights of its own.
    failures: u32,
    /// When it may download again.
    resumes_at: Duration,
}

impl Follower {
    /// Orders the downloads, the deletions and the work on the weights of the volunteer `own`.
    /// Returns the snapshot from which its trainer starts, if that is here.
    pub fn plan(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        own: &Member,
        inventory: &Inventory,
        orders: &mut Orders,
    ) -> Option<u64> {
        let open = ledger.open_round();
        let stored = inventory.updates.keys().copied();
        orders.drop_updates = stored.filter(|key| !may_count(key, own, ledger)).collect();
        self.check_states(now, ledger, inventory);
        if self.has_wrong_states || now < self.resumes_at {
            orders.drop_snapshots = inventory.snapshots.keys().copied().collect();
            orders.drop_steps = inventory.steps.keys().copied().collect();
            orders.outer = self.has_wrong_states.then(|| OuterOrder::Load(Vec::new()));
            orders.paused_until = Some(self.resumes_at).filter(|at| now < *at);
            return None;
        }
        let oldest = self.oldest_start(ledger, inventory);
        let newest_here = inventory.snapshots.range(..=open).next_back().map_or(0, |(n, _)| *n);
        let newest_agreed = ledger.rounds().snapshot_before(open);
        let base = Some(newest_here).filter(|round| {
            *round >= oldest && !is_snapshot_cheaper(*round..newest_agreed, ledger, inventory)
        });
        let candidates = self.target.into_iter().chain([newest_agreed]);
        self.target = candidates.filter(|round| base.is_none() && *round >= oldest).min();
        if let Some(round) = self.target {
            let agreed = ledger.rounds().agreed_snapshot(round);
            orders.fetch_snapshots.extend(agreed.map(|snapshot| (round, snapshot.blob)));
        }
        // A ledger that is a block behind the disk must not cost a snapshot.
        let snapshots = inventory.snapshots.range(..=open).map(|(round, _)| *round);
        orders.drop_snapshots = snapshots.filter(|round| Some(*round) != base).collect();
        let first = base.or(self.target).unwrap_or(open);
        plan_steps(first, ledger, own, inventory, orders);
        let base = base?;
        // Only steps that have led to an agreed state leave an older state in the inventory.
        if inventory.states.contains_key(&base) && inventory.states.range(..base).next().is_some() {
            self.failures = 0;
        }
        orders.outer = if inventory.states.contains_key(&base) {
            let end = ledger.rounds().snapshot_before(orders.first_incomplete(base));
            (end > base).then_some(OuterOrder::Apply(base..end))
        } else {
            Some(OuterOrder::Load(vec![base]))
        };
        Some(base)
    }

    /// Compares the node's states with the agreed ones. One false step may be a bit flip. After
    /// more, it waits longer and longer, because each costs the download of a snapshot.
    fn check_states(&mut self, now: Duration, ledger: &Ledger, inventory: &Inventory) {
        let is_wrong = |(round, own): &(&u64, _)| {
            ledger.agreed_state(**round).is_some_and(|agreed| &agreed != *own)
        };
        let wrong = inventory.states.iter().rfind(is_wrong).map(|(round, _)| *round);
        if let Some(round) = wrong.filter(|_| !self.has_wrong_states) {
            self.contradicted = round;
            self.resumes_at = now + PAUSE * ((1 << self.failures.min(MAX_DOUBLINGS)) - 1);
            self.failures = self.failures.saturating_add(1);
        }
        self.has_wrong_states = wrong.is_some();
    }

    /// The oldest round from which steps lead to the open one.
    fn oldest_start(&self, ledger: &Ledger, inventory: &Inventory) -> u64 {
        let rounds = ledger.rounds();
        let newest_agreed = rounds.snapshot_before(ledger.open_round());
        let is_uncoded = |it: &ClosedRound| it.has_aggregate() && !it.has_step();
        // Without a later snapshot, the only remedy for a lost step is to ask again.
        let is_lost = |round: u64| {
            inventory.lost_step == Some(round)
                && round < newest_agreed
                && !inventory.steps.contains_key(&round)
        };
        let mut gaps = rounds.iter().filter(|(round, record)| {
            record.is_cancelled || record.closed.as_ref().is_some_and(is_uncoded) || is_lost(*round)
        });
        let after_gap = gaps.next_back().map_or(0, |(round, _)| round + 1);
        after_gap.max(ledger.history_start()).max(self.contradicted)
    }
}

/// Whether to download the snapshot after these rounds, instead of the steps that are missing.
fn is_snapshot_cheaper(rounds: Range<u64>, ledger: &Ledger, inventory: &Inventory) -> bool {
    // The initial weights may be a download too, so a new volunteer prefers any snapshot.
    let is_new = rounds.start == 0 && inventory.steps.range(rounds.clone()).next().is_none();
    let has_step = |round: &u64| ledger.rounds().closed(*round).is_some_and(ClosedRound::has_step);
    let missing = rounds.filter(has_step).filter(|round| !inventory.steps.contains_key(round));
    missing.count() > if is_new { 0 } else { STEPS_PER_SNAPSHOT }
}

/// Orders the next missing step from round `first` on, and lists the rounds that lack none.
fn plan_steps(
    first: u64,
    ledger: &Ledger,
    own: &Member,
    inventory: &Inventory,
    orders: &mut Orders,
) {
    let open = ledger.open_round();
    // The trainer may not have seen the last round yet, even if the weights after it are saved.
    let oldest = first.min(open.saturating_sub(1));
    orders.drop_steps = inventory.steps.range(..oldest).map(|(round, _)| *round).collect();
    let closed = (oldest..open).filter_map(|round| ledger.rounds().closed(round));
    let (complete, incomplete): (Vec<_>, Vec<_>) = closed.partition(|closed| {
        !closed.has_aggregate() || inventory.steps.contains_key(&closed.plan.round)
    });
    orders.history = complete.iter().map(|closed| closed.plan.round).collect();
    let missing = incomplete.iter().map(|closed| closed.plan.round).find(|round| *round >= first);
    let host = own.place.and_then(|place| ledger.members().get(place.host));
    orders.fetch_step = missing.zip(host).map(|(round, host)| StepOrder { round, host: host.key });
}

/// Whether validators may still need an update from its author. Once it has counted, they have it.
fn may_count(key: &UpdateKey, own: &Member, ledger: &Ledger) -> bool {
    key.author == own.key && key.round.saturating_add(1) >= ledger.open_round()
}

/// A snapshot with momentum has about the size of this many steps.
const STEPS_PER_SNAPSHOT: usize = 16;
/// The pause after the second contradiction in a row. Each further one about doubles it, ...
const PAUSE: Duration = Duration::from_secs(60);
/// ... up to about four hours.
const MAX_DOUBLINGS: u32 = 8;
