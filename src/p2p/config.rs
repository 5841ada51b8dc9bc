//! Settings of the network.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use tokio::sync::mpsc;

use super::IncomingRequest;
use crate::crypto::Hash;

/// How a node takes part in the network.
#[derive(Clone, Debug)]
pub struct Config {
    /// Hash of the genesis file. Nodes of different federations cannot connect.
    pub federation: Hash,
    /// Address and UDP port of this node.
    pub listen: SocketAddr,
    /// The address under which others reach this port, if a router forwards it.
    pub external: Option<SocketAddr>,
    /// How fast data is sent.
    pub congestion_control: CongestionControl,
    /// A peer that is silent for this time is disconnected.
    pub peer_timeout: Duration,
    /// The largest message. A block of the ledger must fit. The node closes a connection that brings a larger one.
    pub max_message_bytes: usize,
    /// The most bytes of messages that wait for one peer. Then the oldest are dropped.
    pub queue_bytes: usize,
    /// The most received messages that wait for this node. Then the senders wait.
    pub inbox_messages: usize,
    /// The largest blob that this node fetches.
    pub max_blob_bytes: u64,
    /// Limit for sent blobs, all peers together. It should be below what the link can carry. No limit
    /// if absent.
    pub upload_bytes_per_second: Option<NonZeroU64>,
    /// Takes the requests of other nodes, also of those that are no members. If absent, nobody may ask.
    pub requests: Option<mpsc::Sender<IncomingRequest>>,
}

/// How the sender finds the speed of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CongestionControl {
    /// BBR version 3: by measured bandwidth and round trip. It is fast also if a few packets are lost.
    Bbr3,
    /// CUBIC (RFC 9438): by lost packets.
    Cubic,
}

impl Config {
    /// The defaults for a node of `federation` at `listen`.
    pub fn new(federation: Hash, listen: SocketAddr) -> Self {
        Self {
            federation,
            listen,
            external: None,
            congestion_control: CongestionControl::Bbr3,
            peer_timeout: Duration::from_secs(2),
            max_message_bytes: 2 << 20,
            queue_bytes: 16 << 20,
            inbox_messages: 256,
            max_blob_bytes: 1 << 40,
            upload_bytes_per_second: None,
            requests: None,
        }
    }
}
