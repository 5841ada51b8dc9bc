//! Who has been slashed, and who is suspended.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;

use crate::{BlobRef, Offence, Seat, Seats};

/// The number of convictions that the ledger keeps.
const MAX_CONVICTIONS: usize = 1024;

/// The record of a slashing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Conviction {
    pub seat: Seat,
    /// The member's key at that time.
    pub member: PeerId,
    /// The disputed round, or for a double vote the one that was open.
    pub round: u64,
    pub offence: Offence,
    /// The fraud proof that has convicted it, if one has.
    pub proof: Option<BlobRef>,
    /// The deposit that it has lost, in atoms.
    pub forfeited: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Standing {
    slashings: u32,
    suspended_for: Option<Offence>,
    /// The block of its last slashing for an inexcusable offence, or in which it got its key.
    /// Double votes up to this height are not punished (again).
    settled_height: u64,
}

/// The slashings so far, and the suspensions in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Convictions {
    recent: Vec<Conviction>,
    standings: BTreeMap<Seat, Standing>,
    /// The members whose double votes the current block reports. Empty between blocks.
    pub(crate) double_votes: Seats,
}

impl Convictions {
    /// The last 1,024 convictions, newest last.
    pub fn recent(&self) -> &[Conviction] {
        &self.recent
    }

    /// Whether a member's receipts, draws and challenges are refused until an amendment.
    pub fn is_suspended(&self, seat: Seat) -> bool {
        self.suspended_for(seat).is_some()
    }

    /// The last offence of a suspended member.
    pub fn suspended_for(&self, seat: Seat) -> Option<Offence> {
        self.standing(seat).suspended_for
    }

    /// How often a member has been slashed.
    pub fn slashings(&self, seat: Seat) -> u32 {
        self.standing(seat).slashings
    }

    pub(crate) fn settled_height(&self, seat: Seat) -> u64 {
        self.standing(seat).settled_height
    }

    /// Records a slashing in the block at `height`, and suspends the member.
    pub(crate) fn add(&mut self, conviction: Conviction, height: u64) {
        if self.recent.len() >= MAX_CONVICTIONS {
            self.recent.remove(0);
        }
        self.recent.push(conviction);
        let standing = self.standings.entry(conviction.seat).or_default();
        standing.slashings = standing.slashings.saturating_add(1);
        standing.suspended_for = Some(conviction.offence);
        // An excusable offence must not void the evidence of a double vote.
        if !conviction.offence.is_excusable() {
            standing.settled_height = height;
        }
    }

    pub(crate) fn reinstate(&mut self, seat: Seat) {
        self.standings.entry(seat).or_default().suspended_for = None;
    }

    /// Notes that a member has got a key in the block at `height`.
    pub(crate) fn note_key(&mut self, seat: Seat, height: u64) {
        self.standings.entry(seat).or_default().settled_height = height;
    }

    pub(crate) fn forget(&mut self, seat: Seat) {
        self.standings.remove(&seat);
    }

    /// Without the heights that protect against replay.
    pub(crate) fn projected(&self) -> Self {
        let mut convictions = self.clone();
        convictions.standings.values_mut().for_each(|standing| standing.settled_height = 0);
        convictions
    }

    fn standing(&self, seat: Seat) -> Standing {
        self.standings.get(&seat).copied().unwrap_or_default()
    }
}
