//! Byzantine attacks: what simulated attackers send instead of their honest updates.
//!
//! The attackers of a scenario form colluding groups, each with one [`Config`]. Once per round,
//! after seeing all honest updates, a group chooses what its members send. This models a rushing
//! adversary, the strongest form of each attack.
//!
//! Attacks are bitwise deterministic: sums use f64 in cluster order, the RNG is counter-based, and
//! transcendental functions come from `libm`. Updates are pseudo-gradients (old weights minus new),
//! so `-u` undoes `u`.

mod alie;
mod burst;
mod camouflage;
mod config;
mod direction;
mod error;
mod forger;
mod kind;
mod labels;
mod lazy;
mod line_attack;
mod mimic;
mod min_max;
mod moments;
mod noise;
mod replay;
mod search;
mod spike;
mod support;
#[cfg(test)]
mod testing;
mod wire;

pub use camouflage::AttackPayload;
pub use config::{AttackGoal, Config, Deviation, Knowledge, Strength, Training, Word};
pub use error::Error;
pub use forger::{UpdateForger, updates_in};
pub use kind::AttackKind;
pub use labels::flip_targets;
pub use wire::UpdateFault;

use crate::codec::Layout;

/// The behaviour of a group of attackers, including its state from earlier rounds.
pub trait Attack: Send {
    /// What the members send in a round, in the order of `view.colluders`.
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput>;
}

/// What a group of attackers knows in a round.
#[derive(Clone, Copy)]
pub struct AttackerView<'a> {
    /// The outer round, from 0.
    pub round: u64,
    /// The fragment of the model that this round exchanges, from 0.
    pub fragment: u32,
    /// The scenario's seed.
    pub seed: u64,
    /// The tensors of an update.
    pub layout: &'a Layout,
    /// The outer weights of the fragment, which are public.
    pub weights: &'a [f32],
    /// All honest updates of the round, decoded as the other clusters decode them, by cluster.
    pub honest: &'a [KnownUpdate<'a>],
    /// The members of the group, by cluster, each with its honest update before encoding: zeros if
    /// the member does not train (see [`Config::training`]).
    pub colluders: &'a [KnownUpdate<'a>],
    /// The previous aggregate of this fragment.
    pub previous: Option<&'a [f32]>,
    /// The result of the real rule for the honest updates plus the given ones, one for each
    /// attacker in order. The given ones are encoded and decoded as usual. `None` if the rule
    /// returns an error.
    pub aggregate: &'a AggregateFn<'a>,
    /// Encodes an update of the layout, for this job and fragment and the given round.
    pub encode: &'a dyn Fn(&[f32], u64) -> Vec<u8>,
}

/// The aggregate as a function of the attackers' updates.
pub type AggregateFn<'a> = dyn Fn(&[&[f32]]) -> Option<Vec<f32>> + 'a;

/// The update of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct KnownUpdate<'a> {
    /// Number of the cluster in the scenario.
    pub cluster: usize,
    /// All tensors of the layout in one slice.
    pub update: &'a [f32],
}

/// What an attacker sends.
#[derive(Clone, Debug, PartialEq)]
pub enum AttackerOutput {
    /// Its honest update, with its residual.
    Own,
    /// These values, all finite. They are encoded like an honest update, but without a residual.
    Dense(Vec<f32>),
    /// These bytes instead of an update.
    Bytes(Vec<u8>),
    /// Nothing at all.
    Nothing,
}
