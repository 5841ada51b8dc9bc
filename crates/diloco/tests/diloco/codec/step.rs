//! The codec of outer steps: its accuracy, its limits, and its malformed codes.

use neuroshard_diloco::codec::{BLOCK, CHUNK, Error, MAX_EXPONENT, step};
use proptest::prelude::*;

use super::int2::{normal, relative_error};

/// What the code of `values` decodes to.
fn round_trip(values: &[f32]) -> Vec<f32> {
    let code = step::encode(values);
    step::check(&code, values.len()).unwrap();
    let mut weights = vec![0.0; values.len()];
    step::subtract(&code, &mut weights);
    weights.iter().map(|weight| -weight).collect()
}

/// With a known variance, the best uniform quantizer has 0.01154 (Max 1960). The measured variance
/// of each run does slightly better.
#[test]
fn normal_values_have_the_error_of_the_optimal_quantizer_at_any_scale() {
    for std in [1e-33, 1e-3, 1.0, 1.4, 1e32] {
        let values = normal(16 * CHUNK, std);
        let error = relative_error(&values, &round_trip(&values));
        assert!((0.0100..0.0116).contains(&error), "{std}: {error}");
    }
    assert_eq!(step::encoded_bytes(BLOCK) * 1000 / BLOCK, 515);
}

/// The reference has exact step sizes. Those of the code have eight bits, and here at least six.
#[test]
fn every_element_is_the_nearest_level_of_its_run_in_f64() {
    for elements in [1, 2, 63, 65, 127, CHUNK + 64, 2 * CHUNK + 33] {
        let values = normal(elements, 0.01);
        for (run, decoded) in values.chunks(64).zip(round_trip(&values).chunks(64)) {
            let squares: f64 = run.iter().map(|x| f64::from(*x).powi(2)).sum();
            let spacing = 0.335 * (squares / run.len() as f64).sqrt();
            for (x, decoded) in run.iter().zip(decoded) {
                let x = f64::from(*x);
                let levels = (-8..8).map(|level| (f64::from(level) + 0.5) * spacing);
                let least = levels.map(|level| (x - level).abs()).fold(f64::MAX, f64::min);
                let error = (x - f64::from(*decoded)).abs();
                assert!((error - least).abs() < 7.5 * spacing / 128.0, "{x} became {decoded}");
            }
        }
    }
}

#[test]
fn negligible_runs_change_no_bit_and_huge_values_saturate() {
    let runs = [1.0, 0.0, -1e-3, -1e-40, f32::NAN];
    let mut weights = [-0.0f32; 5 * 64];
    step::subtract(&step::encode(&runs.map(|x| [x; 64]).concat()), &mut weights);
    assert!(weights[0] < 0.0 && weights[64..].iter().all(|x| x.to_bits() == 1 << 31));
    let largest = 15.0 * 255.0 * 2f32.powi(MAX_EXPONENT);
    assert_eq!(round_trip(&[f32::MAX, f32::NEG_INFINITY]), [largest, -largest]);
    assert_eq!(round_trip(&[f32::MIN_POSITIVE; 3]), [0.0; 3]);
}

#[test]
fn the_code_does_not_depend_on_the_threads() {
    let values = normal(BLOCK + 5, 1.0);
    let pool = |threads| rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
    let [one, three] = [1, 3].map(|threads| pool(threads).install(|| step::encode(&values)));
    assert!(one == three && one == values.chunks(CHUNK).flat_map(step::encode).collect::<Vec<_>>());
}

#[test]
fn malformed_codes_are_rejected() {
    assert_eq!(step::check(&[103, 255, 0xff, 0x0f], 3), Ok(()));
    for bytes in [[104, 1, 0, 0], [-127i8 as u8, 1, 0, 0], [0, 1, 0, 0x10]] {
        assert!(matches!(step::check(&bytes, 3), Err(Error::Malformed { .. })), "{bytes:?}");
    }
    assert!(matches!(step::check(&[0, 1, 0], 3), Err(Error::Truncated { .. })));
    assert!(matches!(step::check(&[0; 5], 3), Err(Error::TrailingBytes { .. })));
}

proptest! {
    #[test]
    fn any_bits_have_a_valid_code_with_normal_values(
        bits in prop::collection::vec(any::<u32>(), 0..200)
    ) {
        let values = Vec::from_iter(bits.into_iter().map(f32::from_bits));
        prop_assert!(round_trip(&values).iter().all(|x| x.is_normal() || *x == 0.0));
    }
}
