//! A flow-level network model in virtual time, in integer nanoseconds and bits for determinism.
//!
//! Each cluster has one link, with a bandwidth per direction, a latency to the network core and a
//! packet loss rate. Active flows share all uplinks and downlinks with max-min fairness, and rates
//! are recomputed whenever a flow starts or ends. Lost packets are retransmitted one round trip
//! after the last packet of their pass. Congestion control and queueing are not modelled.

mod broadcast;
mod flows;
mod loss;

pub use broadcast::{Arrival, Broadcast, Delivery};
pub use loss::{DrawPurpose, ExchangeRng};

use super::scenario::{NetworkConfig, Scenario, Topology};

/// Virtual time in nanoseconds, from the start of the simulation.
pub type Nanos = u64;

/// The connection of a cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Connection {
    /// Bits per second to the other clusters.
    pub up: u64,
    /// Bits per second from the other clusters.
    pub down: u64,
    /// Time to the middle of the network.
    pub delay: Nanos,
    /// Fraction of the packets that are lost, in each direction.
    pub loss: f64,
}

/// The properties of the network, the same in all rounds.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkModel {
    /// By cluster.
    pub links: Vec<Connection>,
    /// How updates travel.
    pub topology: Topology,
    /// In a tree, the number of peers to which a peer forwards an update.
    pub fanout: usize,
    /// Bits per packet.
    pub packet_bits: u64,
    /// An update counts as this many times its bytes.
    pub scale: f64,
}

impl NetworkModel {
    /// The network of clusters with the given connections.
    pub fn new(network: &NetworkConfig, links: Vec<Connection>) -> Self {
        Self {
            links,
            topology: network.topology,
            fanout: network.fanout,
            packet_bits: network.packet_bytes * 8,
            scale: network.scale,
        }
    }

    /// The network of a scenario's clusters.
    pub fn from_scenario(scenario: &Scenario) -> Self {
        let (network, bits) = (&scenario.network, |mbit: f64| (mbit * 1e6).round() as u64);
        let links = scenario.members().map(|member| Connection {
            up: bits(member.config.up_mbit.unwrap_or(network.up_mbit)),
            down: bits(member.config.down_mbit.unwrap_or(network.down_mbit)),
            delay: from_ms(member.config.delay_ms.unwrap_or(network.delay_ms)),
            loss: member.config.loss.unwrap_or(network.loss),
        });
        Self::new(network, links.collect())
    }

    /// Number of bytes on the links for `bytes` bytes of an update.
    pub fn scaled(&self, bytes: u64) -> u64 {
        (bytes as f64 * self.scale).ceil() as u64
    }
}

/// Milliseconds as nanoseconds, rounded.
pub fn from_ms(ms: f64) -> Nanos {
    (ms * 1e6).round() as Nanos
}

/// Seconds as nanoseconds, rounded.
pub fn from_s(s: f64) -> Nanos {
    (s * 1e9).round() as Nanos
}

/// Nanoseconds as seconds.
pub fn to_s(nanos: Nanos) -> f64 {
    nanos as f64 / 1e9
}
