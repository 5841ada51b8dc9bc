//! The codec of a coded outer step: `int2`'s format with four bits per element.
//!
//! An element becomes the nearest of -15, -13, ..., 13 and 15 times the step size of its run. A
//! chunk has its exponent, a multiplier for each run, and two levels per byte, the first in the
//! lower half. Of a level's four bits, the highest is the sign, and the others select 1 to 15.

use rayon::prelude::*;

use super::codes::{is_negative, power_of_two};
use super::error::{expect_length, read_exponent};
use super::int2::{RUN, encode_steps, padded, sum_of_squares};
use super::{CHUNK, Error};

/// The length in bytes of the code for `elements` consecutive elements of a slab.
pub fn encoded_bytes(elements: usize) -> usize {
    // Exponents, multipliers and levels.
    elements.div_ceil(CHUNK) + elements.div_ceil(RUN) + elements.div_ceil(2)
}

/// Encodes `values`. Any input gives a valid code, with the same bytes on every machine: a run with
/// a NaN becomes zero, and magnitudes beyond the largest level become that level.
pub fn encode(values: &[f32]) -> Vec<u8> {
    let mut bytes = vec![0; encoded_bytes(values.len())];
    let chunks = bytes.par_chunks_mut(encoded_bytes(CHUNK)).zip(values.par_chunks(CHUNK));
    chunks.with_min_len(TASK_CHUNKS).for_each(|(out, chunk)| encode_chunk(chunk, out));
    bytes
}

/// Validates the code of `elements` elements.
///
/// # Errors
/// If its length is wrong, an exponent is out of range, or a spare bit is set.
pub fn check(bytes: &[u8], elements: usize) -> Result<(), Error> {
    expect_length(bytes, encoded_bytes(elements))?;
    if !elements.is_multiple_of(2) && bytes[bytes.len() - 1] >> 4 > 0 {
        return Err(Error::Malformed { what: "a chunk has trailing bits" });
    }
    bytes.chunks(encoded_bytes(CHUNK)).try_for_each(|chunk| read_exponent(chunk[0]).map(drop))
}

/// Subtracts the values of a code that has passed [`check`] from `weights`. The values are exact in
/// f32, so each weight is rounded once.
///
/// # Panics
/// If the code is for another number of elements.
pub fn subtract(bytes: &[u8], weights: &mut [f32]) {
    assert_eq!(bytes.len(), encoded_bytes(weights.len()), "bytes of a coded step");
    let chunks = bytes.par_chunks(encoded_bytes(CHUNK)).zip(weights.par_chunks_mut(CHUNK));
    chunks.with_min_len(TASK_CHUNKS).for_each(|(bytes, chunk)| subtract_chunk(bytes, chunk));
}

fn encode_chunk(chunk: &[f32], out: &mut [u8]) {
    let runs = chunk.len().div_ceil(RUN);
    let mut sums = [0.0; CHUNK / RUN];
    for (sum, run) in sums.iter_mut().zip(chunk.chunks(RUN)) {
        *sum = sum_of_squares(run);
    }
    let mut steps = [0.0; CHUNK / RUN];
    let mut head = Vec::with_capacity(1 + runs);
    encode_steps(STEP_PER_RMS, &sums[..runs], chunk.len(), &mut steps[..runs], &mut head);
    let (start, levels) = out.split_at_mut(head.len());
    start.copy_from_slice(&head);
    for ((run, step), out) in chunk.chunks(RUN).zip(steps).zip(levels.chunks_mut(RUN / 2)) {
        if step > 0.0 {
            out.copy_from_slice(&pack_run(run, step)[..out.len()]);
        }
    }
}

/// The levels of a run, two per byte. The thresholds are exact, and a tie takes the smaller level.
fn pack_run(run: &[f32], step: f32) -> [u8; RUN / 2] {
    let thresholds = [2.0, 4.0, 6.0, 8.0, 10.0, 12.0, 14.0].map(|even: f32| even * step);
    let mut levels = [0u8; RUN];
    for (level, x) in levels.iter_mut().zip(&padded(run)) {
        let above = thresholds.iter().map(|threshold| u8::from(x.abs() > *threshold));
        *level = above.fold(0, u8::wrapping_add) | u8::from(is_negative(*x)) << 3;
    }
    let mut packed = [0; RUN / 2];
    for (byte, [first, second]) in packed.iter_mut().zip(levels.as_chunks::<2>().0) {
        *byte = first | second << 4;
    }
    packed
}

fn subtract_chunk(bytes: &[u8], weights: &mut [f32]) {
    let scale = power_of_two(i32::from(bytes[0] as i8));
    let (multipliers, levels) = bytes[1..].split_at(weights.len().div_ceil(RUN));
    let runs = weights.chunks_mut(RUN).zip(levels.chunks(RUN / 2));
    for ((run, levels), multiplier) in runs.zip(multipliers) {
        // The product of integers has no -0, which would change a weight of -0.
        let values = LEVELS.map(|level| f32::from(level * i16::from(*multiplier)) * scale);
        for (pair, byte) in run.chunks_mut(2).zip(levels) {
            pair[0] -= values[usize::from(byte & 15)];
            if let Some(second) = pair.get_mut(1) {
                *second -= values[usize::from(byte >> 4)];
            }
        }
    }
}

/// The level for each value of four bits.
const LEVELS: [i16; 16] = [1, 3, 5, 7, 9, 11, 13, 15, -1, -3, -5, -7, -9, -11, -13, -15];

/// Levels are two step sizes apart, which is 0.335 of their run's root mean square. That minimizes
/// the squared error of a uniform 16-level quantizer for normal values (Max 1960).
const STEP_PER_RMS: f64 = 0.1675;

/// The fewest chunks that are worth a task of their own.
const TASK_CHUNKS: usize = 16;
