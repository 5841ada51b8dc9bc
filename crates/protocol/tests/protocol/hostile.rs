//! Invariants of a replica under arbitrary input. The fuzz targets use them too.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::CertifiedLedger;
use neuroshard_protocol::consensus::{SignedVote, Tendermint, vote_of};
use neuroshard_protocol::replica::{Pace, Replica, ReplicaEffect};

use crate::federation::{ALL, Federation, GENESIS, key, rules};

/// A federation with the receipts of all members, and a replica of one of them.
pub fn replica(member: usize) -> Replica<Tendermint> {
    let mut federation = Federation::new(&rules(4));
    federation.each(&ALL, Federation::receipt);
    let key = Arc::new(key(member));
    let ledger = federation.ledger;
    let consensus = Tendermint::new(key.clone(), GENESIS);
    let pace = Pace::default();
    let mut replica = Replica::new(key, consensus, ledger, Some(0), pace);
    replica.start(Duration::ZERO, &[]).expect("the replica starts");
    replica
}

/// Feeds the bytes as a member's message. There must be no error, which would stop a node, and the
/// output must be bounded.
pub fn message(replica: &mut Replica<Tendermint>, bytes: &[u8]) {
    let now = Duration::from_secs(1);
    let effects =
        replica.receive(now, key(1).public_key(), bytes).expect("no input may stop a node");
    let bytes_of = |effect: &ReplicaEffect| match effect {
        ReplicaEffect::Broadcast(message)
        | ReplicaEffect::Send(_, message)
        | ReplicaEffect::Forward { message, .. } => message.len(),
        _ => 0,
    };
    assert!(effects.iter().map(bytes_of).sum::<usize>() <= (4 << 20) + 2 * bytes.len());
}

/// The message with a valid signature, if it is a vote or a proposal of the Byzantine member. That
/// is the proposer of the golden messages.
pub fn signed(bytes: &[u8]) -> Option<Vec<u8>> {
    let (tag, height, mut inner): (u8, u64, Vec<u8>) = borsh::from_slice(bytes).ok()?;
    let byzantine = key(2);
    let vote = vote_of(&inner).filter(|it| it.signature.signer == byzantine.public_key())?.vote;
    *inner.last_chunk_mut()? = SignedVote::new(&byzantine, GENESIS, vote).signature.signature.0;
    assert!(vote_of(&inner).is_some_and(|vote| vote.verify(GENESIS)));
    borsh::to_vec(&(tag, height, inner)).ok()
}

/// Feeds the bytes as an offered ledger. Returns whether it is accepted.
pub fn ledger(bytes: &[u8]) -> bool {
    let rules = rules(4);
    let trusted = rules.first_charter.members.validators();
    let offered = borsh::from_slice::<CertifiedLedger>(bytes);
    offered.is_ok_and(|offered| offered.verify(&rules, &trusted).is_ok())
}
