//! The sign codec: one bit per value, and a power-of-two scale per chunk.
//!
//! The mean magnitude minimizes the squared error (scaled signSGD, Karimireddy et al. 2019,
//! arXiv:1901.09847); we use the nearest power of two.

use super::codes::flushed;
use super::config::CodecKind;
use super::error::{expect_length, read_exponent};
use super::{CHUNK, Codec, Codes, Error, MAX_EXPONENT, MIN_EXPONENT};

/// The 1-bit codec.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sign;

/// Replaces the exponent of a chunk that has only zeros.
const ZEROS: u8 = 0x80;

impl Codec for Sign {
    fn spec(&self) -> Vec<u8> {
        vec![CodecKind::Sign.number()]
    }

    fn encode(&self, values: &[f32], codes: &mut Codes, out: &mut Vec<u8>) {
        codes.clear();
        for chunk in values.chunks(CHUNK) {
            let first = out.len();
            out.resize(first + 1 + chunk.len().div_ceil(8), 0);
            let Some(exponent) = exponent(chunk) else {
                out[first] = ZEROS;
                codes.push_dense(MIN_EXPONENT, std::iter::repeat_n(0, chunk.len()));
                continue;
            };
            out[first] = exponent as i8 as u8;
            let is_negative = |x: &f32| flushed(*x) < 0.0;
            for (byte, eight) in out[first + 1..].iter_mut().zip(chunk.chunks(8)) {
                let bits = eight.iter().enumerate();
                *byte = bits.fold(0, |byte, (i, x)| byte | u8::from(is_negative(x)) << i);
            }
            codes.push_dense(exponent, chunk.iter().map(|x| if is_negative(x) { -1 } else { 1 }));
        }
    }

    fn decode(&self, bytes: &[u8], elements: usize, codes: &mut Codes) -> Result<(), Error> {
        codes.clear();
        expect_length(bytes, self.max_bytes(elements))?;
        for (i, chunk) in bytes.chunks(1 + CHUNK / 8).enumerate() {
            let elements = CHUNK.min(elements - i * CHUNK);
            let (first, signs) = (chunk[0], &chunk[1..]);
            let after = signs
                .last()
                .filter(|_| !elements.is_multiple_of(8))
                .map_or(0, |b| b >> (elements % 8));
            if after > 0 {
                return Err(Error::NotCanonical { what: "a chunk has trailing bits" });
            }
            if first == ZEROS {
                if signs.iter().any(|&byte| byte > 0) {
                    return Err(Error::NotCanonical { what: "negative zero" });
                }
                codes.push_dense(MIN_EXPONENT, std::iter::repeat_n(0, elements));
                continue;
            }
            let code = |i: usize| 1 - 2 * i32::from(signs[i / 8] >> (i % 8) & 1);
            codes.push_dense(read_exponent(first)?, (0..elements).map(code));
        }
        Ok(())
    }

    // Training is better without it, and a member then has no residual to keep in memory.
    fn uses_error_feedback(&self) -> bool {
        false
    }

    fn max_bytes(&self, elements: usize) -> usize {
        elements / CHUNK * (1 + CHUNK / 8)
            + if !elements.is_multiple_of(CHUNK) { 1 + (elements % CHUNK).div_ceil(8) } else { 0 }
    }
}

/// Exponent of the power of two nearest to the mean magnitude (8 interleaved f64 sums, added in
/// order). On a tie, the lower one. `None` if it is below all exponents.
fn exponent(chunk: &[f32]) -> Option<i32> {
    let mut sums = [0.0f64; 8];
    let mut add = |lane: &[f32]| {
        sums.iter_mut().zip(lane).for_each(|(sum, x)| *sum += f64::from(flushed(*x).abs()));
    };
    let (lanes, rest) = chunk.as_chunks::<8>();
    lanes.iter().for_each(|lane| add(lane));
    add(rest);
    let mean = sums.iter().sum::<f64>() / chunk.len() as f64;
    let binade = ((mean.to_bits() + ((1 << 51) - 1)) >> 52) as i32 - 1023;
    (binade >= MIN_EXPONENT).then_some(binade.min(MAX_EXPONENT))
}
