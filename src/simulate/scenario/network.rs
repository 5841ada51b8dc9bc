//! The `[network]` and `[round]` tables: how updates travel, and when a round closes.

use schemars::JsonSchema;
use serde::Deserialize;
use serde::Serialize;

use crate::aggregate::MAX_PEERS;
use crate::validation::ValidationErrors;

/// `[network]`: how updates travel, and the default connection of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkConfig {
    /// The paths of the updates.
    pub topology: Topology,
    /// Number of peers to which a peer forwards an update in a `tree`, 1 to 64.
    pub fanout: usize,
    /// Bandwidth to the other clusters, in Mbit/s.
    pub up_mbit: f64,
    /// Bandwidth from the other clusters, in Mbit/s.
    pub down_mbit: f64,
    /// Time from a cluster to the middle of the network, in ms: half of the way to another cluster.
    pub delay_ms: f64,
    /// Fraction of the packets that a connection loses, 0 to 0.5. Lost packets are sent again.
    pub loss: f64,
    /// Bytes of a packet; 64 to 65535.
    pub packet_bytes: u64,
    /// On the links, an update counts as this many times its bytes. So a small model can stand for
    /// a large one.
    pub scale: f64,
    /// Time for the aggregation, the outer step and the agreement on which updates count, in ms.
    pub settle_ms: f64,
}

/// The paths of the updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    /// Every peer sends its update to every other peer.
    #[default]
    Direct,
    /// Every update travels along a tree of all peers, with the sender at the root. A peer forwards
    /// an update when it has all of it.
    Tree,
    /// Every peer uploads its update once, to a store with unlimited bandwidth, and downloads the
    /// others' from there.
    Store,
}

/// `[round]`: when a round closes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RoundConfig {
    /// Deadline in seconds of virtual time after the start of the round. Then the round closes if
    /// enough updates have arrived. 0: it waits for all.
    pub deadline_s: f64,
    /// Fraction of the clusters whose updates must have arrived before a round may close at its
    /// deadline. It is also the fraction of the clusters that must have an update before it counts
    /// as arrived. Above 0, up to 1.
    pub quorum: f64,
    /// If there are more clusters than this, they are divided into groups of at most this size, by lot
    /// in every exchange. The rule combines the updates of every group, and then the groups' aggregates.
    /// 4 to 256, or 0: all clusters are one group. Default: `0`.
    #[serde(skip_serializing_if = "is_zero")]
    pub group_size: usize,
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

impl Default for RoundConfig {
    fn default() -> Self {
        Self { deadline_s: 0.0, quorum: 0.67, group_size: 0 }
    }
}

/// The default is not written, so older scenarios keep their identity.
fn is_zero(size: &usize) -> bool {
    *size == 0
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

impl RoundConfig {
    /// Errors in the table.
    pub(super) fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        if !(0.0..=MAX_MS / 1e3).contains(&self.deadline_s) {
            let why = format!("{} is not a number of seconds from 0 (none) up", self.deadline_s);
            errors.push("round.deadline_s", why);
        }
        if !(self.quorum > 0.0 && self.quorum <= 1.0) {
            let why = format!("{} is not above 0 and at most 1", self.quorum);
            errors.push("round.quorum", why);
        }
        if self.group_size != 0 && !(4..=MAX_PEERS).contains(&self.group_size) {
            let why = format!("{} is neither 0 nor within 4..={MAX_PEERS}", self.group_size);
            errors.push("round.group_size", why);
        }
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
