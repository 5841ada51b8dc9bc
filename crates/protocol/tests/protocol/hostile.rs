//! Invariants of a replica under arbitrary input. The fuzz targets use them too.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::CertifiedLedger;
use neuroshard_protocol::consensus::Tendermint;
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

/// Feeds the bytes as an offered ledger. Returns whether it is accepted.
pub fn ledger(bytes: &[u8]) -> bool {
    let rules = rules(4);
    let trusted = rules.first_epoch.members.validators();
    let offered = borsh::from_slice::<CertifiedLedger>(bytes);
    offered.is_ok_and(|offered| offered.verify(&rules, &trusted).is_ok())
}
