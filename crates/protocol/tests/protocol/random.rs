//! Random numbers of a simulation.

use neuroshard_base::rng::{Address, Purpose};

/// A stream of random numbers that depends only on its seed.
#[derive(Clone, Debug)]
pub struct Random(Address);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(Address { seed, purpose: Purpose::Test, step: 0, index: 0 })
    }

    pub fn bits64(&mut self) -> u64 {
        self.0.index += 1;
        self.0.bits64()
    }

    /// A number below `limit`, which must not be zero.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.bits64() % limit
    }

    /// True with this probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        (self.bits64() >> 11) as f64 / ((1u64 << 53) as f64) < probability
    }
}
