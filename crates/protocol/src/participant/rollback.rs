//! The rollback that a validator's node backs by itself after proven fraud (I9).

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use super::{Inventory, Orders, Policy};
use crate::{
    Amendment, Doubt, DoubtedWork, Ledger, Member, ModelHistory, Offence, Payload, SnapshotRef,
};

/// The rollbacks that a node has backed without its operator, which it must remember over a
/// restart. A backing lasts, and the rounds that it would undo keep growing. So the node withdraws
/// these once they are no longer due, but never a vote of its operator for the same amendment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedRollbacks {
    /// For each restore point, the height with which the backing was last signed.
    heights: BTreeMap<u64, u64>,
    /// The convictions after which its operator has declined one, by their author and round.
    #[serde(default)]
    declined: BTreeSet<(PeerId, u64)>,
}

impl BackedRollbacks {
    /// Whether the node has backed `amendment` by itself.
    pub fn contains(&self, amendment: &Amendment) -> bool {
        self.heights.keys().any(|to| Amendment::rollback(*to) == *amendment)
    }

    /// The restore point to which the node rolls back now: the oldest that a conviction calls for.
    pub fn due(&self, policy: &Policy, ledger: &Ledger, history: &ModelHistory) -> Option<u64> {
        if policy.declines_rollbacks {
            return None;
        }
        let mut work = history.doubted_work(ledger.open_round());
        work.retain(|DoubtedWork { doubt, .. }| {
            doubt.offence.proves_update_false()
                && !self.declined.contains(&(doubt.author, doubt.round))
        });
        let point =
            |work| before_all_work(ledger, work).or_else(|| before_span(ledger, history, work));
        work.iter().filter_map(point).min()
    }

    /// Leaves all convictions so far to the operator, for good.
    pub(super) fn decline(&mut self, history: &ModelHistory) {
        self.declined.extend(history.doubts.iter().map(|doubt| (doubt.author, doubt.round)));
    }

    /// Forgets the backings that neither the ledger has, nor any later block can take.
    pub(super) fn prune(&mut self, ledger: &Ledger, own: &Member) {
        let proposals = ledger.proposals();
        self.heights.retain(|to, height| {
            proposals.is_backed_by(&Amendment::rollback(*to), own.seat)
                || proposals.used_height(own.seat) < *height
        });
    }

    /// Withdraws from a rollback that is not the `due` one.
    pub(super) fn withdrawal(
        &self,
        ledger: &Ledger,
        own: &Member,
        due: Option<u64>,
    ) -> Option<Payload> {
        let stale = self.heights.keys().filter(|to| Some(**to) != due);
        let mut stale = stale.map(|to| Box::new(Amendment::rollback(*to)));
        let amendment = stale.find(|it| ledger.proposals().is_backed_by(it, own.seat))?;
        Some(Payload::Back { amendment, is_backed: false, height: ledger.next_height() })
    }

    /// Backs the rollback to the restore point `to`, unless the ledger would refuse that.
    pub(super) fn back(&mut self, ledger: &Ledger, own: &Member, to: u64) -> Option<Payload> {
        let height = ledger.next_height();
        let amendment = Box::new(Amendment::rollback(to));
        let backing = Payload::Back { amendment, is_backed: true, height };
        ledger.examine(&own.key, &backing).ok()?;
        self.heights.insert(to, height);
        Some(backing)
    }
}

/// The restore point before all of this `work`, if that is near enough and a hardware fault does
/// not explain the conviction. Only a ledger with the history lets all nodes choose it alike.
fn before_all_work(ledger: &Ledger, work: &DoubtedWork) -> Option<u64> {
    let history = ledger.agreed_history()?;
    let Doubt { seat, offence, end, batches, .. } = work.doubt;
    let is_earlier =
        |it: &Doubt| it.seat == seat && it.end < end && it.offence.proves_update_false();
    let is_excused = offence == Offence::Conceded && !history.doubts.iter().any(is_earlier);
    let to = ledger.point_before(history, work.first_round);
    // Undoing the false span must not make the rest short enough for a second rollback.
    let batches = batches.max(ledger.rounds().counted_batches());
    (!is_excused && ledger.is_short_rollback(batches, to)).then_some(to)
}

/// The restore point before the span of the false update, if that is near enough. It is the one
/// which the conviction has pinned, unless an earlier slashing holds the pin. A node that may have
/// missed a rollback waits for its operator, and so does not back a second one for that update.
fn before_span(ledger: &Ledger, history: &ModelHistory, work: &DoubtedWork) -> Option<u64> {
    let round = work.doubt.round;
    let earliest_start = round.saturating_add(1).saturating_sub(ledger.rules().span_rounds);
    let is_usable = |it: &u64| *it <= round && history.descends_from(ledger.open_round(), *it);
    let pinned = ledger.pinned_point().filter(is_usable).unwrap_or(0);
    let to = ledger.point_before(history, earliest_start).max(pinned);
    let is_short = ledger.is_short_rollback(ledger.rounds().counted_batches(), to);
    (work.has_false_update && round >= history.seen_from && is_short).then_some(to)
}

/// Whether the node has the restore point `to`. If not, this orders its download. A rollback to a
/// file that nobody has would halt the run.
pub(super) fn has_or_fetches(
    to: u64,
    ledger: &Ledger,
    inventory: &Inventory,
    orders: &mut Orders,
) -> bool {
    let Some(point) = ledger.restore_points().get(&to) else { return to == 0 };
    let blob = point.snapshot.blob;
    let is_here =
        blob == SnapshotRef::initial_blob() || inventory.snapshots.values().any(|it| *it == blob);
    if !is_here {
        orders.fetch_snapshots.insert(to, blob);
    }
    is_here
}
