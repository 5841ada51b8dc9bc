//! The ledger's rules, each at its boundary, in the order of their specification.
//!
//! * Configuration: [`members`], [`amendments`], [`corpora`], [`rollbacks`], [`tolerance`] and
//!   local [`policy`].
//! * Training: [`blocks`], [`rounds`], [`late`] updates, [`volunteers`] and [`history`].
//! * Audits and funds: [`audits`], [`pay`], [`payments`], and the incentives of [`agents`].
//! * Fraud: [`disputes`], the [`game`] of a single one, the [`penalty`], and [`doubts`].
//! * [`volunteer_attacks`]: what keys without an invitation cannot do (I8).
//! * [`properties`]: what holds after any transactions.

mod agents;
mod amendments;
mod audits;
mod blocks;
mod corpora;
mod credits;
mod disputes;
mod doubts;
mod game;
mod history;
mod hosts;
mod late;
mod members;
mod pay;
mod payments;
mod penalty;
mod policy;
mod properties;
mod rollbacks;
mod rounds;
mod tolerance;
mod volunteer_attacks;
pub mod volunteers;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{
    Action, Amendment, Amount, BlobRef, ByzantineFraction, DataSource, DisputeId, GrowthRules,
    LedgerEvent, MOVE_TICKS, ModelSize, Payload, Recipient, Rules, Seat, SpanId, Window,
};

use crate::federation::{Federation, Statement, hash, rules, with_charter};

const SIX: [usize; 6] = [0, 1, 2, 3, 4, 5];
/// The ticks after a move until its opponent has run out of time.
const TIMEOUT: usize = MOVE_TICKS as usize + 1;

/// Rules with p = 100%, so that draws are frequent. The reserve is 4000 atoms.
pub fn audited(members: usize) -> Rules {
    with_charter(rules(members), |charter| charter.audit_percent = 100)
}

/// `rules` with this f, in 3000ths.
fn with_f(fraction: u16, rules: Rules) -> Rules {
    with_charter(rules, |charter| charter.byzantine_fraction = ByzantineFraction(fraction))
}

/// `rules` with three model sizes, which take one, two and three times the work.
pub fn growing(rules: Rules) -> Rules {
    let size = |work: u64| ModelSize { flops_per_token: 100 * work, max_update_bytes: 1000 * work };
    let sizes = (1..4).map(size).collect();
    Rules { growth: GrowthRules { sizes, rounds: 2, last_batches: 1 << 39 }, ..rules }
}

pub fn amendment(change: impl FnOnce(&mut Amendment)) -> Amendment {
    let mut amendment = Amendment::default();
    change(&mut amendment);
    amendment
}

/// A harmless amendment, which differs for each number from 3 on.
fn steps(inner_steps: u64) -> Amendment {
    amendment(|it| it.inner_steps = Some(inner_steps))
}

fn rollback(round: u64) -> Amendment {
    amendment(|it| it.rollback = Some(round))
}

fn growth(size: u8) -> Amendment {
    amendment(|it| it.model_size = Some(size))
}

pub fn source(contributor: u32, weight: u32) -> DataSource {
    let bundle = BlobRef { hash: hash(3000 + u64::from(contributor)), size_bytes: 100 };
    DataSource { bundle, weight, contributor: Seat(contributor) }
}

/// Six members that have earned 10,000 each, of which 4000 are their reserve. Only the last span of
/// member 5 is unsettled: it has computed `variant`, and these `auditors` have drawn it.
fn drawn(variant: u8, auditors: &[usize]) -> (Federation, SpanId) {
    drawn_with(&audited(6), variant, auditors)
}

fn drawn_with(rules: &Rules, variant: u8, auditors: &[usize]) -> (Federation, SpanId) {
    let draws = Vec::from_iter(auditors.iter().map(|auditor| (*auditor, 5, 8)));
    let mut f = Federation::with_draws(rules, &draws);
    f.train_to(8, &SIX);
    f.variants[5] = variant;
    f.train_to(10, &SIX);
    f.variants[5] = 0;
    let span = f.span(5, 8);
    f.each(auditors, |f, m| f.draw(m, span));
    f.pass(Window::Draw);
    (f, span)
}

impl Federation {
    /// Why nobody can back an amendment.
    #[track_caller]
    fn objection(&self, amendment: &Amendment) -> String {
        self.examine(&self.back(0, amendment)).unwrap_err().to_string()
    }

    /// The validators train, and let the draw windows pass so that the history is pruned.
    #[track_caller]
    fn run_to(&mut self, open: u64) {
        while self.open() < open {
            self.round(&self.validators());
            self.pass(Window::Draw);
        }
    }

    fn restore_points(&self) -> Vec<u64> {
        self.ledger.restore_points().keys().copied().collect()
    }

    /// The aggregation weights of a closed round, by seat.
    fn weights(&self, round: u64) -> Vec<(u32, u64)> {
        let updates = &self.ledger.rounds().closed(round).unwrap().updates;
        let mut weights = Vec::from_iter(updates.iter().map(|it| (it.seat.0, it.weight)));
        weights.sort_unstable();
        weights
    }

    /// The seats whose updates a closed round has accepted.
    fn accepted(&self, round: u64) -> Vec<u32> {
        self.weights(round).into_iter().map(|(seat, _)| seat).collect()
    }

    fn is_suspended(&self, member: usize) -> bool {
        self.ledger.convictions().is_suspended(self.seat(member))
    }

    fn proposal_count(&self) -> usize {
        self.ledger.proposals().iter().count()
    }

    /// Posts the oldest draw that an auditor has won and has room for.
    #[track_caller]
    fn draw_any(&mut self, auditor: usize) -> SpanId {
        let is_won = |span: &SpanId| {
            self.lottery_draw(auditor, *span).is_some_and(|draw| self.examine(&draw).is_ok())
        };
        let span = self.ledger.spans().iter().map(|(id, _)| *id).find(is_won).expect("no draw");
        self.block([self.draw(auditor, span)]);
        span
    }

    #[track_caller]
    fn concede(&mut self, member: usize, id: &DisputeId) -> Vec<LedgerEvent> {
        self.block([self.any_move(member, id, Action::Concede)])
    }

    /// Lets the party to move use up all its time.
    #[track_caller]
    fn time_out(&mut self, id: &DisputeId) {
        self.tick(Window::Audit, TIMEOUT - 1);
        let spans = self.ledger.spans();
        assert!(spans.dispute(id).is_some() && spans.needs_tick(Window::Audit));
        self.tick(Window::Audit, 1);
        assert!(self.ledger.spans().dispute(id).is_none());
    }

    /// Slashes a member for a double vote.
    #[track_caller]
    fn equivocate(&mut self, member: usize) -> Vec<LedgerEvent> {
        self.block([self.double_vote(0, member, self.height())])
    }

    fn transfer(&self, from: usize, to: PeerId, amount: u64) -> Statement {
        let to = Recipient::Account(to);
        (from, Payload::Transfer { to, amount: Amount(amount), height: self.height() })
    }

    fn pay_member(&self, from: usize, seat: u32, amount: u64) -> Statement {
        let to = Recipient::Member(Seat(seat));
        (from, Payload::Transfer { to, amount: Amount(amount), height: self.height() })
    }

    fn set_owner(&self, signer: usize, seat: u32, owner: PeerId) -> Statement {
        (signer, Payload::SetOwner { seat: Seat(seat), owner, height: self.height() })
    }
}
