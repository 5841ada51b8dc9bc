//! Byzantine validators are detected and do no harm.

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::consensus::{
    Application, CertificateError, Consensus, Effect, MAX_MESSAGE_BYTES, SignedVote, Tendermint,
    Vote, VoteStep, convict, verify_certificate, vote_of,
};

use super::{AnyBlock, FEDERATION, key, members};
use crate::random::Random;

/// Otherwise a cheater could fill the logs with one double vote, and it would circulate forever.
#[test]
fn a_double_vote_is_logged_and_forwarded_once() {
    let four = members(&[1; 4]);
    let start = |index: usize| {
        let mut validator = Tendermint::new(key(index), FEDERATION);
        let effects = validator.start_height(1, &four, &[], &mut AnyBlock(1)).unwrap();
        (validator, effects)
    };
    let broadcast = |effects: &[Effect], is_prevote: bool| {
        effects.iter().find_map(|effect| match effect {
            Effect::Broadcast(message) => {
                let step = vote_of(message)?.vote.step;
                ((step == VoteStep::Prevote) == is_prevote).then(|| message.clone())
            }
            _ => None,
        })
    };
    let proposal = |index| broadcast(&start(index).1, false);
    let proposer = (0..4).find(|&index| proposal(index).is_some()).unwrap();
    let proposal = proposal(proposer).unwrap();
    let cheater = (proposer + 1) % 4;
    let witness = (proposer + 2) % 4;
    let from = key(cheater).public_key();

    // One twin has seen the proposal, and the other times out.
    let for_block =
        start(cheater).0.receive(key(proposer).public_key(), &proposal, &mut AnyBlock(1));
    let for_block = broadcast(&for_block.unwrap(), true).unwrap();
    let (mut other_face, effects) = start(cheater);
    let timers = effects.iter().filter_map(|effect| match effect {
        Effect::SetTimer(timer, _) => Some(*timer),
        _ => None,
    });
    let against = timers.map(|timer| other_face.timer(timer, &mut AnyBlock(1)).unwrap());
    let against = against.filter_map(|effects| broadcast(&effects, true)).next().unwrap();

    let mut witness = start(witness).0;
    for message in [&for_block, &against] {
        let effects = witness.receive(from, message, &mut AnyBlock(1)).unwrap();
        assert!(matches!(effects[..], [Effect::Send(..), Effect::Append(_)]), "{effects:?}");
        assert_eq!(witness.receive(from, message, &mut AnyBlock(1)), Ok(Vec::new()));
    }
}

#[test]
fn only_two_conflicting_votes_convict() {
    let vote = Vote { height: 3, round: 1, step: VoteStep::Prevote, block: Some(Hash([1; 32])) };
    let other = Vote { block: None, ..vote };
    let sign = |index: usize, vote| SignedVote::new(&key(index), FEDERATION, vote);
    let evidence = |a, b| borsh::to_vec(&(a, b)).unwrap();
    let proof = evidence(sign(0, vote), sign(0, other));
    assert_eq!(convict(FEDERATION, &proof), Some((key(0).public_key(), 3)));
    assert_eq!(convict(Hash([8; 32]), &proof), None);
    for harmless in [
        evidence(sign(0, vote), sign(0, vote)),
        evidence(sign(0, vote), sign(1, other)),
        evidence(sign(0, vote), sign(0, Vote { height: 4, ..other })),
        evidence(sign(0, vote), sign(0, Vote { round: 2, ..other })),
        evidence(sign(0, vote), sign(0, Vote { step: VoteStep::Precommit, ..other })),
        [&proof[..], &[0]].concat(),
        Vec::new(),
    ] {
        assert_eq!(convict(FEDERATION, &harmless), None);
    }
    for bit in 0..proof.len() * 8 {
        let mut bad = proof.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(convict(FEDERATION, &bad), None, "bit {bit}");
    }
}

#[test]
fn certificates_need_two_thirds_of_the_votes() {
    let block = AnyBlock(1).build();
    let round = 0;
    let vote = Vote { height: 1, round, step: VoteStep::Precommit, block: Some(block.id()) };
    let signatures =
        Vec::from_iter((1..4).map(|it| SignedVote::new(&key(it), FEDERATION, vote).signature));
    let with = |signatures: &[_]| borsh::to_vec(&(round, signatures)).unwrap();
    let certificate = with(&signatures);
    let verify = |certificate: &[u8], powers: &[u64]| {
        verify_certificate(FEDERATION, &block, certificate, &members(powers))
    };
    assert_eq!(verify(&certificate, &[1; 4]), Ok(()));
    let two = with(&signatures[..2]);
    assert_eq!(verify(&two, &[1; 4]), Err(CertificateError::Votes { signed: 2, total: 4 }));
    assert_eq!(verify(&with(&[]), &[]), Err(CertificateError::Votes { signed: 0, total: 0 }));
    let signer = signatures[0].signer;
    let repeated = with(&[&signatures[..], &signatures[..1]].concat());
    assert_eq!(verify(&repeated, &[1; 4]), Err(CertificateError::Repeated(signer)));
    let other_round = borsh::to_vec(&(round + 1, &signatures)).unwrap();
    assert_eq!(verify(&other_round, &[1; 4]), Err(CertificateError::Signature(signer)));
    assert_eq!(verify(&certificate[1..], &[1; 4]), Err(CertificateError::Malformed));
    assert!(matches!(verify(&certificate, &[1]), Err(CertificateError::UnknownValidator(_))));
}

/// A validator ignores random bytes, corrupt messages and messages for later heights.
#[test]
fn arbitrary_bytes_cannot_stop_a_validator() {
    let four = members(&[1; 4]);
    let mut messages = Vec::new();
    for index in 0..4 {
        let mut peer = Tendermint::new(key(index), FEDERATION);
        let effects = peer.start_height(1, &four, &[], &mut AnyBlock(1)).unwrap();
        messages.extend(effects.into_iter().filter_map(|effect| match effect {
            Effect::Broadcast(message) => Some(message),
            _ => None,
        }));
    }
    assert!(!messages.is_empty());
    let mut random = Random::new(6);
    let mut validator = Tendermint::new(key(0), FEDERATION);
    validator.start_height(1, &four, &[], &mut AnyBlock(1)).unwrap();
    for _ in 0..20_000 {
        let mut message = messages[random.below(messages.len() as u64) as usize].clone();
        for _ in 0..1 + random.below(3) {
            let index = random.below(message.len() as u64) as usize;
            message[index] = random.bits64() as u8;
        }
        message.truncate(message.len() - random.below(3) as usize);
        if messages.contains(&message) {
            continue;
        }
        let effects = validator.receive(key(1).public_key(), &message, &mut AnyBlock(1)).unwrap();
        assert_eq!(effects, []);
    }
    let long = vec![0; MAX_MESSAGE_BYTES + 1];
    assert_eq!(validator.receive(key(1).public_key(), &long, &mut AnyBlock(1)), Ok(Vec::new()));
}
