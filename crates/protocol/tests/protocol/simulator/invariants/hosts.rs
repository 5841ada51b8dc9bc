//! **I8 (volunteers), at an honest host.** Whatever keys without an invitation do:
//!
//! * (a) a public key is paid only if one of its updates was correct, and all of them together at
//!   most what the host has received for them. `sybils` measures the expectation;
//! * (b) checks take at most an eighth of the host's time, apart from the newest;
//! * (c) a personal code that can displace a public one waits at most three rounds with updates.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::{AuditOrder, CheckOutcome, Checks};
use neuroshard_protocol::{
    AcceptedUpdate, ClosedRound, CodeKind, Ledger, LedgerEvent, Payload, Recipient, Seat, SpanId,
};

use super::super::node::Node;
use super::super::scenario::Millis;
use super::super::work::Truth;
use super::super::world::World;
use super::grace;

#[derive(Default)]
pub struct Hosts {
    /// By the host's seat and the volunteer's key.
    earnings: BTreeMap<(Seat, PeerId), Earnings>,
    /// The rounds that each personal code has waited in this charter.
    waits: BTreeMap<PeerId, u32>,
    opened_at: Millis,
}

/// In atoms.
#[derive(Clone, Copy, Default)]
struct Earnings {
    /// What the host has received for its updates with a personal code, and with a public one.
    personal: u64,
    public: u64,
    has_correct_public_update: bool,
    /// What the host has transferred to it.
    received: u64,
}

impl Truth {
    /// Whether a replay reproduces an update that `round` has counted.
    pub fn is_correct(&self, round: u64, update: &AcceptedUpdate) -> bool {
        let span = SpanId { first: update.receipt.span_start, author: update.member };
        let order = AuditOrder { span, end: round + 1, snapshot: 0, dispute: None };
        self.check(&order) == CheckOutcome::Passed
    }
}

impl Hosts {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        for event in events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    let closed = &world.truth.closed[round as usize];
                    self.add_earnings(world, closed);
                    if !closed.updates.is_empty() {
                        self.check_waits(world, before);
                    }
                    self.opened_at = world.now;
                }
                LedgerEvent::Amended { .. } => self.waits.clear(),
                LedgerEvent::RolledBack { .. } => self.opened_at = world.now,
                LedgerEvent::MemberJoined { member, .. } => _ = self.waits.remove(&member),
                _ => {}
            }
        }
        for host in world.ledger.members().invited() {
            let node = world.node(&host.key);
            let Some(checks) = &node.checking.checks else { continue };
            if let Some(Payload::Transfer { to: Recipient::Account(key), amount, .. }) =
                node.checking.transfers.get(&world.ledger.height())
            {
                self.earnings.entry((host.seat, *key)).or_default().received += amount.0;
            }
            self.check_pay(host.seat, checks);
            check_time(world, node);
        }
    }

    fn add_earnings(&mut self, world: &World, closed: &ClosedRound) {
        for update in &closed.updates {
            let Some(place) = update.place else { continue };
            let earnings = self.earnings.entry((place.host, update.member)).or_default();
            if update.code == Some(CodeKind::Personal) {
                earnings.personal += update.pay.0;
            } else {
                earnings.public += update.pay.0;
                earnings.has_correct_public_update |=
                    world.truth.is_correct(closed.plan.round, update);
            }
        }
    }

    fn check_pay(&self, host: Seat, checks: &Checks) {
        let mut prizes = 0;
        for (key, record) in checks.records() {
            let earnings = self.earnings.get(&(host, *key)).copied().unwrap_or_default();
            let granted = record.paid.0 + record.unpaid().0;
            assert!(earnings.received <= granted, "I8: (a) {key} was paid twice");
            let prize = granted.saturating_sub(earnings.personal);
            assert!(prize == 0 || earnings.has_correct_public_update, "I8: (a) junk earns {prize}");
            prizes += prize;
        }
        let own = self.earnings.iter().filter(|((seat, _), _)| *seat == host);
        let income: u64 = own.map(|(_, earnings)| earnings.public).sum();
        assert!(prizes <= income, "I8: (a) prizes of {prizes} exceed the pay of {income}");
    }

    /// Counts a round that has closed against the personal codes that still wait.
    fn check_waits(&mut self, world: &World, before: &Ledger) {
        let had_time = self.opened_at >= world.calm_from
            && world.chain.is_timely(self.opened_at)
            && world.now > self.opened_at + grace(world);
        for host in before.members().invited().filter(|it| had_time && world.is_honest(&it.key)) {
            let inventory = &world.node(&host.key).inventory;
            let seated = world.ledger.members().hosted_by(host.seat);
            let personal = seated.filter(|it| it.code == Some(CodeKind::Personal)).count();
            let waiting = inventory.policy.applicants.iter().filter_map(|(application, code)| {
                let key = application.applicant();
                (*code == CodeKind::Personal && !inventory.failed_checks.contains(&key))
                    .then_some(key)
            });
            for key in waiting.take(usize::from(host.grant.places).saturating_sub(personal)) {
                let rounds = self.waits.entry(key).or_default();
                *rounds += 1;
                assert!(*rounds < 3, "I8: (c) a personal code still waits after {rounds} rounds");
            }
        }
    }
}

/// After the last round there is no training to protect.
fn check_time(world: &World, host: &Node) {
    let Some((_, earlier)) = host.checking.times.split_last() else { return };
    let time: Millis = earlier.iter().sum();
    let has_finished = || world.events.iter().any(|(_, event)| *event == LedgerEvent::Finished);
    assert!(8 * time <= world.now || has_finished(), "I8: (b) checks have taken {time} ms");
}
