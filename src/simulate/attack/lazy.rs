//! Free riders, which send zeros, the previous aggregate, a copy of another update, or nothing.

use super::{Attack, AttackerOutput, AttackerView};
use crate::rng::{Address, Purpose};

/// Zeros in a valid update.
#[derive(Debug)]
pub(super) struct Zero;

impl Attack for Zero {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        vec![AttackerOutput::Dense(vec![0.0; view.layout.elements()]); view.colluders.len()]
    }
}

/// The previous aggregate (Lin et al. 2019, arXiv:1911.12560, the delta weights attack); zeros in
/// the first round.
#[derive(Debug)]
pub(super) struct FreeRider;

impl Attack for FreeRider {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let zeros = || vec![0.0; view.layout.elements()];
        let update = view.previous.map_or_else(zeros, <[f32]>::to_vec);
        vec![AttackerOutput::Dense(update); view.colluders.len()]
    }
}

/// A copy of an honest update: colluder `i` copies honest update `i mod n`.
#[derive(Debug)]
pub(super) struct Copy;

impl Attack for Copy {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let copied = |i: usize| match view.honest.len() {
            0 => AttackerOutput::Nothing,
            n => AttackerOutput::Dense(view.honest[i % n].update.to_vec()),
        };
        (0..view.colluders.len()).map(copied).collect()
    }
}

/// No update, with a given probability; else the honest update.
#[derive(Debug)]
pub(super) struct Omission {
    /// Probability of sending nothing, independent for each attacker and round.
    pub probability: f64,
}

impl Attack for Omission {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let of = |cluster: usize| {
            let purpose = Purpose::Attack;
            let index = cluster as u64;
            let draw = Address { seed: view.seed, purpose, step: view.round, index }.uniform_f64();
            if draw < self.probability { AttackerOutput::Nothing } else { AttackerOutput::Own }
        };
        view.colluders.iter().map(|k| of(k.cluster)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config};
    use super::*;

    #[test]
    fn the_lazy_send_what_others_made_or_nothing() {
        let test_round = TestRound::new(3, 5, 10);
        assert_eq!(test_round.dense(&Config::from_kind(AttackKind::Zero)), vec![vec![0.0; 10]; 5]);
        assert_eq!(
            test_round.dense(&Config::from_kind(AttackKind::FreeRider)),
            vec![vec![0.0; 10]; 5]
        );
        let copies = test_round.dense(&Config::from_kind(AttackKind::Copy));
        assert_eq!(copies, [0, 1, 2, 0, 1].map(|i| test_round.honest[i].clone()));
        let last = [0.5f32; 10];
        let sent = test_round
            .view(|view| FreeRider.round(&AttackerView { previous: Some(&last), ..view }));
        assert_eq!(sent, vec![AttackerOutput::Dense(last.to_vec()); 5]);
    }

    #[test]
    fn omissions_are_as_frequent_as_they_are_likely() {
        for (probability, expected) in [(0.0, 0.0), (0.3, 0.3), (1.0, 1.0)] {
            let (mut missing, rounds) = (0, 400);
            for round in 0..rounds {
                let test_round = TestRound { round, ..TestRound::new(1, 5, 1) };
                let sent = test_round.view(|view| Omission { probability }.round(&view));
                missing += sent.iter().filter(|s| **s == AttackerOutput::Nothing).count();
            }
            let share = missing as f64 / (5 * rounds) as f64;
            // Five standard deviations for 2,000 draws.
            assert!((share - expected).abs() <= 0.052, "{probability}: {share}");
        }
    }
}
