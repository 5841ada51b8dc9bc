//! Decodes arbitrary bytes as a block. The first four select the codec and the number of elements.
#![no_main]

#[allow(dead_code, reason = "shared with the other target")]
#[path = "../../../crates/diloco/tests/diloco/codec/hostile.rs"]
mod hostile;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let [kind, a, b, c, bytes @ ..] = bytes else { return };
    let codec = hostile::codec(*kind);
    hostile::block(codec.as_ref(), hostile::elements([*a, *b, *c]), bytes);
});
