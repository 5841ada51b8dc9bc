//! Snapshots of the outer state for state sync, and the choice among those on offer.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::{Hash, PeerId};

/// A saved outer state, as a blob. Equal states have equal bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct OuterSnapshot {
    /// It is the state before this exchange.
    pub exchange: u64,
    /// Plain BLAKE3 of its bytes.
    pub blob: Hash,
    /// Its size.
    pub size_bytes: u64,
}

/// The criteria for a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotChoice {
    /// The exchanges from which the node can continue on its own.
    pub exchanges: BTreeSet<u64>,
    /// The largest possible state.
    pub max_bytes: u64,
    /// Blobs that were not what the members agreed on.
    pub wrong: BTreeSet<Hash>,
}

impl SnapshotChoice {
    /// Chooses an offer and returns it with its holders. Offers with more stake come first, so a
    /// few attackers cannot keep the node busy; then newer ones.
    pub fn choose(
        &self,
        offers: &[(PeerId, u64, Vec<OuterSnapshot>)],
    ) -> Option<(OuterSnapshot, Vec<PeerId>)> {
        let mut holders: BTreeMap<OuterSnapshot, (u64, Vec<PeerId>)> = BTreeMap::new();
        for (member, stake, snapshots) in offers {
            let snapshots: BTreeSet<_> = snapshots.iter().take(MAX_OFFERS).collect();
            for &snapshot in snapshots {
                let (sum, members) = holders.entry(snapshot).or_default();
                *sum = sum.saturating_add(*stake);
                members.push(*member);
            }
        }
        let fits = |snapshot: &OuterSnapshot| {
            self.exchanges.contains(&snapshot.exchange)
                && snapshot.size_bytes <= self.max_bytes
                && !self.wrong.contains(&snapshot.blob)
        };
        let fitting = holders.into_iter().filter(|(snapshot, _)| fits(snapshot));
        let best = fitting.max_by_key(|(snapshot, (stake, _))| (*stake, snapshot.exchange));
        best.map(|(snapshot, (_, members))| (snapshot, members))
    }
}

/// Further offers of one member are ignored.
const MAX_OFFERS: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(exchange: u64, blob: u8) -> OuterSnapshot {
        OuterSnapshot { exchange, blob: Hash([blob; 32]), size_bytes: 100 }
    }

    #[test]
    fn most_stake_wins_and_then_the_newest() {
        let [a, b, attacker] = [1, 2, 3].map(PeerId::from_index);
        let (old, new, fake) = (snapshot(8, 1), snapshot(16, 2), snapshot(16, 9));
        let offers = [(a, 1, vec![old, new]), (b, 1, vec![old, new]), (attacker, 1, vec![fake; 9])];
        let mut choice = SnapshotChoice {
            exchanges: (4..=20).collect(),
            max_bytes: 100,
            wrong: BTreeSet::new(),
        };
        assert_eq!(choice.choose(&offers), Some((new, vec![a, b])));
        choice.exchanges = (4..=15).collect();
        assert_eq!(choice.choose(&offers), Some((old, vec![a, b])));
        choice.exchanges = (16..=20).collect();
        choice.wrong.insert(new.blob);
        assert_eq!(choice.choose(&offers), Some((fake, vec![attacker])));
        choice.max_bytes = 99;
        assert_eq!(choice.choose(&offers), None);
    }
}
