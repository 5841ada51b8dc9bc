//! Detects a second node with this node's key. The two would equivocate, and look Byzantine.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::poll::is_confirmed;
use crate::crypto::PeerId;
use crate::node::Error;
use crate::node::address_book::AddressBook;
use crate::p2p::Network;
use crate::protocol::Ledger;

/// Makes sure that no other node with the key of this one is connected to the other members. Members that
/// do not answer say nothing, and a few attackers cannot keep a node away.
pub(super) async fn check_key_is_free(
    network: &Arc<Network>,
    ledger: &Ledger,
    book: &AddressBook,
    own: PeerId,
) -> Result<(), Error> {
    let is_connected = |address| {
        let network = network.clone();
        async move {
            let response = timeout(RESPONSE_TIMEOUT, network.is_connected_to(&address)).await;
            response.is_ok_and(|is_connected| is_connected)
        }
    };
    let begun = Instant::now();
    loop {
        if !is_confirmed(ledger, book, own, is_connected).await {
            return Ok(());
        }
        if begun.elapsed() > LONGEST_GOODBYE {
            return Err(Error::KeyElsewhere);
        }
        sleep(PAUSE).await;
    }
}

/// A member that cannot be reached delays the start by this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a crash of this node, the others notice within this time that it is gone.
const LONGEST_GOODBYE: Duration = Duration::from_secs(5);
/// Between two questions.
const PAUSE: Duration = Duration::from_millis(250);
