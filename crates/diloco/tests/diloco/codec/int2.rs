//! The accuracy of `int2`, its limits, and its malformed blocks.

use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_diloco::codec::{CHUNK, CodecKind, Codes, Error, MAX_EXPONENT};

use super::codec;

pub fn normal(elements: usize, std: f64) -> Vec<f32> {
    let mut values = vec![0.0; elements];
    fill_normal(Address { seed: 3, purpose: Purpose::Test, step: 0, index: 0 }, std, &mut values);
    values
}

/// The bytes of `values`, and what they decode to.
fn round_trip(values: &[f32]) -> (Vec<u8>, Vec<f32>) {
    let codec = codec(CodecKind::Int2);
    let mut bytes = Vec::new();
    codec.encode(values, &mut Codes::default(), &mut bytes);
    let mut codes = Codes::default();
    codec.decode(&bytes, values.len(), &mut codes).unwrap();
    let mut decoded = vec![f32::NAN; values.len()];
    codes.write_to(&mut decoded);
    (bytes, decoded)
}

/// The squared error relative to the sum of squares.
pub fn relative_error(values: &[f32], decoded: &[f32]) -> f64 {
    let errors = values.iter().zip(decoded).map(|(x, d)| (f64::from(*x) - f64::from(*d)).powi(2));
    errors.sum::<f64>() / values.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>()
}

/// With a known variance, the best uniform quantizer has 0.1188 (Max 1960). The measured variance
/// of each run does slightly better.
#[test]
fn normal_values_have_the_error_of_the_optimal_quantizer_at_any_scale() {
    for std in [1e-34, 1e-3, 1.0, 1.4, 1e32] {
        let values = normal(16 * CHUNK, std);
        let error = relative_error(&values, &round_trip(&values).1);
        assert!((0.11..0.12).contains(&error), "{std}: {error}");
    }
}

/// Error feedback converges only if compression removes a part of the energy.
#[test]
fn every_tail_length_and_a_lone_spike_are_contracted() {
    for elements in (1..=130).chain(CHUNK - 1..CHUNK + 6) {
        let mut spike = vec![0.0; elements];
        spike[elements - 1] = -5.0;
        for (values, limit) in [(normal(elements, 1.0), 0.3), (spike, 0.92)] {
            let error = relative_error(&values, &round_trip(&values).1);
            assert!(error < limit, "{elements}: {error}");
        }
    }
}

#[test]
fn negligible_runs_become_zero_and_huge_values_saturate() {
    let runs = [1.0, 0.0, -1e-3, -1e-40, -0.01];
    let (_, decoded) = round_trip(&runs.map(|x| [x; 64]).concat());
    assert!(decoded[64..256].iter().all(|x| x.to_bits() == 0));
    assert!(decoded[0] > 0.0 && decoded[256] < 0.0);
    let largest = 765.0 * 2f32.powi(MAX_EXPONENT);
    assert_eq!(round_trip(&[f32::MAX, f32::MIN]).1, [largest, -largest]);
}

#[test]
fn malformed_blocks_are_rejected() {
    let decode = |bytes: &[u8]| codec(CodecKind::Int2).decode(bytes, 3, &mut Codes::default());
    assert_eq!(decode(&[103, 255, 0x3f]), Ok(()));
    for bytes in [[104, 1, 0], [-127i8 as u8, 1, 0], [0, 1, 0x40]] {
        assert!(matches!(decode(&bytes), Err(Error::Malformed { .. })), "{bytes:?}");
    }
    assert!(matches!(decode(&[0, 1]), Err(Error::Truncated { .. })));
    assert!(matches!(decode(&[0, 1, 0, 0]), Err(Error::TrailingBytes { .. })));
}
