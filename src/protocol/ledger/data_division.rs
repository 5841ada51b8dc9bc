//! Assigns each member its part of the dataset in a round. L20

use borsh::{BorshDeserialize, BorshSerialize};

/// The part of the data that a member reads in every inner step of a round. L20
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataShare {
    /// The member's first slot, from 0.
    pub place: u64,
    /// Its consecutive slots, one batch each.
    pub batches: u64,
    /// The total number of slots.
    pub places: u64,
    /// The sum of slots in all earlier rounds.
    pub first: u64,
}

/// How the members divide the data of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct DataDivision {
    /// The batches of each member in an inner step, by seat. 0: nobody has the seat.
    batches: Vec<u8>,
    /// The sum of slots in all earlier rounds.
    first: u64,
}

impl DataDivision {
    /// The division for the round after `before`. `members` are seats with their batch counts.
    pub fn new(before: Option<&Self>, members: impl Iterator<Item = (u32, u8)>) -> Self {
        let mut batches = Vec::new();
        for (seat, wanted) in members {
            let seat = seat as usize;
            if batches.len() <= seat {
                batches.resize(seat + 1, 0);
            }
            if let Some(place) = batches.get_mut(seat) {
                *place = wanted;
            }
        }
        let first = before.map_or(0, |before| before.first.saturating_add(sum(&before.batches)));
        Self { batches, first }
    }

    /// Whether the member on this seat has data of its own.
    pub fn has_place(&self, seat: u32) -> bool {
        self.batches.get(seat as usize).is_some_and(|&batches| batches > 0)
    }

    /// The data of this seat. A member that joined later shares another's.
    pub fn share(&self, seat: u32) -> DataShare {
        let seat = seat as usize;
        let places = sum(&self.batches).max(1);
        let before = self.batches.get(..seat).unwrap_or(&self.batches);
        let batches = self.batches.get(seat).map_or(1, |&own| u64::from(own).max(1));
        DataShare { place: sum(before) % places, batches, places, first: self.first }
    }
}

fn sum(batches: &[u8]) -> u64 {
    batches.iter().map(|&batches| u64::from(batches)).sum()
}
