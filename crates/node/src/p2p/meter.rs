//! Counts the bytes that a node's connections send and receive.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use iroh::endpoint::{Connection, ConnectionStats};
use tokio::time::timeout;

/// The traffic of a network in both directions, with handshakes, acknowledgements, retransmissions
/// and packet headers. It misses only attempts to connect that fail. Clones share one count.
#[derive(Clone, Debug, Default)]
pub struct TrafficMeter(Arc<AtomicU64>);

impl TrafficMeter {
    /// Returns the bytes since the last call. An open connection is read once a second.
    pub fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }

    /// A function that adds the traffic of one connection, given its statistics from time to time.
    pub(super) fn counter(&self) -> impl FnMut(ConnectionStats) + Send + Sync + use<> {
        let total = self.0.clone();
        let mut counted = 0;
        move |stats| {
            let datagrams = stats.udp_tx.datagrams + stats.udp_rx.datagrams;
            let bytes = stats.udp_tx.bytes + stats.udp_rx.bytes + HEADER_BYTES * datagrams;
            total.fetch_add(bytes.saturating_sub(counted), Ordering::Relaxed);
            counted = counted.max(bytes);
        }
    }

    /// Counts the traffic of `connection` until it closes, without keeping it open.
    pub(super) fn watch(&self, connection: &Connection) {
        let mut count = self.counter();
        count(connection.stats());
        let connection = connection.weak_handle();
        let closed = connection.closed();
        tokio::spawn(async move {
            let mut closed = pin!(closed);
            loop {
                match timeout(PERIOD, &mut closed).await {
                    Ok(Some(closed)) => return count(closed.stats),
                    Ok(None) => return,
                    Err(_) => {}
                }
                if let Some(open) = connection.upgrade() {
                    count(open.stats());
                }
            }
        });
    }
}

impl PartialEq for TrafficMeter {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for TrafficMeter {}

/// The IPv6 and UDP headers of a datagram. Those of IPv4 are smaller.
const HEADER_BYTES: u64 = 48;
const PERIOD: Duration = Duration::from_secs(1);
