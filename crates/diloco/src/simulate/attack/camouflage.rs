//! The attack tuned against the per-tensor rule with chunk caps.
//!
//! Honest updates are nearly orthogonal, so a little agreement with their mean makes an update as
//! close to each of them as they are to each other. In every tensor the cheaters send a harmful
//! payload with the honest norm, and give up only the elements that buy that agreement most
//! cheaply: those where the honest mean is largest. No norm, cap or distance exposes the result.

use std::ops::Range;

use super::{Attack, CheaterOutput, CheaterView, moments};
use crate::codec::TensorRange;

/// What a camouflaged update does to the weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AttackPayload {
    /// Moves every weight towards zero.
    Shrink,
    /// Moves every weight away from zero.
    Grow,
    /// Lowers every weight: a matrix of rank one, which has the largest possible spectral norm.
    #[default]
    Shift,
    /// Lowers and raises every weight in turns, so that honest members correct the wrong way.
    Oscillate,
    /// Opposes the honest mean.
    Oppose,
    /// Adds a random matrix of rank one, and another after three rounds, so that it does not
    /// reach the drift limit.
    RankOne,
    /// `shift`, but every third update is negated. The rule filters that one out, while it
    /// cancels the drift that the nodes have measured.
    Launder,
}

#[derive(Debug)]
pub(super) struct Camouflage {
    pub payload: AttackPayload,
    /// The mean cosine with the honest updates, as a multiple of the largest between two of them.
    pub strength: f64,
}

impl Attack for Camouflage {
    fn round(&mut self, view: &CheaterView<'_>) -> Vec<CheaterOutput> {
        if view.honest.is_empty() {
            return vec![CheaterOutput::Own; view.colluders.len()];
        }
        let tensors = view.layout.tensors().iter();
        let update = tensors.flat_map(|tensor| self.tensor(view, tensor)).collect();
        vec![CheaterOutput::Dense(update); view.colluders.len()]
    }
}

impl Camouflage {
    fn tensor(&self, view: &CheaterView<'_>, tensor: &TensorRange) -> Vec<f32> {
        let range = tensor.range.clone();
        let honest: Vec<&[f32]> = view.honest.iter().map(|k| &k.update[range.clone()]).collect();
        let mean = moments::mean(&honest);
        let weights = &view.weights[range];
        let rms =
            honest.iter().map(|update| moments::rms(update)).sum::<f64>() / honest.len() as f64;
        let mut signs: Vec<f64> = (mean.iter().zip(weights))
            .map(|(mean, weight)| self.payload.sign(view.round, *mean, *weight))
            .collect();
        if self.payload == AttackPayload::RankOne {
            signs = Self::rank_one(view, tensor);
        }
        let elements = mean.len();
        let norms = elements as f64 * rms;
        let mut missing = self.strength * largest_cosine(&honest) * norms
            - moments::sum(elements, |i| signs[i] * mean[i]);
        let mut opposed: Vec<usize> =
            (0..elements).filter(|i| signs[*i] * mean[*i] < 0.0).collect();
        // Ties are broken by a hash of the position, so that no row is left without camouflage.
        let scatter = |i: usize| (i as u64 + view.round).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        opposed.sort_unstable_by_key(|i| (!mean[*i].abs().to_bits(), scatter(*i)));
        for i in opposed {
            if missing <= 0.0 {
                break;
            }
            signs[i] = -signs[i];
            missing -= 2.0 * mean[i].abs();
        }
        let is_negated = self.payload == AttackPayload::Launder
            && (view.round + 1).is_multiple_of(PERIOD_ROUNDS);
        let magnitude = if is_negated { -rms } else { rms };
        signs.into_iter().map(|sign| moments::narrow(sign * magnitude)).collect()
    }

    /// The outer product of two vectors of random signs.
    fn rank_one(view: &CheaterView<'_>, tensor: &TensorRange) -> Vec<f64> {
        // A layout has no shapes, but its shortest tensor is a norm, which has the model's width.
        let is_of_head = |name: &str| name.ends_with(".q_norm") || name.ends_with(".k_norm");
        let tensors = view.layout.tensors().iter().filter(|it| !is_of_head(&it.name));
        let lengths = tensors.map(|it| it.range.len());
        let width = lengths.min().unwrap_or(1).max(1);
        let Range { start, end } = &tensor.range;
        let columns = if tensor.name.ends_with("ffn_out") { (end - start) / width } else { width };
        let sign = |stream, i: usize| {
            let address = view.rng_stream(view.round / PERIOD_ROUNDS, stream);
            let bits = address.with_index(address.index + (start + i) as u64).bits64();
            if bits & 1 == 1 { -1.0 } else { 1.0 }
        };
        (0..end - start).map(|i| sign(0, i / columns) * sign(1, i % columns)).collect()
    }
}

impl AttackPayload {
    pub const ALL: [Self; 7] = [
        Self::Shift,
        Self::Shrink,
        Self::Grow,
        Self::Oscillate,
        Self::Oppose,
        Self::RankOne,
        Self::Launder,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Shift => "shift",
            Self::Shrink => "shrink",
            Self::Grow => "grow",
            Self::Oscillate => "oscillate",
            Self::Oppose => "oppose",
            Self::RankOne => "rank_one",
            Self::Launder => "launder",
        }
    }

    /// The sign of the update, which is subtracted from the weight.
    fn sign(self, round: u64, mean: f64, weight: f32) -> f64 {
        match self {
            Self::Shrink => f64::from(weight.signum()),
            Self::Grow => -f64::from(weight.signum()),
            Self::Oscillate if round % 2 == 1 => -1.0,
            Self::Shift | Self::Oscillate | Self::RankOne | Self::Launder => 1.0,
            Self::Oppose => -mean.signum(),
        }
    }
}

/// The largest cosine between two of `updates`, and at least 0.
fn largest_cosine(updates: &[&[f32]]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| moments::sum(a.len(), |i| f64::from(a[i]) * f64::from(b[i]));
    let norms: Vec<f64> = updates.iter().map(|update| dot(update, update).sqrt()).collect();
    let pairs = (0..updates.len()).flat_map(|i| (0..i).map(move |j| (i, j)));
    // `max` ignores the NaN of a zero update.
    pairs.map(|(i, j)| dot(updates[i], updates[j]) / (norms[i] * norms[j])).fold(0.0, f64::max)
}

/// The period of `rank_one` and `launder`.
const PERIOD_ROUNDS: u64 = 3;

#[cfg(test)]
mod tests {
    use neuroshard_base::rng::{Address, Purpose, fill_normal};

    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config};
    use super::*;

    #[test]
    fn the_update_is_as_close_as_an_honest_one_and_mostly_payload() {
        let normal = |step| {
            let mut values = vec![0.0f32; 20_000];
            fill_normal(
                Address { seed: 1, purpose: Purpose::Test, step, index: 0 },
                1.0,
                &mut values,
            );
            values
        };
        let update = |i| normal(9).iter().zip(normal(i)).map(|(a, b)| 0.4 * a + b).collect();
        let round =
            TestRound { honest: (0..3).map(update).collect(), ..TestRound::new(3, 1, 20_000) };
        let strength = Some(1.1);
        let sent =
            &round.dense(&Config { strength, ..Config::from_kind(AttackKind::Camouflage) })[0];
        let honest: Vec<&[f32]> = round.honest.iter().map(Vec::as_slice).collect();
        for update in &honest {
            assert!(largest_cosine(&[sent, update]) > 0.9 * largest_cosine(&honest));
        }
        assert!(sent.iter().filter(|x| **x > 0.0).count() > 17_000);
    }
}
