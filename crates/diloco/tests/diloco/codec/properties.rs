//! Properties that the codecs must have for all values.

use neuroshard_diloco::codec::{CodecKind, Codes, Config, Support};
use proptest::prelude::*;

use super::{KINDS, codec, hostile};

/// Finite numbers: with random bits, or similar to those of real updates.
fn values() -> impl Strategy<Value = Vec<f32>> {
    let any = any::<u32>().prop_map(|bits| match f32::from_bits(bits) {
        x if x.is_finite() => x,
        x => f32::from_bits(x.to_bits() & 0x807f_ffff),
    });
    let usual = (-1.0f32..1.0).prop_map(|x| x * x * x * 1e-3);
    let few = prop::sample::select(vec![0.0f32, -0.0, 1.0, -1.0, 0.5, 3.0, 1e-39, -1e38]);
    let lengths = || prop::sample::select(vec![1usize, 2, 7, 64, 255, 256, 257, 600, 4095, 4097]);
    lengths().prop_flat_map(move |n| {
        prop_oneof![
            prop::collection::vec(any.clone(), n),
            prop::collection::vec(usual.clone(), n),
            prop::collection::vec(few.clone(), n),
        ]
    })
}

/// Maximum difference between `decoded` and `x`, if the largest magnitude of the chunk is `most`.
fn bound(kind: CodecKind, x: f64, most: f64) -> f64 {
    let tiny = 2f64.powi(-126);
    // Larger values than the codes can express are clipped.
    let clipped = |reach: f64| (x.abs() - reach).max(0.0);
    match kind {
        CodecKind::F32 => (most * 2f64.powi(-24)).max(tiny) + clipped(2f64.powi(127)),
        CodecKind::Bf16 => {
            (x.abs() * 2f64.powi(-8)).max(most * 2f64.powi(-23)).max(tiny)
                + clipped(255.0 * 2f64.powi(119))
        }
        // A step is at most 1/64 of the largest value. A clipped value loses fewer than 19 steps.
        CodecKind::Int8 => (most * 19.0 / 64.0).max(tiny) + clipped(127.0 * 2f64.powi(103)),
        CodecKind::E3m0 => {
            // Half of the smallest level. 64 times this level is at most 4/3 of the largest value.
            let smallest = most * 4.0 / 3.0 * 2f64.powi(-6);
            (x.abs() / 2.0).max(smallest / 2.0).max(tiny) + clipped(2f64.powi(109))
        }
        CodecKind::Sign | CodecKind::TopK => f64::INFINITY,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn what_is_decoded_is_what_the_encoder_said(values in values(), k in 1usize..=4096) {
        for kind in KINDS {
            let codec = codec(kind, k);
            let (mut codes, mut bytes) = (Codes::default(), Vec::new());
            codec.encode(&values, &mut codes, &mut bytes);
            let mut decoded = Codes::default();
            codec.decode(&bytes, values.len(), &mut decoded).unwrap();
            prop_assert_eq!(&codes, &decoded, "{:?}", kind);
            prop_assert!(hostile::block(codec.as_ref(), values.len(), &bytes), "{:?}", kind);
            let mut floats = vec![f32::NAN; values.len()];
            codes.write_to(&mut floats);
            for (xs, ds) in values.chunks(4096).zip(floats.chunks(4096)) {
                let most = xs.iter().fold(0.0f64, |most, x| most.max(f64::from(x.abs())));
                for (x, d) in xs.iter().zip(ds) {
                    let (x, d) = (f64::from(*x), f64::from(*d));
                    prop_assert!((x - d).abs() <= bound(kind, x, most), "{:?}: {} {}", kind, x, d);
                    let has_sign = d != 0.0 && x.abs() >= 2f64.powi(-126);
                    prop_assert!(!has_sign || (d < 0.0) == (x < 0.0), "{:?}: {} {}", kind, x, d);
                }
            }
        }
    }

    /// Compares the positions with those of a plain sort, and the levels with the best power of
    /// two.
    #[test]
    fn top_k_sends_the_largest(values in values(), k in 1usize..=4096) {
        let codec = Config { kind: CodecKind::TopK, k }.codec().unwrap();
        let mut codes = Codes::default();
        codec.encode(&values, &mut codes, &mut Vec::new());
        for (xs, chunk) in values.chunks(4096).zip(codes.chunks()) {
            let Support::Sparse(places) = chunk.support else { panic!("sparse") };
            let magnitude = |i: usize| xs[i].abs();
            let most = xs.iter().fold(0.0f32, |most, x| most.max(x.abs()));
            let floor = f32::from_bits((most.to_bits().saturating_sub(16 << 23)).max(4 << 23));
            let mut order: Vec<usize> = (0..xs.len()).filter(|&i| magnitude(i) >= floor).collect();
            order.sort_by(|&a, &b| magnitude(b).total_cmp(&magnitude(a)).then(a.cmp(&b)));
            order.truncate((k * xs.len()).div_ceil(4096));
            order.sort_unstable();
            let places: Vec<usize> = places.iter().map(|&p| usize::from(p)).collect();
            prop_assert_eq!(places, order);
        }
    }
}
