//! Decodes arbitrary bytes as a whole update. The first one selects the codec.
#![no_main]

#[allow(dead_code, reason = "shared with the other target")]
#[path = "../../../crates/diloco/tests/diloco/codec/hostile.rs"]
mod hostile;

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use neuroshard_diloco::codec::{Codes, Layout, encode, header};

static LAYOUT: LazyLock<Layout> = LazyLock::new(hostile::layout);

/// A valid update for each choice of a codec.
static EXAMPLES: LazyLock<[Vec<u8>; 4]> = LazyLock::new(|| {
    [0, 1, 2, 3].map(|kind| {
        let codec = hostile::codec(kind);
        let mut values = Vec::from_iter((0..LAYOUT.elements()).map(|i| (i as f32).sin()));
        let update = encode(codec.as_ref(), &LAYOUT, &hostile::UPDATE_ID, &mut values).unwrap();
        assert!(hostile::update(codec.as_ref(), &update));
        update
    })
});

fuzz_target!(|bytes: &[u8]| {
    let [kind, bytes @ ..] = bytes else { return };
    let codec = hostile::codec(*kind);
    hostile::update(codec.as_ref(), bytes);
    // Prepend a valid header, so that most of the time is spent on the body.
    let mut whole = header(codec.as_ref(), &LAYOUT, &hostile::UPDATE_ID);
    whole.extend_from_slice(bytes);
    hostile::update(codec.as_ref(), &whole);
    codec.decode(bytes, 5000, &mut Codes::default()).ok();
    // Mutation alone never builds a complete update, so also use the bytes to patch a valid one.
    let Some((offset, patch)) = bytes.split_first_chunk() else { return };
    let mut patched = EXAMPLES[usize::from(*kind) % EXAMPLES.len()].clone();
    let offset = usize::from(u16::from_le_bytes(*offset)) % patched.len();
    patched.splice(offset..patched.len().min(offset + patch.len()), patch.iter().copied());
    hostile::update(codec.as_ref(), &patched);
});
