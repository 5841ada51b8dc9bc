//! One consensus engine at a time. The simulator runs several of them together.

mod attacks;
mod solo;

use std::sync::Arc;

use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_protocol::consensus::{
    Application, Consensus, ConsensusError, Effect, Tendermint, VoteStep, verify_certificate,
    vote_of,
};
use neuroshard_protocol::{Block, Validator};
use solo::Solo;

const FEDERATION: Hash = Hash([7; 32]);

fn key(index: usize) -> Arc<SigningKey> {
    Arc::new(crate::federation::key(index))
}

fn members(powers: &[u64]) -> Vec<Validator> {
    let member = |(index, &votes)| Validator { id: key(index).public_key(), votes };
    powers.iter().enumerate().map(member).collect()
}

/// Builds empty blocks without a parent, and accepts every block.
pub struct AnyBlock(pub u64);

impl Application for AnyBlock {
    fn build(&mut self) -> Block {
        let nothing = Hash([0; 32]);
        Block { height: self.0, parent: nothing, ledger: nothing, transactions: Vec::new() }
    }

    fn check(&mut self, _: &Block) -> bool {
        true
    }
}

#[test]
fn one_validator_decides_at_once() {
    let alone = members(&[5]);
    let solo: Box<dyn Consensus> = Box::new(Solo::new(key(0), FEDERATION));
    let tendermint = Box::new(Tendermint::new(key(0), FEDERATION));
    for mut consensus in [solo, tendermint] {
        for height in 1..4 {
            let effects = consensus.start_height(height, &alone, &[], &mut AnyBlock(height));
            let effects = effects.unwrap();
            let Some(Effect::Decided { block, certificate }) = effects.last() else {
                panic!("{effects:?}")
            };
            assert_eq!(block.height, height);
            verify_certificate(FEDERATION, block, certificate, &alone).unwrap();
        }
        let again = consensus.start_height(3, &alone, &[], &mut AnyBlock(3));
        assert_eq!(again, Err(ConsensusError::Height { height: 3, last: 3 }));
        let nobody = consensus.start_height(4, &[], &[], &mut AnyBlock(4));
        assert_eq!(nobody, Err(ConsensusError::Validators { height: 4 }));
    }
}

/// A node may start a height only once others have proposed, so it buffers their messages.
#[test]
fn messages_received_before_the_start_count() {
    let four = members(&[1; 4]);
    let new = |index| Tendermint::new(key(index), FEDERATION);
    let votes = |effects: Vec<Effect>| {
        effects.into_iter().filter_map(|effect| match effect {
            Effect::Broadcast(message) => Some((vote_of(&message)?.vote, message)),
            _ => None,
        })
    };
    for height in [1, 500] {
        let mut late = [new(0), new(1), new(2), new(3)];
        let mut proposed = None;
        for index in 0..4 {
            let effects = new(index).start_height(height, &four, &[], &mut AnyBlock(height));
            for (vote, message) in votes(effects.unwrap()) {
                proposed = vote.block;
                for validator in &mut late {
                    let from = key(index).public_key();
                    let kept = validator.receive(from, &message, &mut AnyBlock(height));
                    assert_eq!(kept, Ok(Vec::new()));
                }
            }
        }
        assert!(proposed.is_some());
        for validator in &mut late {
            let effects = validator.start_height(height, &four, &[], &mut AnyBlock(height));
            let (vote, _) = votes(effects.unwrap()).next().expect("a vote");
            assert_eq!((vote.step, vote.block), (VoteStep::Prevote, proposed));
        }
    }
}

#[test]
fn validator_sets_and_logs_are_checked() {
    let start = |validators: &[_], log: &[Vec<u8>]| {
        Tendermint::new(key(0), FEDERATION).start_height(1, validators, log, &mut AnyBlock(1))
    };
    let refused = Err(ConsensusError::Validators { height: 1 });
    assert_eq!(start(&members(&[0, 0]), &[]), refused);
    assert_eq!(start(&members(&[1 << 61, 1 << 61]), &[]), refused);
    assert_eq!(start(&members(&[u64::MAX, 2]), &[]), refused);
    assert_eq!(start(&[members(&[1]), members(&[1])].concat(), &[]), refused);
    let damaged = start(&members(&[1, 1]), &[vec![9, 9]]);
    assert_eq!(damaged, Err(ConsensusError::Log { height: 1, index: 0 }));
}
