//! Spikes: an update that looks honest as a whole, with much of its norm in one chunk. They defeat
//! any rule that bounds only the norm of the whole update.

use super::{Attack, AttackerOutput, AttackerView, KnownUpdate, moments};
use crate::codec::CHUNK;

/// Puts a step towards zero into the last of the smallest tensors: in a Llama, the final norm.
#[derive(Debug)]
pub(super) struct Spike {
    /// Whether the rest is the attacker's own update, instead of the signs of the honest mean.
    pub is_blind: bool,
    /// The norm of the spike, as a multiple of that of the rest.
    pub strength: f64,
}

impl Attack for Spike {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        if self.is_blind || view.honest.is_empty() {
            let spiked = |own: &KnownUpdate<'_>| self.spiked(view, own.update.to_vec());
            return view.colluders.iter().map(spiked).collect();
        }
        let honest: Vec<&[f32]> = view.honest.iter().map(|known| known.update).collect();
        let mut signs: Vec<f32> = moments::mean(&honest).into_iter().map(moments::narrow).collect();
        for tensor in view.layout.tensors() {
            let usual = honest[0][tensor.range.clone()].chunks(CHUNK);
            for (chunk, usual) in signs[tensor.range.clone()].chunks_mut(CHUNK).zip(usual) {
                let size = moments::narrow(moments::rms(usual));
                chunk.iter_mut().for_each(|x| *x = size.copysign(*x));
            }
        }
        vec![self.spiked(view, signs); view.colluders.len()]
    }
}

impl Spike {
    fn spiked(&self, view: &AttackerView<'_>, mut update: Vec<f32>) -> AttackerOutput {
        let tensors = view.layout.tensors().iter().rev().filter(|t| !t.range.is_empty());
        if let Some(tensor) = tensors.min_by_key(|tensor| tensor.range.len()) {
            let chunk = tensor.range.start..tensor.range.end.min(tensor.range.start + CHUNK);
            let lever = (update.len() as f64 / chunk.len() as f64).sqrt();
            let size = self.strength * lever * moments::rms(&update);
            for (x, weight) in update[chunk.clone()].iter_mut().zip(&view.weights[chunk]) {
                *x = moments::narrow(size * f64::from(weight.signum()));
            }
        }
        AttackerOutput::Dense(update)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config, moments};

    #[test]
    fn a_spike_has_its_share_of_the_norm_and_points_to_zero() {
        let round = TestRound::with_tensors(3, 2, &[("a", 9000), ("norm", 10), ("b", 5000)]);
        let norm = |values: &[f32]| moments::rms(values) * (values.len() as f64).sqrt();
        for (kind, share) in [(AttackKind::HiddenSpike, 0.5), (AttackKind::BlindSpike, 0.25)] {
            let sent = &round.dense(&Config::from_kind(kind))[1];
            let (spike, weights) = (&sent[9000..9010], &round.weights()[9000..9010]);
            let rest = norm(&sent[..9000]).hypot(norm(&sent[9010..]));
            assert!((norm(spike) / rest - share).abs() < 0.01, "{kind:?}");
            assert!(spike.iter().zip(weights).all(|(x, weight)| x * weight > 0.0));
            assert_eq!(sent[..9000] == round.colluders[1][..9000], kind == AttackKind::BlindSpike);
        }
    }
}
