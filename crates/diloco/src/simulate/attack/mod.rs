//! Byzantine attacks: what simulated cheaters send instead of their honest updates.
//!
//! The cheaters of a scenario collude. Once per round, after seeing all honest updates, they
//! choose what to send. This models a rushing adversary, the strongest form of each attack.
//!
//! Attacks are bitwise deterministic: sums use f64 in cluster order, the RNG is counter-based, and
//! transcendental functions come from `libm`. Updates are pseudo-gradients (old weights minus new),
//! so `-u` undoes `u`.

mod camouflage;
mod config;
mod forger;
mod kind;
mod moments;
mod stateless;
#[cfg(test)]
mod testing;

pub use camouflage::AttackPayload;
pub use config::Config;
pub(crate) use forger::{forge_update, updates_in};
pub use kind::AttackKind;
use neuroshard_base::rng::{Address, Purpose};

use crate::codec::Layout;

/// The behaviour of a group of cheaters, including its state from earlier rounds.
pub trait Attack: Send {
    /// What the members send in a round, in the order of `view.colluders`.
    fn round(&mut self, view: &CheaterView<'_>) -> Vec<CheaterOutput>;
}

/// What a group of cheaters knows in a round.
#[derive(Clone, Copy)]
pub struct CheaterView<'a> {
    /// The outer round, from 0.
    pub round: u64,
    /// The scenario's seed.
    pub seed: u64,
    /// The tensors of an update.
    pub layout: &'a Layout,
    /// The outer weights, which are public.
    pub weights: &'a [f32],
    /// All honest updates of the round, decoded as the other clusters decode them, by cluster.
    pub honest: &'a [KnownUpdate<'a>],
    /// The members of the group, by cluster, each with its honest update before encoding: zeros if
    /// a simulated attack [builds on the others' updates](AttackKind::needs_others).
    pub colluders: &'a [KnownUpdate<'a>],
    /// Encodes an update of the layout.
    pub encode: &'a dyn Fn(&[f32]) -> Vec<u8>,
}

impl CheaterView<'_> {
    /// Random numbers for an update of up to 2^36 elements, distinct for clusters below 2^28.
    fn rng_stream(&self, round: u64, cluster: u64) -> Address {
        let index = cluster << 36;
        Address { seed: self.seed, purpose: Purpose::Attack, step: round, index }
    }
}

/// The update of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct KnownUpdate<'a> {
    /// Number of the cluster in the scenario.
    pub cluster: usize,
    /// All tensors of the layout in one slice.
    pub update: &'a [f32],
}

/// What a cheater sends.
#[derive(Clone, Debug, PartialEq)]
pub enum CheaterOutput {
    /// Its honest update.
    Own,
    /// These values, all finite. They are encoded like an honest update, but without a residual.
    Dense(Vec<f32>),
    /// These bytes instead of an update.
    Bytes(Vec<u8>),
    Nothing,
}
