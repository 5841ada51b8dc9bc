//! Detects a second node with this node's key. The two would equivocate, and look Byzantine.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::Ledger;
use tokio::time::{Instant, sleep, timeout};

use super::poll::is_confirmed;
use crate::Error;
use crate::address_book::AddressBook;
use crate::p2p::Network;

/// Checks that no other node with this key is connected to the members. Unresponsive members are
/// ignored, and a few attackers cannot block the start. Shuts the network down again on failure.
pub(crate) async fn claim_key(
    network: Network,
    ledger: &Ledger,
    book: &AddressBook,
    own: PeerId,
) -> Result<Arc<Network>, Error> {
    let network = Arc::new(network);
    for member in ledger.members().keys() {
        network.add_addresses(&book.address(member));
    }
    let is_connected = |address| {
        let network = network.clone();
        async move {
            let response = timeout(RESPONSE_TIMEOUT, network.is_connected_to(&address)).await;
            response.is_ok_and(|is_connected| is_connected)
        }
    };
    let begun = Instant::now();
    let mut has_warned = false;
    while is_confirmed(ledger, book, own, is_connected).await {
        if begun.elapsed() > LONGEST_GOODBYE {
            // Peers also detect an unannounced disconnect.
            network.shutdown().await;
            return Err(Error::KeyElsewhere);
        }
        if begun.elapsed() > USUAL_GOODBYE && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("the members still see a node with this key; waiting for it to go");
        }
        sleep(PAUSE).await;
    }
    Ok(network)
}

/// A member that cannot be reached delays the start by this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Peers usually detect a crash of this node within this time.
const USUAL_GOODBYE: Duration = Duration::from_secs(5);
/// QUIC's idle timeout grows with the round-trip time, and ours with the number of members.
const LONGEST_GOODBYE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(250);
