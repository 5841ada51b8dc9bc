//! **I5 (economy).** The supply is conserved. If h ≥ 1/2 and n ≥ 16, a false span lowers its
//! author's expected funds.
//!
//! The checker keeps its own books from the events, with the documented formulas.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{ClosedRound, DataShare, Ledger, LedgerEvent, PayReason, Seat, SpanId};

use super::super::world::World;

#[derive(Default)]
pub struct Books {
    /// By the index of the node.
    deposits: BTreeMap<usize, u64>,
    /// The paid spans that have not settled.
    spans: BTreeMap<SpanId, PaidSpan>,
    /// The loader steps that closed rounds have used.
    used_data: u64,
    /// The first loader step and the unused slots of the last two rounds.
    assigned: BTreeMap<u64, (u64, BTreeSet<u64>)>,
}

struct PaidSpan {
    seat: Seat,
    /// The author's deposit at its start, in full spans (n), and the audit rate for that (r).
    backing: f64,
    rate: f64,
    /// The pay of 2/p full spans.
    reserve: u64,
    pay: u64,
    /// The pay of the author's later spans, settled or not.
    later_pay: u64,
}

impl Books {
    /// The audit rate that a span must have, if it is paid.
    pub fn audit_rate(&self, span: &SpanId) -> Option<f64> {
        self.spans.get(span).map(|span| span.rate)
    }

    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        for event in events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    let closed = &world.truth.closed[round as usize];
                    self.check_assignments(before, closed);
                    self.pay_round(world, before, closed);
                }
                // `pay_round` has booked what it must be.
                LedgerEvent::Paid { reason: PayReason::Training { .. }, .. } => {}
                LedgerEvent::Paid { member, amount, reason } => {
                    if let PayReason::Audit { span } = reason {
                        let pay = before.spans().get(&span).map(|span| span.pay);
                        assert_eq!(Some(amount), pay, "I5: an audit of {span:?} has a wrong price");
                    }
                    *self.deposit(world, &member) += amount;
                }
                LedgerEvent::Convicted(it) => *self.deposit(world, &it.member) = 0,
                LedgerEvent::Released { member, amount, .. } => {
                    *self.deposit(world, &member) -= amount;
                    self.check_release(world, &member);
                }
                LedgerEvent::MemberLeft { member } => {
                    assert_eq!(*self.deposit(world, &member), 0, "I1: a member has left unpaid");
                }
                _ => {}
            }
        }
        self.spans.retain(|id, _| world.ledger.spans().get(id).is_some());
        self.check_deterrence(world);
        self.check_supply(world);
    }

    fn deposit(&mut self, world: &World, member: &PeerId) -> &mut u64 {
        self.deposits.entry(world.node_of[member]).or_default()
    }

    /// An update has at most the granted batches, on data that nobody else was assigned.
    fn check_assignments(&mut self, before: &Ledger, closed: &ClosedRound) {
        let round = closed.plan.round;
        self.assigned.retain(|earlier, _| earlier + 1 == round);
        if let Some(update) = closed.updates.iter().find(|it| it.receipt.round == round) {
            let DataShare { first, slots, .. } = update.data;
            assert!(first >= self.used_data, "I5: data was assigned twice");
            self.used_data = first + slots * closed.plan.steps;
            self.assigned.insert(round, (first, (0..slots).collect()));
        }
        for update in &closed.updates {
            let data = update.data;
            let granted = before.members().get(update.seat).unwrap().grant.shares;
            let batches = update.receipt.batches;
            assert!(batches <= granted, "I5: {batches} batches count, of {granted}");
            let (first, free) = self.assigned.get_mut(&update.receipt.round).expect("I5: old data");
            let mut own = data.slot..data.slot + u64::from(granted);
            let is_own = own.end <= data.slots && own.all(|slot| free.remove(&slot));
            assert!(is_own && data.first == *first, "I5: data was assigned twice");
        }
    }

    /// Every public update of an invited member earns the price of its batches, unless there are
    /// no audits.
    fn pay_round(&mut self, world: &World, before: &Ledger, closed: &ClosedRound) {
        let charter = before.charter();
        let price = charter.economy.round_pay.0 * world.scenario.scale(closed.plan.size);
        let percent = u64::from(charter.audit_percent);
        for update in &closed.updates {
            let grant = charter.members.get(update.seat).unwrap().grant;
            if grant.is_private || update.place.is_some() || percent == 0 {
                continue;
            }
            let full_span = price * u64::from(grant.shares) * world.scenario.rules.span_rounds;
            let backing = *self.deposit(world, &update.member) as f64 / full_span as f64;
            let pay = price * u64::from(update.receipt.batches);
            *self.deposit(world, &update.member) += pay;
            let id = SpanId { first: update.receipt.span_start, author: update.member };
            for (_, older) in self.spans.range_mut(..id).filter(|(_, it)| it.seat == update.seat) {
                older.later_pay += pay;
            }
            let span = self.spans.entry(id).or_insert(PaidSpan {
                seat: update.seat,
                backing,
                rate: (2.0 / backing).min(0.125).max(percent as f64 / 100.0),
                reserve: full_span * 200 / percent,
                pay: 0,
                later_pay: 0,
            });
            span.pay += pay;
        }
    }

    /// What flows to the owner leaves the reserve, and all pay since the oldest unsettled span.
    fn check_release(&mut self, world: &World, member: &PeerId) {
        let deposit = *self.deposit(world, member);
        let is_own = |id: &SpanId| world.node_of[&id.author] == world.node_of[member];
        for (id, span) in &self.spans {
            let is_backed = deposit >= span.reserve + span.pay + span.later_pay;
            let is_open = is_own(id) && world.ledger.spans().get(id).is_some();
            assert!(is_backed || !is_open, "I5: only {deposit} atoms back {id:?}");
        }
    }

    /// With h = 1/2, the expected loss from a span with n ≥ 16 exceeds its pay until it settles.
    fn check_deterrence(&self, world: &World) {
        for (id, span) in self.spans.iter().filter(|(_, span)| span.backing >= 16.0) {
            let deposit = world.ledger.deposit(span.seat).unwrap().balance;
            let loss = (1.0 - libm::exp(-span.rate / 2.0)) * deposit as f64;
            assert!(loss > span.pay as f64, "I5: {id:?} pays {}, and risks {loss:.0}", span.pay);
        }
    }

    /// The deposits match the books, and every minted atom is in one, in an account, or burnt.
    fn check_supply(&mut self, world: &World) {
        let ledger = &world.ledger;
        for member in ledger.members().invited() {
            let balance = ledger.deposit(member.seat).unwrap().balance;
            let booked = *self.deposit(world, &member.key);
            assert_eq!(balance, booked, "I5: the deposit of {} is wrong", member.seat);
        }
        let accounts: u64 = ledger.accounts().iter().map(|(_, account)| account.balance).sum();
        let deposits: u64 = self.deposits.values().sum();
        let supply = ledger.supply();
        let found = accounts + deposits + supply.burnt;
        assert_eq!(supply.minted, found, "I5: the supply is not conserved");
    }
}
