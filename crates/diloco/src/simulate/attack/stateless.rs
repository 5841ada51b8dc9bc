//! Attacks in which each cheater needs only one update of the current round.

use neuroshard_base::rng;

use super::{Attack, CheaterOutput, CheaterView, KnownUpdate, moments};

#[derive(Clone, Copy, Debug)]
pub(super) enum Stateless {
    /// The cheater's update times this factor.
    Scaled(f64),
    /// Gaussian noise with `strength` times the norm of that update. Fresh noise averages out. A
    /// fixed direction (arXiv:2106.11257) is the same for all cheaters and rounds, and adds up.
    Noise { strength: f64, is_fixed: bool },
    /// Colluder `i` copies honest update `i mod n`.
    Copy,
    /// Random bytes, as many as in an honest update.
    Garbage,
}

impl Attack for Stateless {
    fn round(&mut self, view: &CheaterView<'_>) -> Vec<CheaterOutput> {
        (0..view.colluders.len()).map(|colluder| self.output(view, colluder)).collect()
    }
}

impl Stateless {
    fn output(self, view: &CheaterView<'_>, colluder: usize) -> CheaterOutput {
        let KnownUpdate { cluster, update } = view.colluders[colluder];
        let fresh = view.rng_stream(view.round, cluster as u64);
        match self {
            Self::Scaled(factor) => scaled(update, factor),
            Self::Noise { strength, is_fixed } => {
                let mut noise = vec![0.0; update.len()];
                let stream = if is_fixed { view.rng_stream(0, 0) } else { fresh };
                rng::fill_normal(stream, 1.0, &mut noise);
                scaled(&noise, strength * moments::rms(update))
            }
            Self::Copy => match view.honest.len() {
                0 => CheaterOutput::Nothing,
                n => CheaterOutput::Dense(view.honest[colluder % n].update.to_vec()),
            },
            Self::Garbage => {
                let words = (fresh.index..).map(|index| fresh.with_index(index).bits64());
                let length = (view.encode)(update).len();
                CheaterOutput::Bytes(words.flat_map(u64::to_le_bytes).take(length).collect())
            }
        }
    }
}

fn scaled(values: &[f32], factor: f64) -> CheaterOutput {
    // Adding zero turns a negative zero into a positive one.
    let scale = |x: &f32| moments::narrow(factor * f64::from(*x) + 0.0);
    CheaterOutput::Dense(values.iter().map(scale).collect())
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config, moments};

    #[test]
    fn noise_has_the_norm_of_the_cheaters_update() {
        let round = TestRound::new(1, 1, 20_000);
        for kind in [AttackKind::Noise, AttackKind::FixedDirection] {
            let config = Config::from_kind(kind);
            let sent = round.dense(&config);
            let ratio = moments::rms(&sent[0]) / moments::rms(&round.colluders[0]);
            assert!((ratio - 1.0).abs() < 0.03, "{kind:?}: {ratio}");
            let later = TestRound { round: 9, ..round.clone() }.dense(&config);
            assert_eq!(sent == later, kind == AttackKind::FixedDirection);
        }
    }
}
