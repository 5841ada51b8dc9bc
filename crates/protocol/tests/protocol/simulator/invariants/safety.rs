//! **I1 (safety).** An invited member with correct software and hardware that makes each move in
//! time loses nothing. Only an amendment removes an invited member.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{
    Amendment, Charter, Conviction, DisputeId, DisputeRecord, Ledger, LedgerEvent, Offence,
    Payload, Seat,
};

use super::super::chain::Chain;
use super::super::scenario::{Millis, SECOND};
use super::super::world::World;
use super::grace;

#[derive(Default)]
pub struct Safety {
    /// When the current turn of each dispute began.
    turns: BTreeMap<DisputeId, Millis>,
    /// The amendments that local policy may back: sanctions, rollbacks and requests to leave.
    automatic: BTreeSet<Hash>,
    slashed: BTreeSet<Seat>,
    /// The IDs of all transactions in the chain, and whether each was a late receipt. A receipt
    /// that has not counted may return once; I5 checks that no work counts twice.
    included: BTreeSet<(Hash, bool)>,
}

impl Safety {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        for transaction in &world.chain.last_block().transactions {
            let is_late = match &transaction.payload {
                Payload::Receipt(receipt) => receipt.round + 1 == before.open_round(),
                _ => false,
            };
            let is_new = self.included.insert((transaction.id(), is_late));
            assert!(is_new, "I1: {transaction:?} was replayed");
        }
        for event in events {
            // I9 checks these.
            if let LedgerEvent::RolledBack { to, .. } = *event {
                self.automatic.insert(Amendment::rollback(to).id());
            }
        }
        for event in events {
            match *event {
                LedgerEvent::SpanChallenged { span, auditor: challenger, .. } => {
                    self.turns.insert(DisputeId { span, challenger }, world.now);
                }
                LedgerEvent::DisputeMoved { dispute, .. }
                | LedgerEvent::ProofPublished { dispute, .. } => {
                    self.turns.insert(dispute, world.now);
                }
                LedgerEvent::Convicted(conviction) => {
                    self.check_conviction(world, before, &conviction);
                }
                LedgerEvent::Backed { member, id } => {
                    let seat = before.members().by_key(&member).unwrap().seat;
                    self.automatic.extend((id == Amendment::removal(seat).id()).then_some(id));
                }
                LedgerEvent::Amended { id, .. } => self.check_amendment(world, before, id),
                _ => {}
            }
        }
        if !events.iter().any(|event| matches!(event, LedgerEvent::Amended { .. })) {
            check_same_charter(before.charter(), world.ledger.charter());
        }
        for (key, account) in before.accounts().iter().filter(|(key, _)| world.is_honest(key)) {
            let balance = world.ledger.accounts().balance(&key);
            let spent = match world.node(&key).checking.transfers.get(&world.ledger.height()) {
                Some(Payload::Transfer { amount, .. }) => {
                    amount.0 + before.charter().economy.transfer_fee.0
                }
                _ => 0,
            };
            assert!(
                balance + spent >= account.balance,
                "I1: node {} lost funds",
                world.node_of[&key]
            );
        }
        for member in world.ledger.members().invited().filter(|it| world.is_honest(&it.key)) {
            let owner = world.ledger.deposit(member.seat).unwrap().owner;
            assert_eq!(owner, member.key, "I1: {} has another owner", member.seat);
        }
    }

    /// An honest member is slashed only for a result that its hardware has corrupted, or for a move
    /// that it has not made in two audit windows.
    fn check_conviction(&mut self, world: &World, before: &Ledger, conviction: &Conviction) {
        let Conviction { seat, offence, .. } = *conviction;
        let is_forgiven = self.slashed.insert(seat) && offence == Offence::Conceded;
        let sanction = if is_forgiven { Amendment::reinstatement } else { Amendment::removal };
        if offence != Offence::TimedOut {
            self.automatic.insert(sanction(seat).id());
        }

        let spans = before.spans();
        let is_mover = |it: &&DisputeRecord| spans.party_seat(&it.id, it.mover()) == Some(seat);
        let mut owed = spans.disputes().filter(is_mover);
        let is_honest = world.is_honest(&conviction.member);
        let is_justified = match offence {
            Offence::TimedOut => owed.any(|game| self.is_overdue(world, conviction, game)),
            Offence::Conceded if is_honest => {
                spans.by_author(seat).any(|(id, _)| !world.truth.replays[id].is_correct())
            }
            _ => !is_honest,
        };
        assert!(is_justified, "I1: node {}: {conviction:?}", world.node_of[&conviction.member]);
    }

    /// Whether the mover has had two audit windows, and has not done its part in them.
    fn is_overdue(&self, world: &World, mover: &Conviction, game: &DisputeRecord) -> bool {
        let node = world.node(&mover.member);
        let since = self.turns[&game.id];
        let has_moved = match game.proof {
            // It has served the proof ever since.
            Some(proof) => node.proofs.contains(&proof) && node.up_from <= since,
            None => node.moved_at.get(&game.id).is_some_and(|moved_at| {
                let able_from = node.up_from.max(*moved_at).max(world.live_since.unwrap_or(0));
                *moved_at > since && world.now > able_from + grace(world)
            }),
        };
        let windows = 2 * world.scenario.rules.audit_window_s * SECOND;
        world.now >= since + windows && !(node.is_honest && has_moved)
    }

    /// An accepted amendment is one that the honest operators or their policy want.
    fn check_amendment(&mut self, world: &World, before: &Ledger, id: Hash) {
        let model_size = Some(before.charter().model_size + 1);
        let growth = Amendment { model_size, ..Amendment::default() };
        let is_wanted = self.automatic.remove(&id)
            || world.operators.authorized.contains(&id)
            || (world.scenario.policy.backs_growth && id == growth.id());
        assert!(is_wanted, "I1: no honest member wants the amendment {id}");
    }
}

/// Without an amendment, only volunteers and the records of removed members change in the charter.
fn check_same_charter(before: &Charter, after: &Charter) {
    let granted = |charter: &Charter| {
        Vec::from_iter(charter.members.invited().filter(|member| !member.is_removed()).copied())
    };
    let is_same = granted(before) == granted(after)
        && Charter { members: before.members.clone(), ..after.clone() } == *before;
    assert!(is_same, "I1: the charter has changed without an amendment");
}

/// No honest node signs two different votes for one step, whether or not another node notices.
pub fn check_votes(chain: &Chain) {
    for (node, host) in chain.hosts.iter().enumerate() {
        assert!(!host.is_honest || host.double_votes == 0, "I1: node {node} has voted twice");
    }
}

/// After the run and its audits, every deposit is paid out, and every removed member has left.
pub fn check_end(world: &World) {
    let ledger = &world.ledger;
    assert_eq!(ledger.supply().deposited, 0, "I1: deposits are kept after the end");
    assert!(!ledger.members().iter().any(|it| it.is_removed()), "I1: a removed member is kept");
}
