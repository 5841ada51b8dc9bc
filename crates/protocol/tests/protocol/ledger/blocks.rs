//! Who proposes a block, what an honest proposer puts into it, and which blocks are rejected.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use neuroshard_protocol::consensus::{Consensus, Effect, Tendermint, VoteStep, vote_of};
use neuroshard_protocol::{Block, Payload, Refusal, RefusalReason, Rules, Transaction, Window};

use crate::consensus::AnyBlock;
use crate::federation::{
    ALL, Federation, GENESIS, grant, hash, key, rules, rules_with, with_charter,
};

/// Who proposes the next block in its first three consensus rounds, if all proposals are lost.
fn proposers(f: &Federation) -> Vec<usize> {
    let members = f.validators();
    let validators = f.ledger.members().validators();
    let mut application = AnyBlock(f.height());
    let mut engines = BTreeMap::new();
    let mut effects = VecDeque::new();
    for &member in &members {
        let mut engine = Tendermint::new(Arc::new(key(member)), GENESIS);
        let started = engine.start_height(f.height(), &validators, &[], &mut application).unwrap();
        effects.extend(started.into_iter().map(|effect| (member, effect)));
        engines.insert(member, engine);
    }
    let mut timers = VecDeque::new();
    let mut proposers = BTreeMap::new();
    while proposers.len() < 3 {
        match effects.pop_front() {
            Some((from, Effect::Broadcast(message))) => {
                let vote = vote_of(&message).map(|signed| signed.vote);
                if let Some(vote) = vote.filter(|it| matches!(it.step, VoteStep::Propose { .. })) {
                    proposers.insert(vote.round, from);
                    continue;
                }
                for (&to, engine) in engines.iter_mut().filter(|(to, _)| **to != from) {
                    let next = engine.receive(f.id(from), &message, &mut application).unwrap();
                    effects.extend(next.into_iter().map(|effect| (to, effect)));
                }
            }
            Some((member, Effect::SetTimer(timer, _))) => timers.push_back((member, timer)),
            Some(_) => {}
            None => {
                let (member, timer) = timers.pop_front().expect("consensus is stuck");
                let next = engines.get_mut(&member).unwrap().timer(timer, &mut application);
                effects.extend(next.unwrap().into_iter().map(|effect| (member, effect)));
            }
        }
    }
    proposers.into_values().collect()
}

#[test]
fn validators_propose_in_seat_order_whatever_their_keys_and_votes() {
    let mut f = Federation::new(&rules_with(&[2, 1, 0, 1, 1].map(|votes| grant(votes, 1))));
    f.replace_key(1, 7);
    for _ in 0..4 {
        let height = f.height() as usize;
        assert_eq!(proposers(&f), [0, 1, 2].map(|round| [0, 7, 3, 4][(height + round) % 4]));
        f.block([]);
    }
}

#[test]
fn seats_take_turns_by_urgency_and_payments_come_last() {
    let balances = [(key(0).public_key(), 100)].into();
    let mut f = Federation::new(&Rules { balances, ..rules(4) });
    f.round(&ALL);
    if !f.height().is_multiple_of(2) {
        f.block([]);
    }
    let tick = (0, Payload::Tick { window: Window::Draw, ticks: 0 });
    let transfer = f.transfer(0, f.id(1), 2);
    let expected = [f.receipt(0), f.receipt(1), f.late(0), f.late(1), tick, transfer];
    let expected = expected.map(|statement| f.sign(statement));
    let stale = f.sign((1, Payload::Late { round: 0 }));
    let mempool = [&stale].into_iter().chain(expected.iter().rev());
    assert_eq!(f.ledger.next_block(mempool).transactions, expected);
}

#[test]
fn a_flood_of_valid_statements_does_not_crowd_out_another_seat() {
    let f = Federation::new(&rules(4));
    let toggle = |sequence: u64| Payload::Trainer { sequence, is_running: sequence % 2 == 1 };
    let mut mempool = Vec::from_iter((0..1100).map(|sequence| f.sign((0, toggle(sequence)))));
    let honest = f.sign((3, Payload::Tick { window: Window::Draw, ticks: 0 }));
    mempool.push(honest.clone());
    let block = f.ledger.next_block(&mempool);
    assert_eq!(block.transactions.len(), 1024);
    assert!(block.transactions.contains(&honest));
}

#[test]
fn large_statements_fill_a_block_up_to_its_size_and_no_seat_is_always_left_out() {
    let mut f = Federation::new(&with_charter(rules(32), |charter| charter.inner_steps = 8192));
    let mempool = Vec::from_iter((0..32).map(|member| f.sign(f.receipt(member))));
    let left_out = [0, 1].map(|_| {
        f.block([]);
        let mut block = f.ledger.next_block(&mempool);
        assert_eq!(block.transactions.len(), 31);
        let last = mempool.iter().find(|it| !block.transactions.contains(it)).unwrap();
        block.transactions.push(last.clone());
        assert!(matches!(f.ledger.apply(&block), Err(Refusal::Size { count: 32, .. })));
        last.member()
    });
    assert_ne!(left_out[0], left_out[1]);
}

#[test]
fn invalid_blocks_are_rejected_with_a_reason() {
    let f = Federation::new(&rules(4));
    let good = f.ledger.next_block(&[f.sign(f.late(0)), f.sign(f.late(1))]);
    assert!(f.ledger.apply(&good).is_ok());
    type Change = fn(&mut Block);
    let changes: [(&str, Change); 6] = [
        ("the next block is 1", |b| b.height = 2),
        ("the last one is", |b| b.parent = hash(1)),
        ("was built on ledger", |b| b.ledger = hash(1)),
        ("at most 1024", |b| b.transactions = vec![b.transactions[0].clone(); 1025]),
        ("already stated this", |b| b.transactions[1] = b.transactions[0].clone()),
        ("signature is invalid", |b| b.transactions[1].signature.signature.0[0] ^= 1),
    ];
    for (message, change) in changes {
        let mut block = good.clone();
        change(&mut block);
        let error = f.ledger.apply(&block).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
}

#[test]
fn a_signature_is_valid_in_one_federation() {
    let f = Federation::new(&rules(4));
    let foreign = Transaction::new(&key(0), hash(1), f.late(0).1);
    let refusal = f.ledger.check(&foreign).unwrap_err();
    assert!(matches!(refusal, Refusal::Transaction { reason: RefusalReason::Signature, .. }));
}
