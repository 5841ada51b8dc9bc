//! Noise with the norm of an update.
//!
//! ```text
//! x[i] = strength * median_norm(known) / sqrt(d) * N(0, 1)
//! ```
//!
//! Strength 1 thus gives the norm of an honest update. Formula: 1. Fresh noise differs between
//! attackers and rounds, and averages out. The fixed direction (BTARD, Gorbunov et al. 2022,
//! arXiv:2106.11257, with strength 1000) is the same for all attackers and rounds, so it
//! accumulates.

use super::line_attack::{AttackLine, Line, Scope};
use super::{AttackerView, moments};
use crate::rng;
use crate::rng::{Address, Purpose};

/// How long the noise stays the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Noise {
    /// New values for every round and attacker.
    Fresh,
    /// The same values for all rounds and attackers.
    Fixed,
}

impl AttackLine for Noise {
    fn line(&self, view: &AttackerView<'_>, known: &[&[f32]], colluder: usize) -> Line {
        let (round, cluster) = match self {
            Self::Fresh => (view.round, view.colluders[colluder].cluster as u64),
            Self::Fixed => (0, 0),
        };
        let elements = view.layout.elements();
        let std = moments::median_norm(known) / (elements.max(1) as f64).sqrt();
        let mut noise = vec![0.0f32; elements];
        rng::fill_normal(stream(view, round, cluster), 1.0, &mut noise);
        let direction = noise.into_iter().map(|z| std * f64::from(z)).collect();
        Line { base: Vec::new(), direction, formula: 1.0 }
    }

    fn scope(&self) -> Scope {
        match self {
            Self::Fresh => Scope::PerAttacker,
            Self::Fixed => Scope::Shared,
        }
    }
}

/// Random numbers for an update of up to 2^36 elements. They differ between clusters below 2^20 and
/// fragments below 2^8.
pub(super) fn stream(view: &AttackerView<'_>, round: u64, cluster: u64) -> Address {
    let index = u64::from(view.fragment) << 56 | cluster << 36;
    Address { seed: view.seed, purpose: Purpose::Attack, step: round, index }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config, Knowledge};
    use super::*;

    #[test]
    fn noise_has_the_norm_of_an_honest_update() {
        let test_round = TestRound::new(5, 3, 20_000);
        let known: Vec<&[f32]> = test_round.honest.iter().map(Vec::as_slice).collect();
        let expected = moments::median_norm(&known);
        for kind in [AttackKind::Noise, AttackKind::FixedDirection] {
            let config = Config { knowledge: Some(Knowledge::All), ..Config::from_kind(kind) };
            let sent = test_round.dense(&config);
            for x in &sent {
                // The norm of d normal values is sqrt(d), with a deviation of about 1 / sqrt(2 d).
                assert!((moments::norm(x) / expected - 1.0).abs() < 0.02, "{kind:?}");
            }
            assert_eq!(sent[0] == sent[1], kind == AttackKind::FixedDirection);
            let later = TestRound { round: 9, ..test_round.clone() }.dense(&config);
            assert_eq!(sent[0] == later[0], kind == AttackKind::FixedDirection);
        }
    }

    #[test]
    fn streams_of_clusters_and_fragments_do_not_meet() {
        let test_round = TestRound::new(1, 1, 1);
        test_round.view(|view| {
            let ends = |cluster, fragment| {
                let view = AttackerView { fragment, ..view };
                let first = stream(&view, 3, cluster).index;
                (first, first + (1 << 36) - 1)
            };
            assert!(ends(0, 0).1 < ends(1, 0).0 && ends(0xf_ffff, 0).1 < ends(0, 1).0);
        });
    }
}
