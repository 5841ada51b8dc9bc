//! Settings of the network.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use tokio::sync::mpsc;

use super::{IncomingRequest, IncomingWatch, RelayPass, TrafficMeter};

/// How a node takes part in the network.
#[derive(Clone, Debug)]
pub struct Config {
    /// Hash of the genesis file. Nodes of different federations cannot connect.
    pub federation: Hash,
    /// Address and UDP port of this node. `[::]` means all addresses, IPv4 and IPv6.
    pub listen: SocketAddr,
    /// Where others reach this node, besides the addresses of this machine.
    pub advertised: Vec<NodeAddress>,
    /// Address and TCP port of this node's relay, if it runs one.
    pub relay: Option<SocketAddr>,
    /// What an invitee shows to relays.
    pub relay_pass: Option<RelayPass>,
    /// A peer that is silent for this time is disconnected. With 16 members or more it gets this
    /// time for every 8 members, at most 8 times.
    pub peer_timeout: Duration,
    /// The maximum message size, which must fit a block. A larger message closes its connection.
    pub max_message_bytes: usize,
    /// The outbound queue per peer, in bytes. On overflow the oldest messages are dropped.
    pub queue_bytes: usize,
    /// The inbound queue, in messages. When it is full, senders block.
    pub inbox_messages: usize,
    /// The node fetches no blob with which its store would exceed this size.
    pub max_store_bytes: u64,
    /// The total upload rate limit, if any. It should be below the link's capacity.
    pub upload_bytes_per_second: Option<NonZeroU64>,
    /// The total download rate limit, if any.
    pub download_bytes_per_second: Option<NonZeroU64>,
    /// Counts all traffic, if somebody needs that.
    pub meter: Option<TrafficMeter>,
    /// Receives requests from other nodes, including non-members. `None` rejects all requests.
    pub requests: Option<mpsc::Sender<IncomingRequest>>,
    /// Likewise, receives watches.
    pub watches: Option<mpsc::Sender<IncomingWatch>>,
}

impl Config {
    /// The defaults for a node of `federation` at `listen`.
    pub fn new(federation: Hash, listen: SocketAddr) -> Self {
        Self {
            federation,
            listen,
            advertised: Vec::new(),
            relay: None,
            relay_pass: None,
            peer_timeout: Duration::from_secs(2),
            max_message_bytes: 2 << 20,
            queue_bytes: 16 << 20,
            inbox_messages: 256,
            // A hundred snapshots of a trillion parameters.
            max_store_bytes: 1 << 50,
            upload_bytes_per_second: None,
            download_bytes_per_second: None,
            meter: None,
            requests: None,
            watches: None,
        }
    }
}
