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

/// Checks that no other node with this key is connected to the members. Unresponsive members are
/// ignored, and a few attackers cannot block the start.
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
/// Peers detect a crash of this node within this time.
const LONGEST_GOODBYE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);
