//! Tests the codecs with valid and malicious updates. docs/WIRE.md is the specification.

#![allow(clippy::unwrap_used, reason = "tests")]

mod golden;
mod hostile;
mod mutations;
mod properties;
mod sizes;
mod streams;

use neuroshard_diloco::codec::{Codec, CodecKind, Config};

const KINDS: [CodecKind; 6] = [
    CodecKind::F32,
    CodecKind::Bf16,
    CodecKind::Int8,
    CodecKind::E3m0,
    CodecKind::Sign,
    CodecKind::TopK,
];

fn codec(kind: CodecKind, k: usize) -> Box<dyn Codec> {
    Config { kind, k }.codec().unwrap()
}

/// The next 32 bits of a linear congruential generator.
fn next(state: &mut u32) -> u32 {
    *state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
    *state
}
