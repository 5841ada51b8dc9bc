//! The int2 codec: two bits per element, and one step size per run of 64 elements.
//!
//! An element becomes the nearest of -3, -1, 1 and 3 times the step size of its run. A step size is
//! a one-byte multiplier times the chunk's power of two, so codes have magnitudes up to 765.

use super::codes::{flushed, is_negative, power_of_two};
use super::config::CodecKind;
use super::error::{expect_length, read_exponent};
use super::{CHUNK, Codec, Codes, Error, MAX_EXPONENT, MIN_EXPONENT, Packing};

#[derive(Clone, Copy, Debug)]
pub(super) struct Int2;

/// Elements that share a step size. Only the last run of a chunk may be shorter.
pub const RUN: usize = 64;

/// The step size relative to the root mean square of its run. It minimizes the squared error of a
/// uniform 4-level quantizer for normal values (Max 1960, "Quantizing for minimum distortion").
pub(super) const STEP_PER_RMS: f64 = 0.498;

/// The four levels in each byte. Of an element's two bits, the lower selects 3, the upper the sign.
pub static LEVELS: [[i16; 4]; 256] = {
    let mut table = [[0; 4]; 256];
    let mut i = 0;
    while i < 256 * 4 {
        table[i / 4][i % 4] = [1, 3, -1, -3][(i / 4) >> (2 * (i % 4)) & 3];
        i += 1;
    }
    table
};

/// A chunk of a valid block, still packed.
#[derive(Clone, Copy, Debug)]
pub struct Int2Chunk<'a> {
    pub elements: usize,
    pub exponent: i32,
    /// One per run. A code is its level times this.
    pub multipliers: &'a [u8],
    /// Four levels per byte; see [`LEVELS`]. Spare bits are zero.
    pub bits: &'a [u8],
}

impl Int2Chunk<'_> {
    /// Writes the codes to the first `elements` places of `codes`. The others are unspecified.
    pub fn unpack(&self, codes: &mut [i16; CHUNK]) {
        for (four, byte) in codes.as_chunks_mut::<4>().0.iter_mut().zip(self.bits) {
            *four = LEVELS[usize::from(*byte)];
        }
        for (run, multiplier) in codes.as_chunks_mut::<RUN>().0.iter_mut().zip(self.multipliers) {
            // An overflow check would prevent vectorization, and fail on the unspecified places.
            run.iter_mut().for_each(|code| *code = code.wrapping_mul(i16::from(*multiplier)));
        }
    }

    /// The exact sum of the squared codes.
    pub fn sum_of_squares(&self) -> i64 {
        const LOWER_BITS: u128 = u128::MAX / 3;
        let (whole, rest) = self.bits.as_chunks::<{ RUN / 4 }>();
        let mut last = [0; RUN / 4];
        last[..rest.len()].copy_from_slice(rest);
        let mut sum = 0;
        for (run, multiplier) in self.multipliers.iter().enumerate() {
            let bits = u128::from_le_bytes(*whole.get(run).unwrap_or(&last));
            let threes = i64::from((bits & LOWER_BITS).count_ones());
            let ones = RUN.min(self.elements - run * RUN) as i64 - threes;
            sum += i64::from(*multiplier).pow(2) * (ones + 9 * threes);
        }
        sum
    }

    /// The value of element `i`.
    pub(super) fn element(&self, i: usize) -> f32 {
        let level = LEVELS[usize::from(self.bits[i / 4])][i % 4];
        f32::from(level * i16::from(self.multipliers[i / RUN])) * power_of_two(self.exponent)
    }
}

impl Codec for Int2 {
    fn spec(&self) -> Vec<u8> {
        vec![CodecKind::Int2.number()]
    }

    fn encode(&self, values: &[f32], codes: &mut Codes, out: &mut Vec<u8>) {
        let first = out.len();
        out.reserve(self.max_bytes(values.len()));
        values.chunks(CHUNK).for_each(|chunk| encode_chunk(chunk, out));
        unpack(&out[first..], values.len(), codes);
    }

    fn decode(&self, bytes: &[u8], elements: usize, codes: &mut Codes) -> Result<(), Error> {
        check(bytes, elements)?;
        unpack(bytes, elements, codes);
        Ok(())
    }

    fn packing(&self) -> Option<Packing> {
        Some(Packing::Int2)
    }

    fn max_bytes(&self, elements: usize) -> usize {
        // Exponents, multipliers and levels.
        elements.div_ceil(CHUNK) + elements.div_ceil(RUN) + elements.div_ceil(4)
    }
}

/// Appends the bytes of a chunk.
fn encode_chunk(chunk: &[f32], out: &mut Vec<u8>) {
    let runs = chunk.len().div_ceil(RUN);
    let mut sums = [0.0; CHUNK / RUN];
    for (sum, run) in sums.iter_mut().zip(chunk.chunks(RUN)) {
        *sum = sum_of_squares(run);
    }
    let mut steps = [0.0; CHUNK / RUN];
    encode_steps(STEP_PER_RMS, &sums[..runs], chunk.len(), &mut steps[..runs], out);
    for (run, step) in chunk.chunks(RUN).zip(steps) {
        let packed = if step == 0.0 { [0; RUN / 4] } else { pack_run(run, 2.0 * step) };
        out.extend_from_slice(&packed[..run.len().div_ceil(4)]);
    }
}

/// Appends the exponent and the multipliers of a chunk of `elements`, whose runs have these `sums`
/// of squares. Writes the step size of each run to `steps`: about `per_rms` times its root mean
/// square.
pub(super) fn encode_steps(
    per_rms: f64,
    sums: &[f64],
    elements: usize,
    steps: &mut [f32],
    out: &mut Vec<u8>,
) {
    let mut ideal = [0.0; CHUNK / RUN];
    for (run, (step, sum)) in ideal.iter_mut().zip(sums).enumerate() {
        *step = per_rms * (sum / RUN.min(elements - run * RUN) as f64).sqrt();
    }
    // The largest multiplier is 128 to 255, unless the exponent is clamped.
    let largest = ideal.iter().copied().fold(0.0, f64::max);
    let binade = (largest.to_bits() >> 52) as i32 - 1023;
    let exponent = (binade - 7).clamp(MIN_EXPONENT, MAX_EXPONENT);
    out.push(exponent as i8 as u8);

    let inverse = f64::from(power_of_two(-exponent));
    for (step, ideal) in steps.iter_mut().zip(ideal) {
        // The conversion rounds down and saturates at 255.
        let multiplier = (ideal * inverse + 0.5) as u8;
        out.push(multiplier);
        *step = f32::from(multiplier) * power_of_two(exponent);
    }
}

/// Eight interleaved f64 sums, added in order. Squares of f32 numbers are exact in f64.
pub(super) fn sum_of_squares(run: &[f32]) -> f64 {
    let mut sums = [0.0f64; 8];
    for lane in padded(run).as_chunks::<8>().0 {
        for (sum, x) in sums.iter_mut().zip(lane) {
            let x = f64::from(flushed(*x));
            *sum += x * x;
        }
    }
    sums.iter().sum()
}

/// The levels of a run, four per byte. Magnitudes above `threshold` become 3.
fn pack_run(run: &[f32], threshold: f32) -> [u8; RUN / 4] {
    let mut pairs = [0u8; RUN];
    for (pair, x) in pairs.iter_mut().zip(&padded(run)) {
        *pair = u8::from(x.abs() > threshold) | u8::from(is_negative(*x)) << 1;
    }
    let mut packed = [0; RUN / 4];
    for (byte, four) in packed.iter_mut().zip(pairs.as_chunks::<4>().0) {
        let word = u32::from_le_bytes(*four);
        *byte = (word | word >> 6 | word >> 12 | word >> 18) as u8;
    }
    packed
}

/// A run filled up with zeros, which add nothing to a sum and set no bit. Loops over a fixed length
/// are vectorized.
#[inline]
pub(super) fn padded(run: &[f32]) -> [f32; RUN] {
    run.try_into().unwrap_or_else(|_| {
        let mut whole = [0.0; RUN];
        whole[..run.len()].copy_from_slice(run);
        whole
    })
}

/// Validates a block of `elements` elements.
pub(super) fn check(bytes: &[u8], elements: usize) -> Result<(), Error> {
    expect_length(bytes, Int2.max_bytes(elements))?;
    if !elements.is_multiple_of(4) && bytes[bytes.len() - 1] >> (2 * (elements % 4)) > 0 {
        return Err(Error::Malformed { what: "a chunk has trailing bits" });
    }
    for chunk in bytes.chunks(Int2.max_bytes(CHUNK)) {
        read_exponent(chunk[0])?;
    }
    Ok(())
}

/// Chunk number `index` of a valid block of `elements` elements.
pub(super) fn chunk(block: &[u8], elements: usize, index: usize) -> Int2Chunk<'_> {
    let elements = CHUNK.min(elements - index * CHUNK);
    let bytes = &block[Int2.max_bytes(index * CHUNK)..][..Int2.max_bytes(elements)];
    let (multipliers, bits) = bytes[1..].split_at(elements.div_ceil(RUN));
    Int2Chunk { elements, exponent: i32::from(bytes[0] as i8), multipliers, bits }
}

fn unpack(block: &[u8], elements: usize, codes: &mut Codes) {
    codes.clear();
    let mut narrow = [0; CHUNK];
    for index in 0..elements.div_ceil(CHUNK) {
        let chunk = chunk(block, elements, index);
        chunk.unpack(&mut narrow);
        codes.push(chunk.exponent, narrow[..chunk.elements].iter().map(|code| i32::from(*code)));
    }
}
