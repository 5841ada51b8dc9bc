//! Feeds arbitrary bytes to a replica, as a member's message and as a ledger for state sync.
#![no_main]

#[allow(dead_code, reason = "shared with the tests")]
#[path = "../../../crates/protocol/tests/protocol/federation.rs"]
mod federation;
#[path = "../../../crates/protocol/tests/protocol/hostile.rs"]
mod hostile;

use std::cell::RefCell;

use libfuzzer_sys::fuzz_target;
use neuroshard_protocol::CertifiedLedger;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::Replica;

thread_local! {
    /// The state left by earlier messages is part of the attack surface.
    static REPLICA: RefCell<Replica<Tendermint>> = RefCell::new(hostile::replica(0));
}

fuzz_target!(|bytes: &[u8]| {
    REPLICA.with_borrow_mut(|replica| hostile::message(replica, bytes));
    if let Some(signed) = hostile::signed(bytes) {
        REPLICA.with_borrow_mut(|replica| hostile::message(replica, &signed));
        // The other replica soon decides the seeds' block, and then ignores their height.
        hostile::message(&mut hostile::replica(0), &signed);
    }
    if hostile::ledger(bytes) {
        // The members have signed only the ledger in the seed corpus.
        let offered: CertifiedLedger = borsh::from_slice(bytes).expect("it was read");
        let digits: String = offered.snapshot.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(include_str!("../../golden/protocol.txt").contains(&digits));
    }
});
