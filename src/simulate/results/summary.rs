//! `summary.json`: the key results of a simulation.

use serde::{Deserialize, Serialize};

use super::record::{PeerStatus, Record};
use crate::crypto::Hash;
use crate::simulate::scenario::Scenario;
use crate::simulate::simulation::{Ending, SimulationOutcome};

/// The results of a run. Everything except `machine` is the same on every machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The scenario's name.
    pub name: String,
    /// The scenario's seed.
    pub seed: u64,
    /// Identity of the scenario.
    pub scenario: Hash,
    /// Identity of the data, if the run used any.
    pub data: Option<Hash>,
    /// `finished`, `diverged` or `stalled`.
    pub ending: String,
    /// The reason if training could not continue.
    pub why: Option<String>,
    /// Number of weights in the model.
    pub weights: u64,
    /// Loss that no model can get below on average, if it is known.
    pub entropy_floor: Option<f64>,
    /// Loss of the initial weights on held-out data.
    pub first_loss: Option<f64>,
    /// Training loss of the clusters in the last exchange.
    pub train_loss: Option<f64>,
    /// Loss of the final weights on held-out data.
    pub eval_loss: Option<f64>,
    /// Sums over the exchanges.
    #[serde(flatten)]
    pub totals: RunTotals,
    /// Fraction of their time that the clusters spent computing updates that counted.
    pub utilization: f64,
    /// Identity of the outer weights and momentum. For a control, of the whole training state.
    pub outer_hash: Hash,
    /// Values that depend on this machine.
    pub machine: MachineStats,
}

/// Sums over the exchanges.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunTotals {
    /// Number of exchanges.
    pub exchanges: u64,
    /// Number of exchanges without an outer step.
    pub skipped: u64,
    /// Tokens that counted.
    pub tokens: u64,
    /// Virtual seconds.
    pub time_s: f64,
    /// Bytes sent, including repeated packets.
    pub bytes_up: u64,
    /// Bytes received.
    pub bytes_down: u64,
    /// Number of updates in aggregates.
    pub counted: u64,
    /// Number of rejected updates.
    pub rejected: u64,
    /// Number of updates that an exchange did not wait for.
    #[serde(rename = "late")]
    pub stragglers: u64,
    /// Number of crashes.
    pub crashes: u64,
    /// Number of clusters that took part, summed over the exchanges.
    pub members: u64,
    /// Mean length of an update, in bits per weight of its fragment.
    pub bits_per_weight: Option<f64>,
    #[serde(skip)]
    update_bytes: u64,
    #[serde(skip)]
    updates: u64,
    /// Weights in the fragments of these updates.
    #[serde(skip)]
    update_weights: u64,
}

/// What a run cost on this machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineStats {
    /// The device.
    pub device: String,
    /// Seconds for the run.
    pub wall_s: f64,
    /// Seconds of these in inner steps.
    pub inner_s: f64,
    /// Seconds of these in evaluations.
    pub evaluations_s: f64,
    /// Fraction of the time outside of evaluations that inner steps took: the speed of the
    /// simulation relative to that of the training alone.
    pub inner_share: f64,
    /// Tokens per second of the inner training alone.
    pub inner_tokens_per_s: f64,
    /// Tokens per second of the whole run, without evaluations.
    pub tokens_per_s: f64,
}

impl RunTotals {
    /// Adds the exchange of a fragment with `weights` weights.
    pub fn add(&mut self, record: &Record, weights: u64) {
        let count = |fate| record.peers.iter().filter(|peer| peer.fate == fate).count() as u64;
        self.exchanges += 1;
        self.skipped += u64::from(record.skipped.is_some());
        self.tokens = record.tokens;
        self.time_s = record.time_s;
        self.bytes_up += record.bytes_up;
        self.bytes_down += record.bytes_down;
        self.counted += record.counted as u64;
        self.rejected += record.rejected as u64;
        self.stragglers += count(PeerStatus::Straggler);
        self.crashes += record.peers.iter().map(|peer| peer.crashes).sum::<u64>();
        self.members += record.members as u64;
        let counted = record.peers.iter().filter(|peer| peer.fate == PeerStatus::Counted);
        for bytes in counted.filter_map(|peer| peer.bytes) {
            (self.update_bytes, self.updates) = (self.update_bytes + bytes, self.updates + 1);
            self.update_weights += weights;
        }
        if self.update_weights > 0 {
            let mean = |sum: u64| sum as f64 / self.updates as f64;
            self.bits_per_weight = Some(mean(self.update_bytes) * 8.0 / mean(self.update_weights));
        }
    }
}

impl Summary {
    /// The summary of a run of `scenario` that has ended.
    pub fn new(
        scenario: &Scenario,
        outcome: &SimulationOutcome,
        totals: RunTotals,
        last: &Record,
    ) -> Self {
        let (ending, why) = match &outcome.ending {
            Ending::Finished => ("finished", None),
            Ending::Diverged { exchange, why } => {
                ("diverged", Some(format!("exchange {exchange}: {why}")))
            }
            Ending::Stalled { exchange } => {
                let why = format!(
                    "exchange {exchange} never gets valid updates from enough stake; add clusters \
                     or lower protocol.byzantine_fraction"
                );
                ("stalled", Some(why))
            }
        };
        let spent = &outcome.spent;
        let (wall_s, inner_s) = (spent.all.as_secs_f64(), spent.inner.as_secs_f64());
        let evaluations_s = spent.evaluations.as_secs_f64();
        let over = |a: f64, b: f64| if b > 0.0 { a / b } else { 0.0 };
        let tokens = totals.tokens as f64;
        Self {
            name: scenario.scenario.name.clone(),
            seed: scenario.scenario.seed,
            scenario: scenario.hash(),
            data: None,
            ending: ending.to_owned(),
            why,
            weights: 0,
            entropy_floor: None,
            first_loss: outcome.first_loss,
            train_loss: last.train_loss,
            eval_loss: last.eval_loss,
            totals,
            utilization: outcome.utilization,
            outer_hash: outcome.outer_hash,
            machine: MachineStats {
                device: String::new(),
                wall_s,
                inner_s,
                evaluations_s,
                inner_share: over(inner_s, wall_s - evaluations_s),
                inner_tokens_per_s: over(tokens, inner_s),
                tokens_per_s: over(tokens, wall_s - evaluations_s),
            },
        }
    }

    /// Whether training ended with a loss that is not worse than the first one.
    pub fn is_sound(&self) -> bool {
        let is_worse = match (self.first_loss, self.eval_loss) {
            (Some(first), Some(last)) => last.is_nan() || last > first,
            _ => false,
        };
        self.ending == "finished" && !is_worse
    }
}
