//! A hostile member tries to stall a replica or exhaust its memory.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_protocol::participant::{Inventory, Participant, StoredUpdate, UpdateKey};
use neuroshard_protocol::replica::{Replica, ReplicaEffect, ReplicaTimer, decided_message};
use neuroshard_protocol::{Ledger, Payload, Transaction, Window};

use super::SECOND;
use super::block_sync::request_in;
use super::state_sync::{history, replica};
use crate::federation::{Federation, GENESIS, grant, hash, key, rules, rules_with};
use crate::ledger::amendment;

/// Encodes a height announcement, a block request or transactions.
pub fn height(height: u64) -> Vec<u8> {
    [&[2][..], &height.to_le_bytes()].concat()
}

fn request(first: u64, last: u64) -> Vec<u8> {
    borsh::to_vec(&(3u8, first, last)).unwrap()
}

fn transactions(all: &[Transaction]) -> Vec<u8> {
    [&[1][..], &borsh::to_vec(all).unwrap()].concat()
}

fn has_request(effects: &[ReplicaEffect]) -> bool {
    effects.iter().any(|effect| request_in(effect).is_some())
}

fn sign(member: u8, payload: Payload) -> Transaction {
    Transaction::new(&SigningKey::from_secret(&[member + 1; 32]), GENESIS, payload)
}

/// Time until a replica has all blocks. An attacker is the first to announce, claims to be `lead`
/// blocks ahead of it, and sends `respond` for the next block every 900 ms.
fn catch_up(lead: u64, respond: impl Fn(u64) -> Option<Vec<u8>>) -> Duration {
    let (chain, ledgers) = history();
    let last = ledgers.len() - 1;
    let mut behind = replica(3, ledgers[1].clone());
    let ids = [0, 1].map(|index| replica(index, ledgers[last].clone()).id());
    let honest = ids[0];
    let attacker = ids[1];
    for tick in 0..6000 {
        let now = SECOND + tick * Duration::from_millis(10);
        let claimed = behind.ledger().height().saturating_add(lead);
        let mut effects = behind.receive(now, attacker, &height(claimed)).unwrap();
        if tick % 90 == 0
            && let Some(message) = respond(behind.ledger().height())
        {
            effects.extend(behind.receive(now, attacker, &message).unwrap());
        }
        if tick % 100 == 50 {
            effects.extend(behind.receive(now, honest, &height(last as u64)).unwrap());
        }
        // The honest one sends what it was asked for.
        while let Some(effect) = effects.pop() {
            if let Some((to, heights)) = request_in(&effect)
                && to == honest
            {
                for (block, certificate) in heights.map(|height| &chain[height as usize - 1]) {
                    let message = decided_message(block.clone(), certificate.clone());
                    effects.extend(behind.receive(now, honest, &message).unwrap());
                }
            }
        }
        if behind.ledger() == &ledgers[last] {
            return now - SECOND;
        }
    }
    panic!("block sync did not finish");
}

#[test]
fn an_attacker_cannot_stall_block_sync() {
    let (chain, _) = history();
    let silent = catch_up(u64::MAX, |_| None);
    let wrong = catch_up(u64::MAX, |height| {
        let mut block = chain[height as usize].0.clone();
        block.ledger = Hash([9; 32]);
        Some(decided_message(block, vec![0; 100]))
    });
    let slow = catch_up(u64::MAX, |height| {
        let (block, certificate) = chain[height as usize].clone();
        Some(decided_message(block, certificate))
    });
    println!("silent {silent:?}, wrong {wrong:?}, slow {slow:?}");
    assert!(silent.max(wrong).max(slow) < SECOND);
}

/// An attacker that announces only a few blocks at a time completes every request in time. It must
/// not keep a replica at its own pace, which is below that of the chain.
#[test]
fn an_attacker_cannot_pace_block_sync_by_understating_its_height() {
    let (chain, _) = history();
    let paced = catch_up(2, |height| {
        let (block, certificate) = chain[height as usize].clone();
        Some(decided_message(block, certificate))
    });
    assert!(paced < SECOND, "{paced:?} for {} blocks", chain.len());
}

/// On an idle chain, the honest validators may not announce again within half a draw window.
#[test]
fn hostile_validators_cannot_mask_the_honest_announcements() {
    let f = Federation::new(&rules(7));
    let mut behind = replica(0, f.ledger.clone());
    let asked_at_timer = |behind: &mut Replica<_>, now| {
        let effects = behind.timer(now, ReplicaTimer::Announce).unwrap();
        let is_asked =
            |it: &usize| effects.contains(&ReplicaEffect::Send(f.id(*it), request(1, 1)));
        Vec::from_iter((0..7).filter(is_asked))
    };
    // Both hostile validators are asked at once, and then deny that they are ahead.
    for (hostile, claim) in [(1, 100), (2, 100), (1, 0), (2, 0)] {
        behind.receive(SECOND, f.id(hostile), &height(claim)).unwrap();
    }
    behind.set_challenge(hash(1));
    for honest in 3..7 {
        let effects = behind.receive(SECOND, f.id(honest), &height(1)).unwrap();
        assert_eq!(has_request(&effects), honest == 3);
        // An attacker replays the height that this validator signed when the replica started.
        let challenge = borsh::to_vec(&(6u8, f.id(1), hash(1))).unwrap();
        let answer = replica(honest as u8, f.ledger.clone()).receive(SECOND, f.id(1), &challenge);
        let [ReplicaEffect::Send(_, stale)] = &answer.unwrap()[..] else { panic!("no answer") };
        behind.receive(SECOND, f.id(1), stale).unwrap();
    }
    assert_eq!(behind.blocks_behind(), 1);
    assert!(asked_at_timer(&mut behind, 3 * SECOND).is_empty());
    assert_eq!(asked_at_timer(&mut behind, 4 * SECOND), [4, 5, 6], "a request may be lost");
}

#[test]
fn members_without_votes_cannot_hold_back_a_block_request_to_a_validator() {
    let f = Federation::new(&rules_with(&[1, 1, 1, 0, 0].map(|votes| grant(votes, 1))));
    let mut behind = replica(0, f.ledger.clone());
    let is_asked =
        |member| has_request(&behind.receive(SECOND, f.id(member), &height(100)).unwrap());
    // Only one member without votes is asked at a time.
    assert_eq!([3, 4, 1, 2].map(is_asked), [true, false, true, true]);
}

#[test]
fn a_forged_block_starts_no_height() {
    let f = Federation::new(&rules_with(&[1, 1, 1, 0].map(|votes| grant(votes, 1))));
    let mut idle = replica(0, f.ledger.clone());
    assert!(has_request(&idle.receive(SECOND, f.id(3), &height(100)).unwrap()));
    let forged = decided_message(f.ledger.next_block([]), Vec::new());
    assert_eq!(idle.receive(SECOND, f.id(3), &forged).unwrap(), []);
    assert!(!idle.is_deciding());
}

/// Each request reserves a buffer for unverified blocks, and a member can have many former keys.
#[test]
fn only_current_members_are_asked_for_blocks() {
    let (_, ledgers) = history();
    let mut behind = replica(3, ledgers[1].clone());
    let former = SigningKey::from_secret(&[99; 32]).public_key();
    assert!(behind.receive(SECOND, former, &height(100)).unwrap().is_empty());
    let current = replica_id(0, &ledgers[1]);
    assert!(has_request(&behind.receive(SECOND, current, &height(100)).unwrap()));
}

/// A member that is 2000 blocks behind starts state sync. One attacker must not trigger that.
#[test]
fn one_member_alone_is_not_believed_to_be_far_ahead() {
    let (_, ledgers) = history();
    let mut behind = replica(3, ledgers[1].clone());
    let ids = [0, 1, 2].map(|index| replica(index, ledgers[1].clone()).id());
    behind.receive(SECOND, ids[0], &height(u64::MAX)).unwrap();
    assert_eq!(behind.blocks_behind(), 0);
    assert!(behind.members_ahead().eq([ids[0]]));
    behind.receive(SECOND, ids[1], &height(2000)).unwrap();
    assert_eq!(behind.blocks_behind(), 1999);
}

#[test]
fn far_future_statements_take_bounded_space_and_do_not_block_retransmission() {
    let (_, ledgers) = history();
    let ledger: &Ledger = &ledgers[1];
    let mut replica = replica(0, ledger.clone());
    let attacker = replica_id(1, ledger);
    // The attacker fills its mempool quota, also with some statements as long as a block.
    let far = |round, bytes: usize| {
        let receipts = vec![Hash([0xff; 32]); bytes / 32];
        sign(1, Payload::Held { round, receipts, scales: Vec::new() })
    };
    for round in 0..130 {
        let bytes = if round < 4 { 1 << 20 } else { 16 << 10 };
        let message = transactions(&[far(u64::MAX - round, bytes)]);
        replica.receive(SECOND, attacker, &message).unwrap();
    }
    let honest = transactions(&[sign(2, Payload::Late { round: ledger.open_round() })]);
    replica.receive(SECOND, replica_id(2, ledger), &honest).unwrap();
    let effects = replica.timer(9 * SECOND, ReplicaTimer::Announce).unwrap();
    let repeated = effects.iter().find_map(|effect| match effect {
        ReplicaEffect::Send(_, message) if message[0] == 1 => Some(message),
        _ => None,
    });
    assert_eq!(repeated, Some(&honest));
}

/// A `Held` about a receipt that is gone looks like one about a receipt that has yet to arrive, so
/// mempools keep it until the round closes. Each hostile seat can make a validator sign two.
#[test]
fn replayed_statements_of_a_validator_do_not_crowd_out_its_new_ones() {
    let grants = [vec![grant(1, 64); 4], vec![grant(0, 1); 64]].concat();
    let mut f = Federation::new(&rules_with(&grants));
    let mut validator = Participant::new(Arc::new(key(1)));
    let mut publish = |f: &mut Federation, receipt| {
        f.block([receipt]);
        let keys = f.ledger.pending().iter().map(|(_, it)| UpdateKey::new(it.author, &it.receipt));
        let updates = keys.map(|key| (key, StoredUpdate::Valid)).collect();
        let inventory = Inventory { updates, ..Inventory::default() };
        let statements = validator.step(SECOND, &f.ledger, &inventory).statements;
        statements.into_iter().find(|it| matches!(it, Payload::Held { .. })).unwrap()
    };
    let mut stale = Vec::new();
    for hostile in 4..grants.len() {
        for receipt in [f.receipt_with(hostile, |it| it.outer_state = hash(1)), f.receipt(hostile)]
        {
            let held = publish(&mut f, receipt);
            f.block([(1, held.clone())]);
            stale.push(sign(1, held));
        }
        f.block([f.double_vote(hostile, hostile, f.height())]);
    }
    let receipt = f.receipt(0);
    let held = sign(1, publish(&mut f, receipt));
    let mut proposer = replica(0, f.ledger.clone());
    assert_eq!(proposer.receive(SECOND, f.id(4), &transactions(&stale)).unwrap(), []);
    proposer.receive(SECOND, f.id(1), &transactions(&[held])).unwrap();
    assert!(proposer.is_deciding(), "the statement was dropped");
}

#[test]
fn a_statement_holds_a_tick_back_once_it_has_waited_for_half_of_one() {
    let f = Federation::new(&rules(4));
    let mut replica = replica(0, f.ledger.clone());
    let waiting = transactions(&[sign(1, Payload::Late { round: 0 })]);
    replica.receive(SECOND, f.id(1), &waiting).unwrap();
    let tick = |window| Payload::Tick { window, ticks: 0 };
    let sent = |window| ReplicaEffect::Broadcast(transactions(&[sign(0, tick(window))]));
    // Half a tick is 2 s for draws and 5 s for audits.
    let now = 4 * SECOND;
    assert!(replica.state(now, vec![tick(Window::Audit)]).unwrap().contains(&sent(Window::Audit)));
    assert!(!replica.state(now, vec![tick(Window::Draw)]).unwrap().contains(&sent(Window::Draw)));
}

fn replica_id(index: u8, ledger: &Ledger) -> neuroshard_base::crypto::PeerId {
    replica(index, ledger.clone()).id()
}

#[test]
fn a_message_has_no_more_signatures_than_an_honest_one() {
    let (_, ledgers) = history();
    let ledger = &ledgers[1];
    let proposals = |count: u64| {
        let propose = |pay| {
            let amendment = Box::new(amendment(|it| it.total_batches = Some(pay + 1)));
            sign(1, Payload::Back { amendment, is_backed: true, height: ledger.next_height() })
        };
        transactions(&(0..count).map(propose).collect::<Vec<_>>())
    };
    let begins_block = |count| {
        let mut replica = replica(0, ledger.clone());
        !replica.receive(SECOND, replica_id(1, ledger), &proposals(count)).unwrap().is_empty()
    };
    assert!(begins_block(128) && !begins_block(129));
}

/// A request has 17 bytes, and its response may be 8 MiB.
#[test]
fn blocks_are_not_read_for_every_request() {
    let (_, ledgers) = history();
    let ledger = &ledgers[ledgers.len() - 1];
    let mut replica = replica(0, ledger.clone());
    let attacker = replica_id(1, ledger);
    let all = request(1, u64::MAX);
    let mut blocks = 0;
    for i in 0..1000 {
        let now = SECOND + i * Duration::from_micros(100);
        for effect in replica.receive(now, attacker, &all).unwrap() {
            assert_eq!(effect, ReplicaEffect::SendBlocks { to: attacker, heights: (1, 8) });
            blocks += 8;
        }
    }
    assert_eq!(blocks, 10 * 64);
    assert_eq!(replica.receive(2 * SECOND, replica_id(2, ledger), &all).unwrap().len(), 1);
}
