//! The burst attack: the attacker sends zeros for `rounds - 1` rounds while accumulating its honest
//! updates, as error feedback would, and then sends the negated sum.
//!
//! ```text
//! x = -strength * sum over the last rounds of own
//! ```
//!
//! This tests rules that trust a peer based on its history, and bounds on a residual.

use std::collections::BTreeMap;

use super::{Attack, AttackerOutput, AttackerView, moments};

#[derive(Debug)]
pub(super) struct Burst {
    rounds: u64,
    strength: f64,
    /// By cluster: number of rounds added up, and their sum.
    withheld: BTreeMap<usize, (u64, Vec<f64>)>,
}

impl Burst {
    /// Every `rounds` rounds, a burst of `strength` times the sum.
    pub fn new(rounds: u64, strength: f64) -> Self {
        Self { rounds, strength, withheld: BTreeMap::new() }
    }
}

impl Attack for Burst {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let mut of = |cluster: usize, own: &[f32]| {
            let empty = || (0, vec![0.0; own.len()]);
            let hoard = self.withheld.entry(cluster).or_insert_with(empty);
            hoard.0 += 1;
            hoard.1.iter_mut().zip(own).for_each(|(sum, &u)| *sum += f64::from(u));
            if hoard.0 < self.rounds {
                return AttackerOutput::Dense(vec![0.0; own.len()]);
            }
            let sent = hoard.1.iter().map(|sum| moments::narrow(-self.strength * sum)).collect();
            *hoard = empty();
            AttackerOutput::Dense(sent)
        };
        view.colluders.iter().map(|k| of(k.cluster, k.update)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config};
    use super::*;

    #[test]
    fn what_was_withheld_comes_at_once() {
        let strength = Some(2.0);
        let config = Config { rounds: Some(3), strength, ..Config::from_kind(AttackKind::Burst) };
        let mut attack = config.attack();
        for round in 0..7u64 {
            let mut test_round = TestRound { round, ..TestRound::new(2, 1, 4) };
            test_round.colluders = vec![vec![(round + 1) as f32; 4]];
            let sent = test_round.view(|view| attack.round(&view));
            let expected = match round {
                2 => -2.0 * (1.0 + 2.0 + 3.0),
                5 => -2.0 * (4.0 + 5.0 + 6.0),
                _ => 0.0,
            };
            assert_eq!(sent, [AttackerOutput::Dense(vec![expected; 4])], "{round}");
        }
    }
}
