//! How long each volunteer has had its place, and so how long an applicant must expect to wait.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{holders, kind_of};
use crate::participant::Policy;
use crate::{CodeKind, Ledger, Member, Seat};

/// While a code of the same kind waits, a place passes on after this many spans.
pub const TURN_SPANS: u64 = 8;

/// For each of a host's volunteers that has had an update counted, the rounds with updates from
/// that one on. A host saves this, or each restart would begin all turns anew.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Turns(pub(super) BTreeMap<Seat, u64>);

impl Turns {
    /// Whether an update of the volunteer on this seat has counted.
    pub fn has_started(&self, seat: Seat) -> bool {
        self.0.contains_key(&seat)
    }

    /// The rounds with updates until a volunteer's place can pass to a code of its own kind.
    pub fn rounds_left(&self, ledger: &Ledger, seat: Seat) -> u64 {
        turn_rounds(ledger).saturating_sub(self.0.get(&seat).copied().unwrap_or(0))
    }

    /// The rounds with updates until each applicant of a `line` with these kinds of codes is
    /// seated, if nobody leaves early. `None` for an applicant to whom no place will pass.
    pub fn expected_rounds(
        &self,
        ledger: &Ledger,
        host: &Member,
        policy: &Policy,
        line: impl Iterator<Item = CodeKind>,
    ) -> Vec<Option<u64>> {
        // For each place: when its turn ends, and whether it is a personal code's.
        let mut places = Vec::from_iter(holders(ledger, host).map(|(_, holder)| match holder {
            Some(it) => {
                (self.rounds_left(ledger, it.seat), kind_of(it, policy) == CodeKind::Personal)
            }
            None => (0, false),
        }));
        let expected = line.map(|kind| {
            let is_personal = kind == CodeKind::Personal;
            let wait = |(end, is_held_personally): (u64, bool)| {
                if is_personal && !is_held_personally { 0 } else { end }
            };
            let candidates = places.iter_mut().filter(|place| is_personal || !place.1);
            let place = candidates.min_by_key(|place| (wait(**place), place.0))?;
            let seated = wait(*place).saturating_add(1);
            *place = (seated.saturating_add(turn_rounds(ledger)), is_personal);
            Some(seated)
        });
        expected.collect()
    }
}

fn turn_rounds(ledger: &Ledger) -> u64 {
    TURN_SPANS * ledger.rules().span_rounds
}
