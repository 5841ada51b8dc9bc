//! The `[[clusters]]` tables: groups of identical clusters.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::network::link;
use crate::simulate::attack;
use crate::validation::ValidationErrors;

/// `[[clusters]]`: a group of identical clusters. A file may have any number of these tables.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterGroup {
    /// Number of clusters in the group. 0 removes the group.
    pub count: usize,
    /// Stake of each cluster in NEURO, 1 to 1000000. It counts toward quorums, and
    /// weights updates unless `protocol.byzantine_fraction` is 0.
    pub stake: u64,
    /// Training throughput of each cluster, in tokens per virtual second.
    pub tokens_per_s: f64,
    /// Round-to-round variation of the inner step time: the standard deviation of its logarithm, 0
    /// to 2.
    pub jitter: f64,
    /// Uplink bandwidth in Mbit/s. Default: `network.up_mbit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up_mbit: Option<f64>,
    /// Downlink bandwidth in Mbit/s. Default: `network.down_mbit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_mbit: Option<f64>,
    /// One-way latency to the network core, in ms. Default: `network.delay_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<f64>,
    /// Packet loss rate. Default: `network.loss`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<f64>,
    /// Zero-based exchange in which the group's trainers start. Its nodes and its stake take part
    /// in the whole run.
    pub join_round: u64,
    /// The exchange before which its trainers stop for good; greater than `join_round`. Default:
    /// never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leave_round: Option<u64>,
    /// Fault injection. Default: none.
    #[serde(skip_serializing_if = "Faults::is_none")]
    pub faults: Faults,
    /// Makes the group's clusters Byzantine. Default: they are honest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attack: Option<attack::Config>,
}

/// Random faults injected into a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
    /// Crashes per hour of compute. A crash ends the span, and loses its current exchange.
    pub crashes_per_hour: f64,
    /// Seconds to restart after a crash.
    pub recover_s: f64,
    /// Probability that a cluster is a straggler in a round, 0 to 1.
    pub slow_rate: f64,
    /// Slowdown factor of a straggler, 1 or more. Default: `10`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_factor: Option<f64>,
}

impl Default for ClusterGroup {
    fn default() -> Self {
        Self {
            count: 1,
            stake: 1,
            tokens_per_s: 100_000.0,
            jitter: 0.0,
            up_mbit: None,
            down_mbit: None,
            delay_ms: None,
            loss: None,
            join_round: 0,
            leave_round: None,
            faults: Faults::default(),
            attack: None,
        }
    }
}

impl Faults {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// How many times slower a slow cluster is.
    pub fn slowness(&self) -> f64 {
        self.slow_factor.unwrap_or(10.0)
    }
}

impl ClusterGroup {
    /// Whether its trainers have joined and not left in an exchange.
    pub fn is_present(&self, exchange: u64) -> bool {
        (self.join_round..self.leave_round.unwrap_or(u64::MAX)).contains(&exchange)
    }

    /// Errors in group `index`.
    pub(super) fn validate(&self, index: usize) -> Result<(), ValidationErrors> {
        let of = format!("clusters.{index}");
        let (up, down) = (self.up_mbit.unwrap_or(1.0), self.down_mbit.unwrap_or(1.0));
        let (delay, loss) = (self.delay_ms.unwrap_or(0.0), self.loss.unwrap_or(0.0));
        let mut errors = link(&of, up, down, delay, loss);
        let mut check =
            |holds, key: &str, why: String| errors.require(holds, format!("{of}.{key}"), why);
        let stake = self.stake;
        let why = format!("{stake} is not within 1..={MAX_STAKE}");
        check((1..=MAX_STAKE).contains(&stake), "stake", why);
        let speed = self.tokens_per_s;
        check((1e-3..=1e15).contains(&speed), "tokens_per_s", format!("{speed} is not possible"));
        check(
            (0.0..=2.0).contains(&self.jitter),
            "jitter",
            format!("{} is not within 0..=2", self.jitter),
        );
        let left = self.leave_round.is_none_or(|leave| leave > self.join_round);
        check(left, "leave_round", format!("not after join_round = {}", self.join_round));
        let faults = &self.faults;
        let why = format!("{} is not within 0..=1", faults.slow_rate);
        check((0.0..=1.0).contains(&faults.slow_rate), "faults.slow_rate", why);
        let crashes = faults.crashes_per_hour;
        let why = format!("{crashes} is not within 0..=1e9");
        check((0.0..=1e9).contains(&crashes), "faults.crashes_per_hour", why);
        let recover = faults.recover_s;
        let why = format!("{recover} is not a number of seconds from 0 up");
        check((0.0..=1e6).contains(&recover), "faults.recover_s", why);
        let slow = faults.slowness();
        let why = format!("{slow} is not within 1..=1e6");
        check((1.0..=1e6).contains(&slow), "faults.slow_factor", why);
        if let Some(Err(error)) = self.attack.as_ref().map(attack::Config::check) {
            errors.merge::<()>(Err(error.in_group(index)));
        }
        errors.into_result()
    }
}

/// With the largest number of clusters, all stake stays far below the ledger's limit.
const MAX_STAKE: u64 = 1_000_000;
