//! Validators in a simulated network, and their invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::Validator;
use neuroshard_protocol::consensus::{convict, verify_certificate};

use super::validator::{Behaviour, FEDERATION, Schedule, ValidatorNode};
use crate::network::Network;

pub type Federation = Network<ValidatorNode>;

pub fn key(index: usize) -> Arc<SigningKey> {
    Arc::new(SigningKey::from_secret(&[index as u8 + 1; 32]))
}

pub fn members(powers: &[u64]) -> Vec<Validator> {
    let member = |(index, &votes)| Validator { id: key(index).public_key(), votes };
    powers.iter().enumerate().map(member).collect()
}

/// A federation with these validators. A twin stands for two machines with one key; the second ones
/// come after all others.
pub fn federation(seed: u64, schedule: Schedule, behaviours: &[Behaviour]) -> Federation {
    let schedule = Arc::new(schedule);
    let machine = |index: usize| {
        let key = key(index);
        (key.public_key(), ValidatorNode::new(key, behaviours[index], schedule.clone()))
    };
    let twins = (0..behaviours.len()).filter(|&index| behaviours[index] == Behaviour::Twin);
    Network::new(seed, (0..behaviours.len()).chain(twins).map(machine).collect())
}

/// A federation of `count` honest validators with the same votes.
pub fn honest(seed: u64, count: usize) -> Federation {
    federation(seed, equal_votes(count), &vec![Behaviour::Honest; count])
}

pub fn equal_votes(count: usize) -> Schedule {
    Schedule::from([(0, members(&vec![1; count]))])
}

/// Blocks of the honest validators: the fewest and the most.
pub fn lengths(federation: &Federation) -> (usize, usize) {
    let honest = federation.machines.iter().filter(|validator| validator.is_honest());
    let lengths = honest.map(|validator| validator.disk.chain.len());
    (lengths.clone().min().unwrap_or(0), lengths.max().unwrap_or(0))
}

/// Runs until every honest validator has `length` blocks.
pub fn run_to(federation: &mut Federation, length: usize, limit: Duration) -> bool {
    federation.run(limit, |federation| lengths(federation).0 >= length)
}

/// Checks that there is one chain with valid certificates, and that no honest validator has
/// equivocated or is convicted. Returns the convicted.
pub fn check(federation: &Federation) -> BTreeSet<PeerId> {
    let mut blocks = BTreeMap::<u64, Hash>::new();
    let mut evidence = BTreeSet::new();
    let honest: Vec<&ValidatorNode> =
        federation.machines.iter().filter(|v| v.is_honest()).collect();
    for validator in &honest {
        let mut parent = FEDERATION;
        for (height, (block, certificate)) in (1..).zip(&validator.disk.chain) {
            let id = block.id();
            assert_eq!((block.height, block.parent), (height, parent), "the chain is broken");
            parent = id;
            if let Some(other) = blocks.insert(height, id) {
                assert_eq!(other, id, "two blocks at height {height}");
            } else {
                let members = validator.members(height);
                verify_certificate(FEDERATION, block, certificate, members).unwrap();
            }
        }
        assert_eq!(validator.notes.double_votes, 0, "an honest validator voted twice");
        evidence.extend(&validator.notes.evidence);
    }
    let convicted = evidence.into_iter().map(|e| convict(FEDERATION, e).expect("no evidence").0);
    let convicted: BTreeSet<PeerId> = convicted.collect();
    for (index, validator) in federation.machines.iter().enumerate() {
        let guilty = validator.is_honest() && convicted.contains(&key(index).public_key());
        assert!(!guilty, "honest validator {index} is convicted");
    }
    convicted
}
