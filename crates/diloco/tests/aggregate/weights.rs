//! Updates of unequal weight: an update of weight w must count like w equal updates of weight 1.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::aggregate::{Clip, Input, Rule};
use neuroshard_diloco::codec::{CHUNK, CodecKind, Layout};
use neuroshard_protocol::UpdateScale;
use proptest::prelude::*;

use super::reference::{Vectors, expected};
use super::updates::{
    Case, Vector, aggregate, all_cases, dense, distance, honest, inputs, mean, weighted, wide,
};

/// Repeats each vector by its weight.
fn copies<T: Clone>(of: &[T], weights: &[u64]) -> Vec<T> {
    let copies = |(one, &weight): (&T, &u64)| vec![one.clone(); weight as usize];
    of.iter().zip(weights).flat_map(copies).collect()
}

/// The largest difference, relative to the largest element.
fn difference(a: &[f32], b: &[f32]) -> f64 {
    let largest = a.iter().fold(0.0f32, |largest, x| largest.max(x.abs()));
    let apart = a.iter().zip(b).fold(0.0f32, |most, (a, b)| most.max((a - b).abs()));
    f64::from(apart) / f64::from(largest)
}

const WEIGHTS: [u64; 9] = [3, 1, 4, 2, 5, 1, 3, 2, 4];

#[test]
fn every_rule_agrees_with_f64_on_copies() {
    let layout = Layout::new([("a", 100)]);
    let mut values = honest(&layout, 9, 70);
    for x in &mut values[1] {
        *x *= -3.0;
    }
    for x in &mut values[6] {
        *x = 5.0 * *x + 2.0;
    }
    let vectors = dense(&layout, &values);
    let values: Vectors = vectors.iter().map(|v| v.values(&layout)).collect();
    let values = copies(&values, &WEIGHTS);
    for config in &all_cases(8) {
        let expected = expected(config, &values);
        let (out, _) = config.run(&layout, &weighted(&vectors, &WEIGHTS));
        let error = distance(&wide(&out), &expected);
        let error = error / distance(&expected, &vec![0.0; expected.len()]);
        assert!(error < 1e-7, "{config:?}: relative error {error}");
    }
}

/// With clipping, and with compressed updates, against the same rule on copies.
#[test]
fn a_weight_is_equivalent_to_that_many_copies() {
    let layout = Layout::new([("a", CHUNK + 7)]);
    let values = honest(&layout, 9, 40);
    let encode = |(i, v): (usize, &Vec<f64>)| match i % 3 {
        0 => Vector::dense(&layout, v, 0),
        1 => Vector::encoded(&layout, v, CodecKind::Int2),
        _ => Vector::encoded(&layout, v, CodecKind::Sign),
    };
    let vectors: Vec<Vector> = values.iter().enumerate().map(encode).collect();
    for config in all_cases(8) {
        let (a, _) = config.run(&layout, &weighted(&vectors, &WEIGHTS));
        let (b, _) = config.run(&layout, &inputs(&copies(&vectors, &WEIGHTS)));
        assert!(difference(&a, &b) < 1e-5, "{config:?}: {}", difference(&a, &b));
    }
}

#[test]
fn only_weight_ratios_matter() {
    let layout = Layout::new([("a", 200)]);
    let vectors = dense(&layout, &honest(&layout, 9, 3));
    for config in all_cases(2) {
        let (plain, _) = config.run(&layout, &inputs(&vectors));
        for weight in [7, 1 << 32, u64::MAX / 2] {
            let config = Case { f: 2 * weight, ..config };
            let (same, _) = config.run(&layout, &weighted(&vectors, &[weight; 9]));
            assert!(plain == same, "{config:?} {weight}");
        }
    }
    for config in all_cases(8) {
        let (plain, _) = config.run(&layout, &weighted(&vectors, &WEIGHTS));
        let larger = WEIGHTS.map(|weight| weight * 123_456_789);
        let mut larger = weighted(&vectors, &larger);
        larger.reverse();
        let config = Case { f: 8 * 123_456_789, ..config };
        assert!(plain == config.run(&layout, &larger).0, "{config:?}");
    }
}

/// Many Sybil identities with less than a third of the weight cannot control the model.
#[test]
fn many_small_cheaters_have_little_weight() {
    let layout = Layout::new([("a", 60)]);
    let values = honest(&layout, 5, 400);
    let centre = mean(&values.iter().collect::<Vec<_>>());
    let spread = values.iter().map(|v| distance(v, &centre)).fold(0.0, f64::max);
    let attack: Vec<f64> = centre.iter().map(|x| -3.0 * x).collect();
    let mut vectors = dense(&layout, &values);
    vectors.extend((0..40).map(|i| Vector::dense(&layout, &attack, i % 3)));
    let mut weights = vec![1000; 5];
    weights.extend([50; 40]);
    for config in all_cases(2333).iter().filter(|config| config.rule != Rule::Mean) {
        let found = |f, inputs: &[Input<'_>]| {
            distance(&wide(&Case { f, ..*config }.run(&layout, inputs).0), &centre)
        };
        let reach = 3.0 * spread;
        let with = found(config.f, &weighted(&vectors, &weights));
        assert!(with < reach, "{config:?}: {with} of {reach}");
        // Negative control: with equal weights, the cheaters would win.
        let without = found(14, &inputs(&vectors));
        assert!(without > distance(&centre, &vec![0.0; 60]), "{config:?}: {without}");
    }
}

/// Weights can exceed the integers of f64. A majority by one unit must still hold.
#[test]
fn huge_weights_with_a_narrow_majority() {
    let layout = Layout::new([("a", 20)]);
    let mut values = honest(&layout, 3, 9);
    for x in &mut values[2] {
        *x *= -1e20;
    }
    let vectors = dense(&layout, &values);
    let half = 1u64 << 62;
    let inputs = weighted(&vectors, &[half + 1, half, 2 * half]);
    for case in all_cases(2 * half).iter().filter(|case| case.clip != Clip::None) {
        assert!(case.run(&layout, &inputs).0.iter().all(|x| x.abs() < 4.0), "{case:?}");
    }
}

/// A robust rule would drop all others.
#[test]
fn an_update_with_most_of_the_weight_makes_every_rule_the_clipped_mean() {
    let layout = Layout::new([("a", 100)]);
    let mut values = honest(&layout, 3, 5);
    values[1] = honest(&layout, 1, 50).remove(0);
    for x in &mut values[2] {
        *x *= -1e6;
    }
    let vectors = dense(&layout, &values);
    let values: Vectors = vectors.iter().map(|v| v.values(&layout)).collect();
    let error = |case: Case, weights: [u64; 3]| {
        let clipped_mean = Case { rule: Rule::Mean, ..case };
        let expected = expected(&clipped_mean, &copies(&values, &weights));
        let (out, _) = case.run(&layout, &weighted(&vectors, &weights));
        distance(&wide(&out), &expected) / distance(&expected, &[0.0; 100])
    };
    for case in all_cases(1) {
        assert!(error(case, [4, 2, 1]) < 1e-6, "{case:?}");
    }
    let default = Case::new(Rule::default(), 1);
    assert!(error(default, [3, 2, 1]) > 0.01, "exactly half is no majority");

    // The drift limit still applies.
    let mut inputs = weighted(&vectors, &[4, 2, 1]);
    let (full, _) = default.run(&layout, &inputs);
    inputs.iter_mut().for_each(|input| input.scale = UpdateScale(51));
    let fifth: Vec<_> = full.iter().map(|x| x / 5.0).collect();
    assert!(difference(&default.run(&layout, &inputs).0, &fifth) < 1e-6);
}

#[test]
fn zero_weight_update_is_ignored() {
    let layout = Layout::new([("a", 20)]);
    let mut vectors = dense(&layout, &honest(&layout, 5, 9));
    let (four, _) = aggregate(&Case::new(Rule::default(), 1), &layout, &vectors[..4]);
    vectors[4].broken = Some(0);
    let (out, stats) =
        Case::new(Rule::default(), 2).run(&layout, &weighted(&vectors, &[2, 2, 2, 2, 0]));
    assert_eq!((out, stats.peers.len()), (four, 4));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    /// A member that divides its weight among several identities changes nothing but roundings.
    #[test]
    fn split_identities_change_nothing(
        weights in prop::collection::vec(1u64..50, 4..8),
        who in 0usize..4,
        parts in prop::collection::vec(1u64..20, 2..5),
        seed in 0u64..1000,
    ) {
        let layout = Layout::new([("a", 40)]);
        let mut values = honest(&layout, weights.len(), seed);
        for x in &mut values[who] {
            *x *= -2.0;
        }
        // No two groups have the same weight. If mixing makes two points of them, Krum's scores
        // would be equal.
        let untied = |(i, weight): (usize, &u64)| 256 * weight + (2 << i);
        let weights: Vec<u64> = weights.iter().enumerate().map(untied).collect();
        let mut parts: Vec<u64> = parts.iter().map(|part| 256 * part).collect();
        parts[0] += 2 << who;
        // The weight 1 keeps the unit of both the same.
        let mut whole = weights.clone();
        let mut split = weights;
        whole[who] = parts.iter().sum();
        whole.push(1);
        // A majority changes the rule, and is more than a Byzantine member has.
        prop_assume!(whole.iter().all(|weight| 2 * weight <= whole.iter().sum()));
        split[who] = parts[0];
        split.push(1);
        values.push(honest(&layout, 1, seed + 77).remove(0));
        let vectors = dense(&layout, &values);
        let mut more = vectors.clone();
        for part in &parts[1..] {
            split.push(*part);
            more.push(vectors[who].clone());
        }
        for config in all_cases(whole.iter().sum::<u64>() / 3) {
            let (a, _) = config.run(&layout, &weighted(&vectors, &whole));
            let (b, _) = config.run(&layout, &weighted(&more, &split));
            prop_assert!(difference(&a, &b) < 1e-5, "{:?}: {}", config, difference(&a, &b));
        }
    }
}

/// Who is reported as down-weighted among four updates, if the last has these factors for its
/// small and its large tensor, and this scale.
fn down_weighted(case: &Case, factors: [f64; 2], scale: UpdateScale) -> Vec<PeerId> {
    let layout = Layout::new([("small", 100), ("large", 900)]);
    let mut values = honest(&layout, 4, 90);
    // As the mean of two others, it is not the one that Krum leaves out.
    values[3] = mean(&[&values[0], &values[1]]);
    for (index, x) in values[3].iter_mut().enumerate() {
        *x *= factors[usize::from(index >= 100)];
    }
    let vectors = dense(&layout, &values);
    let mut inputs = inputs(&vectors);
    inputs[3].scale = scale;
    case.run(&layout, &inputs).1.down_weighted()
}

#[test]
fn an_update_is_reported_as_down_weighted_only_if_little_of_it_counts() {
    let last = PeerId::from_index(3);
    for case in all_cases(1).iter().filter(|case| case.clip == Clip::Equal) {
        let is_reported = |factors, scale| down_weighted(case, factors, scale).contains(&last);
        // Clipping undoes a factor. A small tensor that is left out says little about the rest.
        for factors in [[2.0, 2.0], [1024.0, 1024.0], [1.0 / 64.0, 1.0], [-1.0 / 64.0, 1.0]] {
            assert!(!is_reported(factors, UpdateScale::FULL), "{case:?} {factors:?}");
        }
        assert!(is_reported([0.0, 0.0], UpdateScale::FULL), "{case:?}");
        assert!(is_reported([1.0, 1.0], UpdateScale(25)), "{case:?}: the drift limit");
        let filters = matches!(case.rule, Rule::FilteredMean | Rule::Krum | Rule::MultiKrum);
        for factor in [-1.0, -1024.0] {
            assert_eq!(is_reported([factor; 2], UpdateScale::FULL), filters, "{case:?} {factor}");
        }
    }
    // Without tolerance for cheaters, every update counts as it is.
    assert_eq!(down_weighted(&Case::new(Rule::FilteredMean, 0), [-1.0; 2], UpdateScale::FULL), []);
}
