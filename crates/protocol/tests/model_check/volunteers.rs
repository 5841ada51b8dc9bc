//! The four clauses of I8, as far as they are the ledger's.

use neuroshard_protocol::{
    CodeKind, Ledger, LedgerEvent, Member, Payload, PlaceId, Seat, SpanPhase,
};

use crate::properties::Transition;
use crate::scope::HOST;
use crate::world::ROUND_PAY;

/// That its trainer has started, a late receipt, a timely one, and its request to leave.
pub const MAX_STATEMENTS: u8 = 4;

fn volunteer(ledger: &Ledger) -> Option<&Member> {
    ledger.members().hosted_by(HOST).next()
}

/// Beside three invited members, one volunteer has its full weight.
pub fn only_hosts_are_paid(step: &Transition) -> bool {
    let after = step.after();
    let closed = after.rounds().closed(step.before.open_round());
    let counted = closed.and_then(|it| it.update_from(&volunteer(step.before)?.key));
    let mut totals = step.before.volunteer_totals();
    if let Some(update) = counted {
        totals.updates += 1;
        totals.public_updates += u64::from(update.code == Some(CodeKind::Public));
    }
    let pay = step.events.iter().filter_map(|event| match event {
        LedgerEvent::HostPaid { host, amount, .. } => {
            Some((after.members().by_key(host)?.seat, *amount))
        }
        _ => None,
    });
    let mut applicants = step.world.applicants.iter();
    pay.eq(counted.map(|_| (HOST, ROUND_PAY)))
        && after.volunteer_totals() == totals
        && volunteer(after).is_none_or(|it| after.deposit(it.seat).is_none())
        && applicants.all(|(it, _)| after.accounts().balance(&it.applicant()) == 0)
}

/// Its spans are never drawable, and nobody is slashed beside it. A block with its statement
/// changes none of these things, unless it lets a round close that was waiting for it.
pub fn audits_are_unaffected(step: &Transition) -> bool {
    let Some(volunteer) = volunteer(step.before) else { return true };
    let after = step.after();
    let view = |ledger: &Ledger| {
        let invited = ledger.spans().iter().filter(|(_, span)| span.seat != volunteer.seat);
        let spans = Vec::from_iter(invited.map(|(id, span)| (*id, span.clone())));
        (spans, ledger.restore_points().clone(), ledger.history_start(), ledger.clocks().clone())
    };
    let is_own_block =
        step.block[0].0 == volunteer.seat && after.open_round() == step.before.open_round();
    after.convictions().recent().is_empty()
        && after.spans().by_author(volunteer.seat).all(|(_, it)| it.phase == SpanPhase::Running)
        && (!is_own_block || view(step.before) == view(after))
}

/// An admission that the host could have signed before this block is still acceptable, and one
/// that the ledger has recorded takes effect at the close.
pub fn hosts_decide_places(step: &Transition) -> bool {
    if !step.world.scope.has_place {
        return true;
    }
    let after = step.after();
    let round = step.before.open_round();
    if after.open_round() > round {
        let mut keys = step.world.applicants.iter().map(|(it, _)| it.applicant());
        return keys.all(|key| !step.before.is_admitted(key) || after.members().contains_key(&key));
    }
    let admit = [(0, step.world.applicants[1].clone())].into();
    let dismiss = volunteer(step.before).map(|it| it.seat).into_iter().collect();
    let host = after.members().get(HOST).unwrap().key;
    let is_promised = step.world.applicants.iter().any(|(it, _)| after.is_admitted(it.applicant()));
    after.is_finished()
        || (is_promised && !after.may_admit(PlaceId { host: HOST, index: 0 }))
        || after.examine(&host, &Payload::Host { round, admit, dismiss }).is_ok()
}

pub fn places_are_bounded(step: &Transition) -> bool {
    let after = step.after();
    let first_volunteer = Seat(step.world.scope.seats());
    step.state.ghost.volunteer_statements <= MAX_STATEMENTS
        && after.members().hosted_by(HOST).count() <= 1
        && after.spans().iter().filter(|(_, span)| span.seat >= first_volunteer).count() <= 1
}
