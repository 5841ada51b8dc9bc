//! Malicious updates: the result is an error that names the peer, or a finite aggregate, never NaN.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::aggregate::{Error, Rule};
use neuroshard_diloco::codec;
use neuroshard_diloco::codec::{BLOCK, CHUNK, Codes, Layout, MAX_CODE, MAX_EXPONENT, MIN_EXPONENT};
use proptest::prelude::*;

use super::updates::{Case, Vector, aggregate, all_cases, dense, honest, inputs};

/// A block of chunks with these codes, all with the same `exponent`.
fn block(exponent: i32, chunks: impl IntoIterator<Item = Vec<i32>>) -> Codes {
    let mut codes = Codes::default();
    for chunk in chunks {
        codes.push(exponent, chunk);
    }
    codes
}

fn one_chunk(exponent: i32, codes: Vec<i32>) -> Vector {
    Vector::of_blocks(vec![block(exponent, [codes])])
}

/// All peers send the same unusual update. No rule may divide by zero.
#[test]
fn identical_degenerate_updates_are_aggregated() {
    let elements = 70;
    let layout = Layout::new([("a", elements)]);
    let kinds = [
        ("zeros", one_chunk(MAX_EXPONENT, vec![0; elements])),
        ("duplicates", one_chunk(3, (0..elements as i32).collect())),
        ("one element", one_chunk(0, (0..elements).map(|i| -i32::from(i == 69)).collect())),
        ("the largest", one_chunk(MAX_EXPONENT, vec![MAX_CODE; elements])),
        ("the smallest", one_chunk(MIN_EXPONENT, vec![-1; elements])),
    ];
    for (name, vector) in kinds {
        let crowd = vec![vector.clone(); 9];
        let values = vector.values(&layout);
        for case in all_cases(2) {
            for (x, v) in aggregate(&case, &layout, &crowd).0.iter().zip(&values) {
                assert!((f64::from(*x) - v).abs() <= 1e-6 * v.abs(), "{name} {case:?}: {x} {v}");
            }
        }
    }
}

#[test]
fn the_first_undecodable_update_is_reported() {
    let layout = Layout::new([("a", 3 * BLOCK)]);
    let ones = block(0, vec![vec![1; CHUNK]; BLOCK / CHUNK]);
    let mut vectors = vec![Vector::of_blocks(vec![ones; 3]); 7];
    vectors[5].broken = Some(0);
    vectors[3].broken = Some(2);
    let mut shuffled = inputs(&vectors);
    shuffled.reverse();
    for rule in [Rule::Krum, Rule::Median] {
        let error = Case::new(rule, 2).try_run(&layout, &shuffled).expect_err("broken");
        let source = codec::Error::Truncated { bytes: 2, place: "a test" };
        assert_eq!(error, Error::Update { peer: PeerId::from_index(3), source });
    }
}

#[test]
fn updates_of_another_shape_are_rejected() {
    let layout = Layout::new([("a", CHUNK + 10)]);
    let mut vectors = dense(&layout, &honest(&layout, 5, 9));
    for (lengths, what) in [
        (&[CHUNK, 9][..], "short"),
        (&[CHUNK, 11], "long"),
        (&[CHUNK], "a chunk less"),
        (&[CHUNK, 10, 1], "a chunk more"),
        (&[10, CHUNK], "in another order"),
    ] {
        vectors[2] = Vector::of_blocks(vec![block(0, lengths.iter().map(|&n| vec![0; n]))]);
        let error = Case::new(Rule::default(), 1).try_run(&layout, &inputs(&vectors));
        let expected = Error::Shape { peer: PeerId::from_index(2), block: 0 };
        assert_eq!(error, Err(expected), "{what}");
    }
}

#[test]
fn duplicate_peers_and_missing_quorums_are_rejected() {
    let layout = Layout::new([("a", 10)]);
    let vectors = dense(&layout, &honest(&layout, 5, 9));
    let mut inputs = inputs(&vectors);
    let case = Case::new(Rule::default(), 2);
    assert_eq!(case.try_run(&layout, &[]), Err(Error::NoUpdates));
    let error = Error::NoQuorum { total: 4, byzantine: 2 };
    assert_eq!(case.try_run(&layout, &inputs[..4]), Err(error));
    inputs[4].peer = inputs[1].peer;
    let error = Error::Duplicate { peer: PeerId::from_index(1) };
    assert_eq!(case.try_run(&layout, &inputs), Err(error));
}

fn update() -> impl Strategy<Value = Vector> {
    let code = prop_oneof![Just(0), Just(MAX_CODE), Just(-MAX_CODE), -3..=3i32];
    let exponent = prop_oneof![Just(MIN_EXPONENT), Just(MAX_EXPONENT), MIN_EXPONENT..=MAX_EXPONENT];
    let mostly_zero = prop_oneof![4 => Just(0), 1 => code.clone()];
    let codes =
        prop_oneof![prop::collection::vec(code, 12), prop::collection::vec(mostly_zero, 12)];
    (exponent, codes).prop_map(|(exponent, codes)| one_chunk(exponent, codes))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    /// For any updates the result is a finite aggregate (checked in `try_run`) or an overflow.
    #[test]
    fn no_input_produces_a_nan(vectors in prop::collection::vec(update(), 1..10)) {
        let layout = Layout::new([("a", 12)]);
        for case in (0..=(vectors.len() as u64 - 1) / 2).flat_map(all_cases) {
            match case.try_run(&layout, &inputs(&vectors)) {
                Ok((_, stats)) => {
                    for update in &stats.peers {
                        prop_assert!(update.weight.unwrap_or(0.0).is_finite());
                        prop_assert!(update.norm.is_finite());
                    }
                }
                Err(Error::Overflow { .. }) => {}
                Err(other) => prop_assert!(false, "{case:?}: {other}"),
            }
        }
    }
}
