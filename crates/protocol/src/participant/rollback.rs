//! The rollback that a validator's node backs by itself after proven fraud (I9).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Inventory, Orders};
use crate::{Amendment, Ledger, Member, Payload, SnapshotRef};

/// The rollbacks that a node has backed without its operator, which it must remember over a
/// restart. A backing lasts, and the rounds that it would undo keep growing. So the node withdraws
/// these once they are no longer due, but never a vote of its operator for the same amendment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedRollbacks {
    /// For each restore point, the height with which the backing was last signed.
    heights: BTreeMap<u64, u64>,
}

impl BackedRollbacks {
    /// Whether the node has backed `amendment` by itself.
    pub fn contains(&self, amendment: &Amendment) -> bool {
        self.heights.keys().any(|to| Amendment::rollback(*to) == *amendment)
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
