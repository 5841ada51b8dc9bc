//! Members without a direct connection communicate through relays.

use std::collections::BTreeSet;
use std::sync::Arc;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_protocol::consensus::{Application, Consensus, Effect, Tendermint};
use neuroshard_protocol::replica::ReplicaEffect;
use neuroshard_protocol::{Amendment, Block, Payload, Seat, Transaction, Validator};

use super::SECOND;
use super::state_sync::{history, replica};
use crate::federation::{ALL, Federation, GENESIS, key, rules};
use crate::ledger::volunteers::seated;

#[test]
fn a_member_forwards_only_messages_signed_by_the_sender() {
    let (_, ledgers) = history();
    let ledger = &ledgers[8];
    let ids = ALL.map(|member| key(member).public_key());
    let mut forwarder = replica(1, ledger.clone());
    let mut passed = 0;
    let mut refused = 0;
    for sender in [0, 2, 3] {
        let mut member = replica(sender, ledger.clone());
        let key = SigningKey::from_secret(&[sender + 1; 32]);
        let amendment = Box::new(Amendment::removal(Seat(0)));
        let backing = Payload::Back { amendment, is_backed: true, height: ledger.next_height() };
        let said = member.submit(SECOND, Transaction::new(&key, GENESIS, backing)).unwrap();
        let mut effects = said.clone();
        for effect in said {
            if let ReplicaEffect::SetTimer(timer, _) = effect {
                effects.extend(member.timer(2 * SECOND, timer).unwrap());
            }
        }
        for effect in effects {
            let ReplicaEffect::Broadcast(message) = effect else { continue };
            let connected = BTreeSet::from([ids[1]]);
            for (to, wrapped) in member.forward(SECOND, &message, &connected) {
                assert_eq!(to, ids[1]);
                // Forwarded once, and unchanged.
                let sent = forwarder.receive(SECOND, member.id(), &wrapped).unwrap();
                let [ReplicaEffect::Forward { from, message: inner, .. }] = &sent[..] else {
                    panic!("{sent:?}")
                };
                assert_eq!((*from, inner), (member.id(), &message));
                passed += 1;
                // Nobody can forward another member's vote, or wrap a message twice.
                let attacker = ids[if sender == 0 { 2 } else { 0 }];
                refused +=
                    usize::from(forwarder.receive(SECOND, attacker, &wrapped).unwrap().is_empty());
                assert!(member.forward(SECOND, &wrapped, &connected).is_empty());
            }
        }
    }
    assert!(passed > refused && refused > 0, "{passed} {refused}");
}

#[test]
fn the_response_to_a_forwarded_challenge_is_charged_to_the_member_that_asked() {
    let f = Federation::new(&rules(4));
    let [forwarder, asker] = [2, 3].map(|member| f.id(member));
    let mut victim = replica(1, f.ledger);
    let mut challenge = |asker: PeerId| {
        let message = borsh::to_vec(&(6u8, asker, GENESIS)).unwrap();
        victim.receive(SECOND, forwarder, &message).unwrap()
    };
    let sent = challenge(asker);
    let [ReplicaEffect::Forward { from, to, .. }] = sent[..] else { panic!("{sent:?}") };
    assert_eq!((from, to), (asker, forwarder));
    assert!(challenge(PeerId([9; 32])).is_empty());
}

/// Otherwise one early vote, forwarded by everyone, would use up all turns in block sync.
#[test]
fn a_forwarded_vote_is_no_reason_to_request_blocks_from_the_forwarder() {
    let (_, ledgers) = history();
    let ledger = &ledgers[2];
    let amendment = Amendment::removal(Seat(0));
    let height = ledger.next_height();
    let backing = Payload::Back { amendment: Box::new(amendment), is_backed: true, height };
    // Only the proposer of this height signs a consensus message at once.
    let proposal_of = |index| {
        let mut member = replica(index, ledger.clone());
        let mut effects = member.state(SECOND, vec![backing.clone()]).unwrap();
        for effect in effects.clone() {
            if let ReplicaEffect::SetTimer(timer, _) = effect {
                effects.extend(member.timer(2 * SECOND, timer).unwrap());
            }
        }
        effects.into_iter().find_map(|effect| match effect {
            ReplicaEffect::Broadcast(message) if message[0] == 0 => Some((index, message)),
            _ => None,
        })
    };
    let (signer, message) = (0..4).find_map(proposal_of).unwrap();
    let mut behind = replica((signer + 1) % 4, ledgers[1].clone());
    let mut is_asked = |index| {
        let sender = replica(index, ledger.clone()).id();
        let effects = behind.receive(SECOND, sender, &message).unwrap();
        effects.iter().any(|it| matches!(it, ReplicaEffect::Send(_, sent) if sent[0] == 3))
    };
    assert!(!is_asked((signer + 2) % 4));
    assert!(is_asked(signer));
}

struct FixedBlock(Block);

impl Application for FixedBlock {
    fn build(&mut self) -> Block {
        self.0.clone()
    }

    fn check(&mut self, _: &Block) -> bool {
        true
    }
}

/// A member's prevote for the next block, whether or not it has votes.
fn first_vote(f: &Federation, member: usize) -> Vec<u8> {
    let height = f.ledger.next_height();
    let mut engine = Tendermint::new(Arc::new(key(member)), f.ledger.rules().federation);
    let alone = [Validator { id: f.id(member), votes: 1 }];
    let mut block = FixedBlock(f.ledger.next_block([]));
    let effects = engine.start_height(height, &alone, &[], &mut block).unwrap();
    let signed = effects.into_iter().find_map(|effect| match effect {
        // Its proposal comes first, with the tag 0.
        Effect::Broadcast(message) if message[0] == 1 => Some(message),
        _ => None,
    });
    borsh::to_vec(&(0u8, height, signed.unwrap())).unwrap()
}

/// A hostile validator could fill a volunteer's rate limit with its own votes.
#[test]
fn only_validators_relay_votes() {
    let f = seated();
    let volunteer = 4;
    let vote = first_vote(&f, 2);
    let relays = |member: u8| {
        let effects = replica(member, f.ledger.clone()).receive(SECOND, f.id(2), &vote).unwrap();
        effects.iter().any(|it| matches!(it, ReplicaEffect::Send(_, sent) if *sent == vote))
    };
    assert!(relays(1) && !relays(volunteer));
}

#[test]
fn a_volunteer_forwards_nothing_and_its_votes_are_not_forwarded() {
    let f = seated();
    let volunteer = 4;
    let is_forwarded = |from: usize, by: usize, message: &[u8]| {
        let wrapped = borsh::to_vec(&(5u8, f.id(0), message)).unwrap();
        let effects = replica(by as u8, f.ledger.clone()).receive(SECOND, f.id(from), &wrapped);
        !effects.unwrap().is_empty()
    };
    let statements = borsh::to_vec(&(1u8, Vec::<Transaction>::new())).unwrap();
    assert!(is_forwarded(volunteer, 1, &statements) && !is_forwarded(1, volunteer, &statements));

    let vote = |member| first_vote(&f, member);
    assert!(is_forwarded(2, 1, &vote(2)) && !is_forwarded(volunteer, 1, &vote(volunteer)));
    let former_member = 5;
    assert!(!is_forwarded(former_member, 1, &vote(former_member)));
}

#[test]
fn a_volunteer_answers_only_direct_challenges() {
    let f = seated();
    let volunteer = 4;
    let challenge = borsh::to_vec(&(6u8, f.id(2), [9u8; 32])).unwrap();
    let answers = |member: u8, sender: usize| {
        let effects = replica(member, f.ledger.clone()).receive(SECOND, f.id(sender), &challenge);
        !effects.unwrap().is_empty()
    };
    assert!(answers(0, 1) && answers(volunteer, 2) && !answers(volunteer, 1));
}
