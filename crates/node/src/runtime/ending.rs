//! Why a node cannot follow the chain any further, and how it stops.

use std::path::Path;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Ledger, Member, Offence, Seat};

use super::Report;
use super::chain::Chain;
use super::chain::handover::Handover;
use crate::{Error, LocalEvent, NodeStatus};

pub(crate) struct Ending {
    /// This member's seat, which outlasts its key.
    seat: Seat,
    /// Since when the node has been unable to follow the chain any further.
    since: Option<Duration>,
    report: Report,
}

impl Ending {
    pub fn new(seat: Seat, report: Report) -> Self {
        Self { seat, since: None, report }
    }

    /// The node's outcome, a moment after its membership has ended. Until then it serves its last
    /// block, which the others may be unable to decide without this node's votes.
    pub fn outcome(&mut self, now: Duration, chain: &Chain) -> Option<Result<(), Error>> {
        if chain.is_member() {
            return None;
        }
        let ledger = chain.ledger();
        let until = *self.since.get_or_insert(now) + LINGER_TIME * ledger.pace_factor();
        if now < until || chain.owes_handover() {
            return None;
        }
        if let Some(successor) = ledger.members().get(self.seat) {
            return Some(Err(Error::KeyReplaced { new_key: successor.key }));
        }
        let expelled = |(offence, round)| LocalEvent::Expelled { offence, round };
        (self.report)(final_slashing(ledger, chain.id()).map_or(LocalEvent::Left, expelled).into());
        Some(Ok(()))
    }
}

/// As [`own_record`], but a former validator may start to finish its handover.
pub(super) fn starting_record(
    ledger: &Ledger,
    id: PeerId,
    dir: &Path,
) -> Result<(Member, Option<Handover>), Error> {
    match Handover::read(dir, id)?.filter(|_| !ledger.members().contains_key(&id)) {
        Some(handover) => Ok((handover.member, Some(handover))),
        None => Ok((own_record(ledger, id, dir)?, None)),
    }
}

/// The member with the key `id`, or why its node in `dir` cannot start.
fn own_record(ledger: &Ledger, id: PeerId, dir: &Path) -> Result<Member, Error> {
    if let Some(own) = ledger.members().by_key(&id) {
        return Ok(*own);
    }
    let last_run = NodeStatus::read(dir).filter(|status| status.member == id);
    if let Some(successor) = last_run.and_then(|status| ledger.members().get(status.seat)) {
        return Err(Error::KeyReplaced { new_key: successor.key });
    }
    let removed = |(offence, round)| Error::Removed { offence, round };
    Err(final_slashing(ledger, id).map_or(Error::NotMember { id }, removed))
}

/// The offence and the round of the slashing that has ended the membership of the key `id`.
fn final_slashing(ledger: &Ledger, id: PeerId) -> Option<(Offence, u64)> {
    // A member that was reinstated after a concession may have left of its own accord.
    let mut own = ledger.convictions().recent().iter().filter(|it| it.member == id).peekable();
    own.next_if(|first| first.offence == Offence::Conceded);
    own.last().map(|conviction| (conviction.offence, conviction.round))
}

/// Long enough to announce a block, and to answer the requests for it.
const LINGER_TIME: Duration = Duration::from_secs(3);
