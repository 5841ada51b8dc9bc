//! State sync: a node accepts a ledger only with a valid proof, and continues from it.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::{Pace, Replica, ReplicaEffect, ReplicaTimer, decided_message};
use neuroshard_protocol::{
    Amendment, Block, CertifiedLedger, CertifiedLedgerError, Ledger, Validator,
};

use super::SECOND;
use super::block_sync::{certificate, request_in};
use crate::federation::{ALL, Federation, grant, key, rules};

pub type Chain = Vec<(Block, Vec<u8>)>;

const NONCE: Hash = Hash([9; 32]);

/// The blocks of four members that have done some rounds, and the ledger after each block.
pub fn history() -> (Chain, Vec<Ledger>) {
    let mut f = Federation::new(&rules(4));
    let mut chain = Chain::new();
    let mut ledgers = vec![f.ledger.clone()];
    while f.open() < 3 {
        let round = f.open();
        for statement in [Federation::receipt, Federation::held] {
            for member in ALL {
                if f.open() > round {
                    break;
                }
                let block = f.ledger.next_block([&f.sign(statement(&f, member))]);
                assert_eq!(block.transactions.len(), 1);
                f.ledger = f.ledger.apply(&block).unwrap().0;
                let certificate = certificate(&f, &block, 0);
                chain.push((block, certificate));
                ledgers.push(f.ledger.clone());
            }
        }
    }
    (chain, ledgers)
}

#[test]
fn only_a_ledger_signed_by_known_members_is_trusted() {
    let (chain, ledgers) = history();
    let rules = ledgers[0].rules();
    let trusted = ledgers[0].members().validators();
    let last = chain.len() - 1;
    let (block, certificate) = chain[last].clone();
    let good = CertifiedLedger { snapshot: ledgers[last].to_snapshot(), block, certificate };
    assert_eq!(good.verify(rules, &trusted).as_ref(), Ok(&ledgers[last + 1]));

    let refused = |change: &dyn Fn(&mut CertifiedLedger)| {
        let mut bad = good.clone();
        change(&mut bad);
        bad.verify(rules, &trusted).unwrap_err()
    };
    let other = refused(&|bad| bad.snapshot = ledgers[last - 1].to_snapshot());
    assert!(matches!(other, CertifiedLedgerError::Snapshot(_)), "{other}");
    let unsigned = refused(&|bad| bad.certificate = chain[last - 1].1.clone());
    assert!(matches!(unsigned, CertifiedLedgerError::Certificate(_)), "{unsigned}");
    let changed = refused(&|bad| bad.block.transactions.clear());
    assert!(matches!(changed, CertifiedLedgerError::Certificate(_)), "{changed}");
    let mut rules = rules.clone();
    rules.outer_state = Hash([5; 32]);
    assert_eq!(good.verify(&rules, &trusted), Err(CertifiedLedgerError::Rules));

    // Unknown members can sign anything. One known member of four is too few.
    let stranger = |index| Validator { id: PeerId::from_index(index), votes: 1 };
    let mostly = [trusted[0], stranger(1), stranger(2)];
    let unknown = good.verify(ledgers[0].rules(), &mostly).unwrap_err();
    assert!(matches!(unknown, CertifiedLedgerError::Unknown { .. }), "{unknown}");
    let forged = CertifiedLedger { snapshot: Vec::new(), ..good };
    assert_eq!(forged.verify(ledgers[0].rules(), &mostly), Err(unknown), "it was decoded");
}

pub fn replica(index: u8, ledger: Ledger) -> Replica<Tendermint> {
    let key = Arc::new(SigningKey::from_secret(&[index + 1; 32]));
    let consensus = Tendermint::new(key.clone(), ledger.rules().federation);
    let mut replica = Replica::new(key, consensus, ledger, Some(0), Pace::default());
    replica.start(Duration::ZERO, &[]).unwrap();
    replica
}

#[test]
fn a_replica_resumes_from_a_later_ledger() {
    let (chain, ledgers) = history();
    let last = ledgers.len() - 1;
    let mut ahead = replica(0, ledgers[last].clone());
    let mut behind = replica(3, ledgers[1].clone());
    behind.adopt(SECOND, ledgers[last - 2].clone()).unwrap();
    // An earlier one changes nothing.
    behind.adopt(SECOND, ledgers[last - 4].clone()).unwrap();
    assert_eq!(behind.ledger(), &ledgers[last - 2]);

    // It asks for the blocks after that ledger, and takes them.
    let announced = ahead.timer(SECOND, ReplicaTimer::Announce).unwrap();
    let mut asked = Vec::new();
    for effect in announced {
        if let ReplicaEffect::Broadcast(message) = effect {
            asked.extend(behind.receive(SECOND, ahead.id(), &message).unwrap());
        }
    }
    while let Some(effect) = asked.pop() {
        if request_in(&effect).is_none() {
            continue;
        }
        let ReplicaEffect::Send(to, message) = effect else { continue };
        assert_eq!(to, ahead.id());
        for effect in ahead.receive(SECOND, behind.id(), &message).unwrap() {
            let ReplicaEffect::SendBlocks { heights: (first, last), .. } = effect else { continue };
            for (block, certificate) in &chain[first as usize - 1..last as usize] {
                let message = decided_message(block.clone(), certificate.clone());
                asked.extend(behind.receive(SECOND, ahead.id(), &message).unwrap());
            }
        }
    }
    assert_eq!(behind.ledger(), &ledgers[last]);
}

/// The first member, after it has lost its files.
fn wiped(ledger: &Ledger) -> Replica<Tendermint> {
    let key = Arc::new(key(0));
    let consensus = Tendermint::new(key.clone(), ledger.rules().federation);
    let mut wiped = Replica::new(key, consensus, ledger.clone(), None, Pace::default());
    wiped.set_challenge(NONCE);
    wiped
}

fn challenge_of(member: PeerId) -> Vec<u8> {
    borsh::to_vec(&(6u8, member, NONCE)).unwrap()
}

fn answer_challenge(wiped: &mut Replica<Tendermint>, member: u8, ledger: &Ledger) {
    let mut other = replica(member, ledger.clone());
    let effects = other.receive(SECOND, wiped.id(), &challenge_of(wiped.id())).unwrap();
    let [ReplicaEffect::Send(_, response)] = &effects[..] else { panic!("{effects:?}") };
    wiped.receive(SECOND, other.id(), response).unwrap();
}

/// Returns whether the ledger has settled when the member may vote again.
fn adopt(wiped: &mut Replica<Tendermint>, ledger: &Ledger) -> bool {
    let effects = wiped.adopt(SECOND, ledger.clone()).unwrap();
    effects.iter().any(|it| matches!(it, ReplicaEffect::VoteFrom(_)))
}

/// One of four members is ahead, one lags and one lies, also by reflecting the challenge.
#[test]
fn a_cheater_and_a_straggler_do_not_make_a_member_without_its_files_vote_on_old_blocks() {
    let (_, ledgers) = history();
    let mut wiped = wiped(&ledgers[0]);
    let ahead = ledgers.len() - 3;
    for (member, height) in [(0, 0), (1, ahead), (2, 0), (3, 0)] {
        answer_challenge(&mut wiped, member, &ledgers[height]);
    }
    for ledger in &ledgers[1..] {
        assert_eq!(adopt(&mut wiped, ledger), ledger.height() == ahead as u64 + 1);
        assert!(!wiped.is_voting());
    }
}

/// The other founders are cut off, and a new validator has gone on with the member.
#[test]
fn validators_that_have_become_a_minority_cannot_end_an_abstention() {
    let mut f = Federation::new(&rules(4));
    let mut wiped = wiped(&f.ledger);
    f.block([]);
    let join = Amendment { join: [(f.id(4), grant(6, 1))].into(), ..Amendment::default() };
    f.each(&[0, 1], |f, member| f.back(member, &join));
    for member in 1..4 {
        answer_challenge(&mut wiped, member, &f.ledger);
    }
    assert!(!adopt(&mut wiped, &f.ledger));
    f.amend(&join);
    for _ in 0..8 {
        assert!(!adopt(&mut wiped, &f.ledger));
        f.block([]);
    }
    answer_challenge(&mut wiped, 4, &f.ledger);
    assert!(!adopt(&mut wiped, &f.ledger));
    f.block([]);
    assert!(adopt(&mut wiped, &f.ledger));
}

/// It has forgotten its height, so with a cheater it could make another such member vote too early.
#[test]
fn a_member_without_its_files_answers_no_challenge() {
    let f = Federation::new(&rules(4));
    let effects = wiped(&f.ledger).receive(SECOND, f.id(1), &challenge_of(f.id(1))).unwrap();
    assert!(effects.is_empty());
}
