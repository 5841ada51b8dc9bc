//! The sign codec: one bit per value, and a power-of-two scale per chunk.
//!
//! The mean magnitude minimizes the squared error (scaled signSGD, Karimireddy et al. 2019,
//! arXiv:1901.09847); we use the nearest power of two.

use super::codes::{flushed, is_negative, power_of_two};
use super::config::CodecKind;
use super::error::{expect_length, read_exponent};
use super::{CHUNK, Codec, Codes, Error, MAX_EXPONENT, MIN_EXPONENT, Packing};

#[derive(Clone, Copy, Debug)]
pub(super) struct Sign;

/// A chunk of a valid block, still packed.
#[derive(Clone, Copy, Debug)]
pub struct SignChunk<'a> {
    pub elements: usize,
    /// Every element has the magnitude `2^exponent`. `None` if all are zero.
    pub exponent: Option<i32>,
    /// Bit `i % 8` of byte `i / 8` is set if element `i` is negative. Spare bits are zero.
    pub bits: &'a [u8],
}

impl SignChunk<'_> {
    /// The value of element `i`.
    pub(super) fn element(&self, i: usize) -> f32 {
        let magnitude = self.exponent.map_or(0.0, power_of_two);
        if self.bits[i / 8] >> (i % 8) & 1 == 1 { -magnitude } else { magnitude }
    }
}

/// Appends the block of `values` to `out`, and subtracts its decoded values from `values`.
pub(super) fn encode_and_subtract(values: &mut [f32], out: &mut Vec<u8>) {
    for chunk in values.chunks_mut(CHUNK) {
        let Some(magnitude) = encode_chunk(chunk, out) else { continue };
        for x in chunk {
            *x -= if is_negative(*x) { -magnitude } else { magnitude };
        }
    }
}

/// Validates a block of `elements` elements.
pub(super) fn check(bytes: &[u8], elements: usize) -> Result<(), Error> {
    expect_length(bytes, Sign.max_bytes(elements))?;
    if !elements.is_multiple_of(8) && bytes[bytes.len() - 1] >> (elements % 8) > 0 {
        return Err(Error::Malformed { what: "a chunk has trailing bits" });
    }
    for chunk in bytes.chunks(CHUNK_BYTES) {
        if chunk[0] != ZEROS {
            read_exponent(chunk[0])?;
        } else if chunk[1..].iter().any(|&byte| byte > 0) {
            return Err(Error::Malformed { what: "negative zero" });
        }
    }
    Ok(())
}

/// Appends the bytes of a chunk, and returns its scale. `None` if it decodes to zeros.
fn encode_chunk(chunk: &[f32], out: &mut Vec<u8>) -> Option<f32> {
    let step = encode_step(sum_of_magnitudes(chunk), chunk.len(), out);
    if step == 0.0 {
        out.resize(out.len() + chunk.len().div_ceil(8), 0);
        return None;
    }
    let bit = |(i, x): (usize, &f32)| u8::from(is_negative(*x)) << i;
    let pack = |eight: &[f32]| eight.iter().enumerate().map(bit).fold(0, |a, b| a | b);
    let (whole, rest) = chunk.as_chunks::<8>();
    out.extend(whole.iter().map(|eight| pack(eight)));
    out.extend((!rest.is_empty()).then(|| pack(rest)));
    Some(step)
}

/// Chunk number `index` of a valid block of `elements` elements.
pub(super) fn chunk(block: &[u8], elements: usize, index: usize) -> SignChunk<'_> {
    let bytes = &block[index * CHUNK_BYTES..];
    let elements = CHUNK.min(elements - index * CHUNK);
    let exponent = (bytes[0] != ZEROS).then_some(i32::from(bytes[0] as i8));
    SignChunk { elements, exponent, bits: &bytes[1..][..elements.div_ceil(8)] }
}

fn unpack(block: &[u8], elements: usize, codes: &mut Codes) {
    codes.clear();
    for index in 0..elements.div_ceil(CHUNK) {
        let SignChunk { elements, exponent, bits } = chunk(block, elements, index);
        let code = |i: usize| 1 - 2 * i32::from(bits[i / 8] >> (i % 8) & 1);
        match exponent {
            Some(exponent) => codes.push(exponent, (0..elements).map(code)),
            None => codes.push(MIN_EXPONENT, std::iter::repeat_n(0, elements)),
        };
    }
}

/// An exponent and the signs.
const CHUNK_BYTES: usize = 1 + CHUNK / 8;
/// Replaces the exponent of a chunk that has only zeros.
const ZEROS: u8 = 0x80;

impl Codec for Sign {
    fn spec(&self) -> Vec<u8> {
        vec![CodecKind::Sign.number()]
    }

    fn encode(&self, values: &[f32], codes: &mut Codes, out: &mut Vec<u8>) {
        let first = out.len();
        for chunk in values.chunks(CHUNK) {
            encode_chunk(chunk, out);
        }
        unpack(&out[first..], values.len(), codes);
    }

    fn decode(&self, bytes: &[u8], elements: usize, codes: &mut Codes) -> Result<(), Error> {
        check(bytes, elements)?;
        unpack(bytes, elements, codes);
        Ok(())
    }

    fn packing(&self) -> Option<Packing> {
        Some(Packing::Sign)
    }

    fn max_bytes(&self, elements: usize) -> usize {
        elements / CHUNK * CHUNK_BYTES
            + if !elements.is_multiple_of(CHUNK) { 1 + (elements % CHUNK).div_ceil(8) } else { 0 }
    }
}

/// Appends the exponent of a chunk of `elements` with this `sum` of magnitudes, and returns its
/// scale: the power of two nearest to the mean, on a tie the lower one, or 0 below all exponents.
pub(super) fn encode_step(sum: f64, elements: usize, out: &mut Vec<u8>) -> f32 {
    let mean = sum / elements as f64;
    let binade = ((mean.to_bits() + ((1 << 51) - 1)) >> 52) as i32 - 1023;
    let exponent = (binade >= MIN_EXPONENT).then_some(binade.min(MAX_EXPONENT));
    out.push(exponent.map_or(ZEROS, |exponent| exponent as i8 as u8));
    exponent.map_or(0.0, power_of_two)
}

/// Eight interleaved f64 sums, added in order.
fn sum_of_magnitudes(chunk: &[f32]) -> f64 {
    let mut sums = [0.0f64; 8];
    let mut add = |lane: &[f32]| {
        sums.iter_mut().zip(lane).for_each(|(sum, x)| *sum += f64::from(flushed(*x).abs()));
    };
    let (lanes, rest) = chunk.as_chunks::<8>();
    lanes.iter().for_each(|lane| add(lane));
    add(rest);
    sums.iter().sum()
}
