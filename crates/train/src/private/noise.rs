//! Noise that is the same on all ranks, and unpredictable without the secret.

use std::ops::Range;

use rayon::prelude::*;

/// The secret of a private run. Anyone who knows it can subtract the noise.
///
/// Its `Debug` output does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PrivacySecret(pub [u8; 32]);

impl std::fmt::Debug for PrivacySecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PrivacySecret")
    }
}

/// Random numbers from a cipher (BLAKE3 with a key, as a stream).
pub(super) struct SecretNumbers {
    stream: blake3::OutputReader,
    /// Generating many blocks at once is much faster.
    buffer: [u8; BUFFER_BYTES],
    used: usize,
}

impl PrivacySecret {
    /// The numbers for a purpose in a step. `part` divides them into streams.
    pub(super) fn numbers(&self, step: u64, purpose: &str, part: u64) -> SecretNumbers {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(&step.to_le_bytes()).update(&part.to_le_bytes()).update(purpose.as_bytes());
        let stream = hasher.finalize_xof();
        let buffer = [0; BUFFER_BYTES];
        SecretNumbers { stream, buffer, used: BUFFER_BYTES }
    }

    /// Adds noise with standard deviation `std` to the elements `range` of the tensor `name`, which
    /// are `values`. The noise of an element depends on its position only.
    pub fn add_noise(
        &self,
        step: u64,
        name: &str,
        std: f64,
        range: Range<usize>,
        values: &mut [f32],
    ) {
        let first = range.start / CHUNK;
        let end = range.end.div_ceil(CHUNK);
        let mut parts = Vec::new();
        let mut rest = values;
        for chunk in first..end {
            let here = (chunk * CHUNK).max(range.start)..((chunk + 1) * CHUNK).min(range.end);
            let (own, others) = rest.split_at_mut(here.len());
            parts.push((chunk, here.start - chunk * CHUNK, own));
            rest = others;
        }
        parts.into_par_iter().for_each(|(chunk, skipped, own)| {
            let mut numbers = self.numbers(step, name, chunk as u64);
            let mut noise = [0.0; CHUNK];
            for pair in noise[..(skipped + own.len()).next_multiple_of(2)].as_chunks_mut::<2>().0 {
                pair.copy_from_slice(&numbers.normal_pair());
            }
            for (value, z) in own.iter_mut().zip(&noise[skipped..]) {
                *value += (std * z) as f32;
            }
        });
    }
}

impl SecretNumbers {
    /// Uniform in `(0, 1]`, with 53 bits.
    pub fn uniform(&mut self) -> f64 {
        if self.used == BUFFER_BYTES {
            self.stream.fill(&mut self.buffer);
            self.used = 0;
        }
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.buffer[self.used..][..8]);
        self.used += 8;
        1.0 - (u64::from_le_bytes(bytes) >> 11) as f64 * (-53f64).exp2()
    }

    /// Two independent standard normal numbers (Box and Muller 1958).
    fn normal_pair(&mut self) -> [f64; 2] {
        let radius = (-2.0 * libm::log(self.uniform())).sqrt();
        let (sin, cos) = libm::sincos(std::f64::consts::TAU * self.uniform());
        [radius * cos, radius * sin]
    }
}

const BUFFER_BYTES: usize = 1024;
/// Elements per RNG stream. Must be even.
const CHUNK: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_depends_only_on_element_position() {
        let secret = PrivacySecret([3; 32]);
        let len = 3 * CHUNK + 77;
        let mut whole = vec![0.0; len];
        secret.add_noise(5, "blocks.0.qkv", 2.0, 0..len, &mut whole);
        for range in [0..1, 1..2, 77..CHUNK + 3, CHUNK..2 * CHUNK, 9001..len] {
            let mut part = vec![1.0; range.len()];
            secret.add_noise(5, "blocks.0.qkv", 2.0, range.clone(), &mut part);
            let expected: Vec<f32> = whole[range].iter().map(|noise| 1.0 + noise).collect();
            assert_eq!(part, expected);
        }
        let n = len as f64;
        let mean = whole.iter().map(|&x| f64::from(x)).sum::<f64>() / n;
        let variance = whole.iter().map(|&x| f64::from(x).powi(2)).sum::<f64>() / n;
        assert!(mean.abs() < 0.1 && (variance - 4.0).abs() < 0.25, "{mean} {variance}");
        let mut other = vec![0.0; 4];
        for about in [(6, "blocks.0.qkv"), (5, "blocks.1.qkv")] {
            secret.add_noise(about.0, about.1, 2.0, 0..4, &mut other);
            assert_ne!(other, whole[..4]);
        }
    }
}
