//! Checks that must hold for any bytes. The fuzz targets (tests/fuzz/) and the tests with mutations
//! use them.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::codec::{
    BLOCK, Codec, CodecKind, Codes, Config, Layout, MAX_CODE, MAX_EXPONENT, MIN_EXPONENT, Update,
    UpdateId, UpdateReader, encode,
};

/// A number of elements from three bytes. It is usually small.
pub fn elements(choice: [u8; 3]) -> usize {
    let [kind, low, high] = choice.map(usize::from);
    match kind % 4 {
        0 => 1 + low % 20,
        1 => 1 + low * 16 + high % 16,
        2 => 4090 + low % 12,
        _ => 1 + (high * 256 + low) % (BLOCK / 8),
    }
}

/// A codec from a byte. Half of the time it is the default one.
pub fn codec(choice: u8) -> Box<dyn Codec> {
    let kinds = [CodecKind::Int2, CodecKind::Int2, CodecKind::F32, CodecKind::Sign];
    Config { kind: kinds[usize::from(choice) % kinds.len()] }.codec()
}

/// Whether encoding decoded values reproduces their bytes. `int2` would choose other step sizes.
fn is_idempotent(codec: &dyn Codec) -> bool {
    codec.spec() != Config { kind: CodecKind::Int2 }.codec().spec()
}

/// Decodes `bytes`. If they are accepted, all values must be in range, and an idempotent codec must
/// encode them to the same bytes. Returns whether they were accepted.
pub fn block(codec: &dyn Codec, elements: usize, bytes: &[u8]) -> bool {
    let mut codes = Codes::default();
    if codec.decode(bytes, elements, &mut codes).is_err() {
        return false;
    }
    assert_eq!(bytes.len(), codec.max_bytes(elements));
    let mut total = 0;
    for chunk in codes.chunks() {
        total += chunk.values.len();
        assert!((MIN_EXPONENT..=MAX_EXPONENT).contains(&chunk.exponent));
        assert!(chunk.values.iter().all(|value| value.abs() <= MAX_CODE));
    }
    assert_eq!(total, elements);
    let mut values = vec![f32::NAN; elements];
    codes.write_to(&mut values);
    assert!(values.iter().all(|x| x.is_normal() || x.to_bits() == 0));
    let mut codes_again = Codes::default();
    let mut again = Vec::new();
    codec.encode(&values, &mut codes_again, &mut again);
    if is_idempotent(codec) {
        assert_eq!(again, bytes, "one encoding");
        assert_eq!(codes_again, codes);
    }
    true
}

/// The layout of [`update`].
pub fn layout() -> Layout {
    Layout::new([("embedding", 5000), ("norm", 3), ("nothing", 0), ("head", 4097)])
}

/// The identity of the update for [`update`].
pub const UPDATE_ID: UpdateId =
    UpdateId { job: Hash([7; 32]), round: 258, author: PeerId([9; 32]) };

/// Reads `bytes` as a whole update, at once and as a stream. Both must agree. If the update is
/// accepted, an idempotent codec must encode it to the same bytes. Returns whether it was accepted.
pub fn update(codec: &dyn Codec, bytes: &[u8]) -> bool {
    let layout = layout();
    let streamed = stream(codec, &layout, bytes);
    let read = at_once(codec, &layout, bytes);
    assert_eq!(streamed.is_some(), read.is_some(), "a stream and a slice of the same bytes");
    let Some(mut values) = read else { return false };
    assert_eq!(streamed.as_ref(), Some(&values));
    let again = encode(codec, &layout, &UPDATE_ID, &mut values).expect("finite");
    assert!(!is_idempotent(codec) || again == bytes, "one encoding");
    true
}

fn at_once(codec: &dyn Codec, layout: &Layout, bytes: &[u8]) -> Option<Vec<f32>> {
    let update = Update::parse(bytes, codec, layout, &UPDATE_ID).ok()?;
    let mut codes = Codes::default();
    let mut values = vec![f32::NAN; layout.elements()];
    for (i, block) in layout.blocks().iter().enumerate() {
        update.block(i, &mut codes).ok()?;
        codes.write_to(&mut values[block.clone()]);
    }
    Some(values)
}

fn stream(codec: &dyn Codec, layout: &Layout, bytes: &[u8]) -> Option<Vec<f32>> {
    let mut stream = UpdateReader::open(bytes, codec, layout, &UPDATE_ID).ok()?;
    let positions: Vec<_> = (0..layout.elements()).step_by(61).collect();
    let sample = UpdateReader::open(bytes, codec, layout, &UPDATE_ID).ok()?.sample(&positions);
    let mut codes = Codes::default();
    let mut values = vec![f32::NAN; layout.elements()];
    let mut squares = Vec::new();
    loop {
        let next = stream.next_block(&mut codes);
        let Some(i) = next.inspect_err(|error| assert_eq!(sample.as_ref(), Err(error))).ok()?
        else {
            assert_eq!(sample, Ok((positions.iter().map(|i| values[*i]).collect(), squares)));
            return Some(values);
        };
        codes.write_to(&mut values[layout.blocks()[i].clone()]);
        let of_chunks =
            codes.chunks().map(|it| it.sum_of_squares() as f64 * 4f64.powi(it.exponent));
        squares.push(of_chunks.sum());
    }
}
