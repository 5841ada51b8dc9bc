//! Any bytes as a message of a member to a replica, and as a ledger that a member offers.
#![no_main]

#[allow(dead_code, reason = "shared with the tests")]
#[path = "../../crates/protocol/tests/protocol/federation.rs"]
mod federation;
#[path = "../../crates/protocol/tests/protocol/hostile.rs"]
mod hostile;

use std::cell::RefCell;

use libfuzzer_sys::fuzz_target;
use neuroshard::protocol::CertifiedLedger;
use neuroshard::protocol::consensus::Tendermint;
use neuroshard::protocol::replica::Replica;

thread_local! {
    /// What the messages before have left is a part of the attack.
    static REPLICA: RefCell<Replica<Tendermint>> = RefCell::new(hostile::replica(0));
}

fuzz_target!(|bytes: &[u8]| {
    REPLICA.with_borrow_mut(|replica| hostile::message(replica, bytes));
    if hostile::ledger(bytes) {
        // Members have signed only the one with which the corpus begins.
        let offered: CertifiedLedger = borsh::from_slice(bytes).expect("it was read");
        let digits: String = offered.snapshot.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(include_str!("../../tests/golden/protocol.txt").contains(&digits));
    }
});
