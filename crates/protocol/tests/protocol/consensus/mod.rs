//! Validators agree on blocks under any faults.

mod attacks;
mod fault_injection;
mod simulation;
mod solo;
mod validator;

use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::Block;
use neuroshard_protocol::consensus::{
    Application, Consensus, ConsensusError, Effect, Tendermint, VoteStep, verify_certificate,
    vote_of,
};
use simulation::{check, equal_votes, federation, honest, key, lengths, members, run_to};
use solo::Solo;
use validator::{Behaviour, FEDERATION, Schedule};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn four_validators_agree_and_stop_without_a_quorum() {
    let mut network = honest(1, 4);
    network.conditions.duplicates = 0.1;
    assert!(run_to(&mut network, 20, MINUTE));
    check(&network);
    // Each block costs a validator about one disk sync before each of its two votes.
    let syncs = network.machines[0].notes.syncs;
    assert!(syncs <= 3 * 21, "{syncs} syncs for 20 blocks");

    // One of four may be offline.
    network.set_links(|a, b| a != 3 && b != 3);
    let length = lengths(&network).1;
    network.run_for(MINUTE);
    assert!(lengths(&network).1 > length + 10);

    // With two offline, nothing is decided.
    network.set_links(|a, b| a < 2 && b < 2);
    network.run_for(Duration::from_secs(2));
    let length = lengths(&network).1;
    network.run_for(MINUTE);
    assert_eq!(lengths(&network).1, length);

    // All return, and fetch the blocks that they missed.
    network.set_links(|_, _| true);
    assert!(run_to(&mut network, length + 5, MINUTE));
    check(&network);
}

/// From height 5 on, a fifth validator has 6 of 10 votes: nothing is decided without it.
#[test]
fn votes_count_from_the_height_where_they_change() {
    let schedule = Schedule::from([(0, members(&[1; 4])), (5, members(&[1, 1, 1, 1, 6]))]);
    let mut network = federation(2, schedule, &[Behaviour::Honest; 5]);
    network.set_links(|a, _| a != 4);
    network.run_for(MINUTE);
    assert_eq!(lengths(&network), (0, 4));
    network.set_links(|a, b| a == 4 && b == 0);
    assert!(!run_to(&mut network, 5, MINUTE), "7 of 10 votes, but two do not know the chain");
    network.set_links(|_, _| true);
    assert!(run_to(&mut network, 10, MINUTE));
    network.set_links(|a, b| a == 4 && b == 0);
    let length = lengths(&network).1;
    network.run_for(MINUTE);
    assert!(lengths(&network).1 > length + 3, "7 of 10 votes are enough");
    check(&network);
}

#[test]
fn invalid_blocks_cost_a_round_and_are_never_committed() {
    use Behaviour::*;
    let behaviours = [Honest, Honest, InvalidBlocks, Honest];
    let mut network = federation(3, equal_votes(4), &behaviours);
    assert!(run_to(&mut network, 20, 3 * MINUTE));
    check(&network);
    let chain = &network.machines[0].disk.chain;
    assert!(chain.iter().all(|(block, _)| block.ledger.0[31] == 0));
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
