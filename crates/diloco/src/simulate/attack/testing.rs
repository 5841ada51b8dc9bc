//! A round for tests of attacks, with generated updates.

use super::{CheaterOutput, CheaterView, Config, KnownUpdate};
use crate::codec::Layout;

/// The data that the cheaters of a round see.
#[derive(Clone, Debug)]
pub struct TestRound {
    pub round: u64,
    pub honest: Vec<Vec<f32>>,
    pub colluders: Vec<Vec<f32>>,
    pub tensors: Vec<(String, usize)>,
}

impl TestRound {
    /// Updates with one tensor of `elements` elements.
    pub fn new(honest: usize, colluders: usize, elements: usize) -> Self {
        Self::with_tensors(honest, colluders, &[("w", elements)])
    }

    /// Updates with a common direction plus an individual one each.
    pub fn with_tensors(honest: usize, colluders: usize, tensors: &[(&str, usize)]) -> Self {
        let tensors: Vec<_> = tensors.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        let elements: usize = tensors.iter().map(|t| t.1).sum();
        let paint = |peer: usize| -> Vec<f32> {
            let value = |i: usize| {
                let shared = (i * 7) % 31;
                let own = (i * (peer + 2) + 13 * peer) % 29;
                (shared as f32 - 15.0) * 0.02 + (own as f32 - 14.0) * 0.01
            };
            (0..elements).map(value).collect()
        };
        Self {
            round: 0,
            honest: (0..honest).map(paint).collect(),
            colluders: (honest..honest + colluders).map(paint).collect(),
            tensors,
        }
    }

    pub fn layout(&self) -> Layout {
        Layout::new(self.tensors.iter().map(|(name, n)| (name.as_str(), *n)))
    }

    pub fn weights(&self) -> Vec<f32> {
        (0..self.layout().elements()).map(|i| (i % 5) as f32 - 1.5).collect()
    }

    /// Calls `look` with the cheaters' view.
    pub fn view<T>(&self, look: impl FnOnce(CheaterView<'_>) -> T) -> T {
        let layout = self.layout();
        let known = |(cluster, update)| KnownUpdate { cluster, update };
        let honest = self.honest.iter().map(Vec::as_slice).enumerate().map(known);
        let honest: Vec<KnownUpdate<'_>> = honest.collect();
        let colluders = (self.honest.len()..).zip(self.colluders.iter().map(Vec::as_slice));
        let colluders: Vec<KnownUpdate<'_>> = colluders.map(known).collect();
        look(CheaterView {
            round: self.round,
            seed: 11,
            layout: &layout,
            weights: &self.weights(),
            honest: &honest,
            colluders: &colluders,
            encode: &|_| Vec::new(),
        })
    }

    /// What a new group of cheaters sends. All members must send values.
    pub fn dense(&self, config: &Config) -> Vec<Vec<f32>> {
        let mut attack = config.attack();
        let sent = self.view(|view| attack.round(&view));
        let values = |sent: CheaterOutput| match sent {
            CheaterOutput::Dense(values) => values,
            other => panic!("sent {other:?}"),
        };
        sent.into_iter().map(values).collect()
    }
}
