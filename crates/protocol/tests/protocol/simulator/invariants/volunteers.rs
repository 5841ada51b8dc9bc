//! **I8 (volunteers), in the ledger.** Whatever keys without an invitation state or publish:
//!
//! * (a) the ledger pays them nothing, and their hosts by their capped weights;
//! * (b) they are neither audited nor slashed, choose no restore point, and cost a round at most an
//!   eighth of its time;
//! * (d) each place takes one record, one span and four statements per round.
//!
//! `hosts` has what an honest host promises, and `detection` checks that they change no lot.

use std::collections::BTreeMap;

use neuroshard_protocol::{
    BATCH_WEIGHT, ClosedRound, CodeKind, Ledger, LedgerEvent, PlaceId, SpanPhase, VolunteerTotals,
};

use super::super::scenario::Millis;
use super::super::world::World;
use super::grace;

/// That its trainer has started, a late receipt, a timely one, and its request to leave.
const MAX_STATEMENTS: u32 = 4;

#[derive(Default)]
pub struct Volunteers {
    totals: VolunteerTotals,
    /// From each place, in the open round.
    statements: BTreeMap<PlaceId, u32>,
    opened_at: Millis,
    /// Since when the open round has had a quorum, and has waited for volunteers alone.
    delayed_since: Option<Millis>,
}

impl Volunteers {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        self.check_statements(world, before);
        self.check_delay(world, before);
        for event in events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    self.check_pay(world, before, &world.truth.closed[round as usize], events);
                }
                LedgerEvent::Paid { member, .. } | LedgerEvent::Released { member, .. } => {
                    assert!(!world.is_volunteer(&member), "I8: (a) a volunteer gets {event:?}");
                }
                LedgerEvent::Convicted(it) => {
                    assert!(!world.is_volunteer(&it.member), "I8: (b) {it:?} is a volunteer's");
                }
                _ => {}
            }
        }
        assert_eq!(world.ledger.volunteer_totals(), self.totals, "I8: (a) the totals are wrong");
        check_records(world);
        check_history(world);
    }

    fn check_pay(
        &mut self,
        world: &World,
        before: &Ledger,
        closed: &ClosedRound,
        events: &[LedgerEvent],
    ) {
        let charter = before.charter();
        let price = charter.economy.round_pay.0 * world.scenario.scale(closed.plan.size);
        for update in closed.updates.iter().filter(|it| world.is_volunteer(&it.member)) {
            let author = charter.members.get(update.seat).unwrap();
            self.totals.updates += 1;
            self.totals.public_updates += u64::from(author.code == Some(CodeKind::Public));
            let amount =
                price * update.weight / BATCH_WEIGHT * u64::from(charter.audit_percent > 0);
            let host = charter.members.get(author.place.unwrap().host).unwrap().key;
            let round = closed.plan.round;
            let paid = LedgerEvent::HostPaid { host, volunteer: author.key, round, amount };
            let is_paid = update.pay.0 == amount && (amount == 0 || events.contains(&paid));
            assert!(is_paid, "I8: (a) {} is paid for a weight of {}", update.pay, update.weight);
        }
    }

    fn check_statements(&mut self, world: &World, before: &Ledger) {
        for transaction in &world.chain.last_block().transactions {
            let author = before.members().by_key(&transaction.member());
            let place =
                author.and_then(|it| it.place).filter(|_| !transaction.payload.is_payment());
            let Some(place) = place else { continue };
            let count = self.statements.entry(place).or_default();
            *count += 1;
            assert!(*count <= MAX_STATEMENTS, "I8: (d) {place:?} floods a round: {transaction:?}");
        }
        if world.ledger.open_round() > before.open_round() {
            self.statements.clear();
        }
    }

    fn check_delay(&mut self, world: &World, before: &Ledger) {
        if let Some(since) = self.delayed_since {
            // A validator that starts or catches up measures from then on.
            let is_undisturbed = self.opened_at >= world.calm_from && world.chain.is_timely(since);
            let allowed = (since - self.opened_at) / 8 + grace(world);
            let delay = world.now - since;
            assert!(delay <= allowed || !is_undisturbed, "I8: (b) a round waits for {delay} ms");
        }
        let ledger = &world.ledger;
        if ledger.open_round() > before.open_round() {
            self.opened_at = world.now;
        }
        let is_delayed = ledger.pending().has_quorum(ledger.charter())
            && !ledger.is_history_full()
            && ledger.missing().iter().all(|(member, _)| member.is_volunteer());
        self.delayed_since = is_delayed.then(|| self.delayed_since.unwrap_or(world.now));
    }
}

fn check_records(world: &World) {
    let ledger = &world.ledger;
    let members = ledger.members();
    let volunteers = members.iter().filter(|member| member.is_volunteer());
    let places = members.total_places() as usize;
    assert!(
        volunteers.clone().count() <= places,
        "I8: (d) a volunteer's record outlives its place"
    );
    for volunteer in volunteers {
        assert!(ledger.deposit(volunteer.seat).is_none(), "I8: (a) a volunteer has a deposit");
        for (id, span) in ledger.spans().by_author(volunteer.seat) {
            let is_unaudited = span.phase == SpanPhase::Running && span.audit_rate == 0;
            assert!(is_unaudited, "I8: (b) {id:?} can take an auditor's room");
        }
    }
}

/// The history, and so the restore points, reach back no further than the invited members' spans
/// and the charter require.
fn check_history(world: &World) {
    let ledger = &world.ledger;
    let rounds = ledger.rounds();
    let open = ledger.open_round();
    let mut needed = rounds.snapshot_before(open).saturating_sub(1);
    if ledger.members().total_places() > 0 {
        let checkable = open.saturating_sub(ledger.rules().span_rounds + 1);
        needed = needed.min(checkable.max(ledger.charter().first_round));
    }
    for (id, span) in ledger.spans().iter() {
        if span.phase != SpanPhase::Drawn && !world.is_volunteer(&id.author) {
            needed = needed.min(id.first);
        }
    }
    let start = ledger.history_start();
    assert!(start >= rounds.snapshot_before(needed), "I8: (b) a volunteer keeps round {start}");
}
