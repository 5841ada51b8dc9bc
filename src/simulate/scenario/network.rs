//! The `[network]` table: how updates travel.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::ValidationErrors;

/// `[network]`: the topology, and the default link of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkConfig {
    /// How updates are disseminated.
    pub topology: Topology,
    /// Number of peers to which a peer forwards an update in a `tree`, 1 to 64.
    pub fanout: usize,
    /// Uplink bandwidth in Mbit/s.
    pub up_mbit: f64,
    /// Downlink bandwidth in Mbit/s.
    pub down_mbit: f64,
    /// One-way latency from a cluster to the network core (half the latency to another cluster), in
    /// ms.
    pub delay_ms: f64,
    /// Packet loss rate of a link, 0 to 0.5. Lost packets are retransmitted.
    pub loss: f64,
    /// Packet size in bytes; 64 to 65535.
    pub packet_bytes: u64,
    /// Multiplies the size of updates on the wire, so that a small model can stand in for a large
    /// one.
    pub scale: f64,
    /// Time for consensus on the included updates, aggregation and the outer step, in ms.
    pub settle_ms: f64,
}

/// How updates are disseminated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    /// All-to-all: every peer sends its update to every other peer.
    #[default]
    Direct,
    /// Every update is broadcast along a tree rooted at its sender. A peer forwards an update once
    /// it has received all of it.
    Tree,
    /// Every peer uploads its update once, to a store with unlimited bandwidth, and downloads the
    /// others' from there.
    Store,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            topology: Topology::default(),
            fanout: 2,
            up_mbit: 1000.0,
            down_mbit: 1000.0,
            delay_ms: 10.0,
            loss: 0.0,
            packet_bytes: 1200,
            scale: 1.0,
            settle_ms: 0.0,
        }
    }
}

impl NetworkConfig {
    /// Errors in the table.
    pub(super) fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = link("network", self.up_mbit, self.down_mbit, self.delay_ms, self.loss);
        if !(1..=MAX_FANOUT).contains(&self.fanout) {
            errors
                .push("network.fanout", format!("{} is not within 1..={MAX_FANOUT}", self.fanout));
        }
        errors.require_within("network.packet_bytes", self.packet_bytes, 64..=MAX_PACKET_BYTES);
        if !(self.scale > 0.0 && self.scale <= 1e9) {
            errors.push("network.scale", format!("{} is not above 0 and at most 1e9", self.scale));
        }
        errors.require_within("network.settle_ms", self.settle_ms, 0.0..=MAX_MS);
        errors.into_result()
    }
}

/// Errors in a connection. `of` is the table with its keys.
pub(super) fn link(of: &str, up: f64, down: f64, delay_ms: f64, loss: f64) -> ValidationErrors {
    let mut errors = ValidationErrors::new();
    for (key, mbit) in [("up_mbit", up), ("down_mbit", down)] {
        errors.require_within(format!("{of}.{key}"), mbit, MIN_MBIT..=MAX_MBIT);
    }
    errors.require_within(format!("{of}.delay_ms"), delay_ms, 0.0..=MAX_MS);
    errors.require_within(format!("{of}.loss"), loss, 0.0..=MAX_LOSS);
    errors
}

/// 1 kbit/s. With this minimum, times stay far below the limit of 64-bit nanoseconds.
const MIN_MBIT: f64 = 1e-3;
const MAX_MBIT: f64 = 1e9;
/// Some days.
const MAX_MS: f64 = 1e9;
/// With larger losses, real connections break.
const MAX_LOSS: f64 = 0.5;
const MAX_FANOUT: usize = 64;
const MAX_PACKET_BYTES: u64 = 65_535;
