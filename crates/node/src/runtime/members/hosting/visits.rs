//! The keys without a seat that download the result of a finished run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use tokio::sync::mpsc;

use crate::runtime::take_turn;

/// The visitors, the oldest first.
#[derive(Default)]
pub(super) struct Visits {
    visits: Vec<Visit>,
    /// When a visitor of each group may next get the ledger.
    ledger_turns: BTreeMap<VisitorGroup, Duration>,
}

/// Each group has its own room, so free keys cannot keep out those that the host knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VisitorGroup {
    Named,
    Veteran,
    Stranger,
}

struct Visit {
    key: PeerId,
    group: VisitorGroup,
    since: Duration,
    /// The visit lasts as long as this watch.
    watch: mpsc::Sender<Vec<u8>>,
}

impl Visits {
    /// Starts a visit if its group has room, or has a visitor that has had its turn. That one can
    /// continue its download later.
    pub fn admit(
        &mut self,
        now: Duration,
        key: PeerId,
        group: VisitorGroup,
        watch: &mpsc::Sender<Vec<u8>>,
    ) -> bool {
        let earlier = self.visits.iter().find(|it| it.key == key).map(|it| it.since);
        self.visits.retain(|it| it.key != key && !it.watch.is_closed());
        if self.visits.iter().filter(|it| it.group == group).count() >= VISITORS_PER_GROUP {
            let is_over = |it: &Visit| it.group == group && now >= it.since + TURN;
            let Some(oldest) = self.visits.iter().position(is_over) else { return false };
            self.visits.remove(oldest);
        }
        self.visits.push(Visit { key, group, since: earlier.unwrap_or(now), watch: watch.clone() });
        true
    }

    /// Ends all visits.
    pub fn clear(&mut self) {
        self.visits.clear();
    }

    pub fn keys(&self) -> BTreeSet<PeerId> {
        self.visits.iter().filter(|it| !it.watch.is_closed()).map(|it| it.key).collect()
    }

    /// Whether to serve a request of this key for the ledger, which is copied on the event loop.
    pub fn take_ledger_turn(&mut self, now: Duration, key: PeerId) -> bool {
        let Some(visit) = self.visits.iter().find(|it| it.key == key) else { return false };
        take_turn(self.ledger_turns.entry(visit.group).or_default(), now, LEDGER_INTERVAL)
    }
}

const VISITORS_PER_GROUP: usize = 2;
const TURN: Duration = Duration::from_secs(10 * 60);
const LEDGER_INTERVAL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_take_turns_and_keep_nobody_else_out() {
        let mut visits = Visits::default();
        let (watch, _open) = mpsc::channel(1);
        let mut admit = |now, key, group| visits.admit(now, PeerId::from_index(key), group, &watch);
        let start = Duration::ZERO;
        assert_eq!((0..100).filter(|key| admit(start, *key, VisitorGroup::Stranger)).count(), 2);
        assert!(admit(start, 100, VisitorGroup::Named) && admit(start, 101, VisitorGroup::Veteran));
        // Asking again does not begin a new turn.
        assert!(admit(TURN / 2, 0, VisitorGroup::Stranger));
        assert_eq!((2..100).filter(|key| admit(TURN, *key, VisitorGroup::Stranger)).count(), 2);
        assert_eq!(visits.keys(), [2, 3, 100, 101].map(PeerId::from_index).into());
        let mut turn = |key| visits.take_ledger_turn(TURN, PeerId::from_index(key));
        assert_eq!([turn(0), turn(2), turn(3), turn(100)], [false, true, false, true]);
    }
}
