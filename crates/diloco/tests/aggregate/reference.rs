//! Compares the rules with plain f64 code on whole vectors.

use neuroshard_diloco::aggregate::{AggregationStats, Clip, Rule};
use neuroshard_diloco::codec::{CHUNK, Layout};

use super::updates::{
    Case, Vector, aggregate, all_cases, dense, distance, honest, mean, weighted, wide,
};

pub type Vectors = Vec<Vec<f64>>;

fn norm(v: &[f64]) -> f64 {
    v.iter().map(|x| x * x).sum::<f64>().sqrt()
}

fn lower_median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2]
}

fn median(values: &[f64]) -> f64 {
    (lower_median(values) - lower_median(&scaled(values, -1.0))) / 2.0
}

fn filtered_mean(vectors: &Vectors, f: usize) -> Vec<f64> {
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let cosines = |a: &Vec<f64>| vectors.iter().map(|b| dot(a, b) / norm(a) / norm(b)).collect();
    let agreements: Vec<f64> =
        vectors.iter().map(cosines).map(|c: Vec<f64>| lower_median(&c)).collect();
    let typical = lower_median(&agreements);
    let elements = vectors[0].len();
    let tolerance = typical.max(2.0 / (elements as f64).sqrt()) * (1.0 - typical) / 2.0;
    let kept = |agreement: &f64| (2.0 - (typical - agreement) / tolerance).clamp(0.0, 1.0);
    let kept: Vec<f64> = agreements.iter().map(kept).collect();
    let total = kept.iter().sum::<f64>().max((vectors.len() - f) as f64);
    let at = |k: usize| vectors.iter().zip(&kept).map(|(v, kept)| v[k] * kept).sum::<f64>() / total;
    (0..elements).map(at).collect()
}

/// Scales all vectors according to `clip`.
fn clipped(vectors: &Vectors, clip: Clip) -> Vectors {
    let norms: Vec<f64> = vectors.iter().map(|v| norm(v)).collect();
    let factor = |norm: f64| match clip {
        Clip::None => 1.0,
        Clip::Equal => median(&norms) / norm,
    };
    vectors.iter().map(|v| scaled(v, factor(norm(v)))).collect()
}

fn scaled(vector: &[f64], factor: f64) -> Vec<f64> {
    vector.iter().map(|x| x * factor).collect()
}

/// Caps every chunk of the `clipped` vectors; `typical` is the median norm before clipping.
fn capped(clipped: &Vectors, typical: f64) -> Vectors {
    let mut capped = clipped.clone();
    let elements = clipped[0].len();
    for start in (0..elements).step_by(CHUNK) {
        let chunk = start..elements.min(start + CHUNK);
        let norms: Vec<f64> = clipped.iter().map(|v| norm(&v[chunk.clone()])).collect();
        let share = typical * (chunk.len() as f64 / elements as f64).sqrt();
        let limit = 2.0 * median(&norms).max(share);
        for (v, norm) in capped.iter_mut().zip(norms) {
            for x in &mut v[chunk.clone()] {
                *x *= (limit / norm).min(1.0);
            }
        }
    }
    capped
}

fn nearest<'a>(vectors: &'a Vectors, to: &[f64], count: usize) -> Vec<&'a Vec<f64>> {
    let mut order: Vec<&Vec<f64>> = vectors.iter().collect();
    order.sort_by(|a, b| distance(a, to).total_cmp(&distance(b, to)));
    order.truncate(count);
    order
}

fn mixed(vectors: &Vectors, f: usize) -> Vectors {
    vectors.iter().map(|v| mean(&nearest(vectors, v, vectors.len() - f))).collect()
}

fn krum(vectors: &Vectors, f: usize, chosen: usize) -> Vec<f64> {
    let score = |v: &Vec<f64>| {
        let near = nearest(vectors, v, vectors.len() - f);
        near.iter().map(|o| distance(o, v).powi(2)).sum::<f64>()
    };
    let mut order: Vec<&Vec<f64>> = vectors.iter().collect();
    order.sort_by(|a, b| score(a).total_cmp(&score(b)));
    mean(&order[..chosen])
}

fn by_coordinate(vectors: &Vectors, rule: impl Fn(&mut Vec<f64>) -> f64) -> Vec<f64> {
    let at = |k: usize| {
        let mut column: Vec<f64> = vectors.iter().map(|v| v[k]).collect();
        column.sort_by(f64::total_cmp);
        rule(&mut column)
    };
    (0..vectors[0].len()).map(at).collect()
}

/// The aggregate of one tensor in which no chunk is capped.
pub fn expected(case: &Case, values: &Vectors) -> Vec<f64> {
    let f = case.f as usize;
    let clipped = clipped(values, case.clip);
    let n = clipped.len();
    let middle = |c: &mut Vec<f64>| (c[(n - 1) / 2] + c[n / 2]) / 2.0;
    let trimmed = |c: &mut Vec<f64>| c[f..n - f].iter().sum::<f64>() / (n - 2 * f) as f64;
    match case.rule {
        Rule::Mean => mean(&clipped.iter().collect::<Vec<_>>()),
        Rule::FilteredMean => filtered_mean(&clipped, f),
        Rule::Median => by_coordinate(&clipped, middle),
        Rule::TrimmedMean => by_coordinate(&clipped, trimmed),
        Rule::Krum => krum(&mixed(&clipped, f), f, 1),
        Rule::MultiKrum => krum(&mixed(&clipped, f), f, n - f),
    }
}

/// The updates of most tests: eleven honest ones, and two that are longer and have another
/// direction.
fn updates(layout: &Layout) -> Vectors {
    let mut values = honest(layout, 13, 70);
    for x in &mut values[4] {
        *x *= -3.0;
    }
    for x in &mut values[9] {
        *x = 5.0 * *x + 2.0;
    }
    values
}

#[track_caller]
fn assert_near(found: &[f32], expected: &[f64], tolerance: f64) {
    let error = distance(&wide(found), expected) / norm(expected);
    assert!(error < tolerance, "relative error {error}");
}

#[test]
fn every_rule_matches_its_reference_in_each_tensor() {
    let layout = Layout::new([("a", 300), ("b", 31)]);
    let mut values = updates(&layout);
    // An outlier in one tensor only.
    for x in &mut values[0][300..] {
        *x *= -1.5;
    }
    let vectors = dense(&layout, &values);
    for case in all_cases(3) {
        let (out, _) = aggregate(&case, &layout, &vectors);
        for tensor in layout.tensors() {
            let part = |v: &Vector| v.values(&layout)[tensor.range.clone()].to_vec();
            let expected = expected(&case, &vectors.iter().map(part).collect());
            let error = distance(&wide(&out[tensor.range.clone()]), &expected) / norm(&expected);
            assert!(error < 1e-7, "{case:?} {}: relative error {error}", tensor.name);
        }
    }
}

/// Coefficients come from the clipped updates, and are applied to the capped ones.
#[test]
fn caps_follow_their_formula() {
    let layout = Layout::new([("a", 8 * CHUNK + 50)]);
    let mut values = honest(&layout, 5, 3);
    for v in &mut values {
        for x in &mut v[CHUNK..2 * CHUNK] {
            *x *= 0.01;
        }
    }
    for v in &mut values {
        for x in &mut v[..CHUNK] {
            *x *= 1.5;
        }
    }
    for (cheater, chunk) in [(1, 0..CHUNK), (1, 8 * CHUNK..8 * CHUNK + 50), (3, CHUNK..2 * CHUNK)] {
        for x in &mut values[cheater][chunk] {
            *x = 5.0 * x.signum();
        }
    }
    let vectors = dense(&layout, &values);
    let values: Vectors = vectors.iter().map(|v| v.values(&layout)).collect();
    let typical = median(&values.iter().map(|v| norm(v)).collect::<Vec<_>>());
    let capped = capped(&clipped(&values, Clip::Equal), typical);
    for rule in [Rule::FilteredMean, Rule::MultiKrum, Rule::Median] {
        let case = Case::new(rule, 2);
        let (out, stats) = aggregate(&case, &layout, &vectors);
        assert_eq!(stats.peers.iter().map(|update| update.capped_chunks).sum::<u64>(), 2);
        let mut expected = by_coordinate(&capped, |column| column[2]);
        if rule != Rule::Median {
            let weight = |i: usize| stats.peers[i].weight.expect("a sum") / stats.peers[i].clip;
            let at = |k: usize| (0..5).map(|i| weight(i) * capped[i][k]).sum();
            expected = (0..out.len()).map(at).collect();
        }
        assert_near(&out, &expected, 1e-7);
    }
}

#[test]
fn statistics_match_the_updates() {
    let layout = Layout::new([("a", 700), ("b", 31)]);
    let vectors = dense(&layout, &updates(&layout));
    for case in all_cases(3) {
        let (_, stats) = aggregate(&case, &layout, &vectors);
        let AggregationStats { peers, elements, .. } = stats;
        assert!(peers.is_sorted_by(|a, b| a.peer < b.peer) && elements == 731);
        for (update, vector) in peers.iter().zip(&vectors) {
            let values = vector.values(&layout);
            assert!((update.norm / norm(&values) - 1.0).abs() < 1e-12);
        }
    }
}

#[test]
fn without_byzantine_weight_every_rule_is_the_weighted_mean() {
    let layout = Layout::new([("a", 400)]);
    let vectors = dense(&layout, &updates(&layout));
    let weights: Vec<u64> = (1..=13).collect();
    let term = |(v, w): (&Vector, &u64)| scaled(&v.values(&layout), *w as f64 / 7.0);
    let terms: Vectors = vectors.iter().zip(&weights).map(term).collect();
    for case in all_cases(0) {
        let (out, _) = case.run(&layout, &weighted(&vectors, &weights));
        assert_near(&out, &mean(&terms.iter().collect::<Vec<_>>()), 1e-7);
    }
}

/// Mixing turns these points into 0.5, 0.5 and 3, which have the Krum scores 0, 0 and 6.25.
#[test]
fn results_match_an_example_computed_by_hand() {
    let layout = Layout::new([("a", 1)]);
    let vectors = dense(&layout, &[vec![0.0], vec![1.0], vec![5.0]]);
    for (rule, expected) in
        [(Rule::Mean, 2.0), (Rule::Median, 1.0), (Rule::Krum, 0.5), (Rule::MultiKrum, 0.5)]
    {
        assert_eq!(aggregate(&Case::bare(rule, 1), &layout, &vectors).0, [expected], "{rule:?}");
    }
}

/// Vectors of 2^30 units with distances of one unit. A Gram matrix in f64 cannot distinguish them.
#[test]
fn krum_resolves_distances_that_an_inexact_gram_matrix_cannot() {
    let elements = 4096;
    let layout = Layout::new([("a", elements)]);
    let base: Vec<f64> = super::updates::noise(3, elements)
        .iter()
        .map(|x| (x * 8_388_000.0).round() + if *x > 0.0 { 1.0 } else { -1.0 })
        .collect();
    // Each vector differs from the base in this many elements, by one unit. The last one is the
    // farthest from each of the others, so mixing leaves it out.
    let moved = |count: usize, first: usize| {
        let mut v = base.clone();
        for x in &mut v[first..first + count] {
            *x += 1.0;
        }
        v
    };
    let values: Vectors =
        vec![moved(9, 0), moved(7, 100), moved(1, 200), moved(8, 300), moved(12, 400)];
    let config = Case::bare(Rule::Krum, 1);
    let (_, stats) = aggregate(&config, &layout, &dense(&layout, &values));
    let coefficients = Vec::from_iter(stats.peers.iter().filter_map(|update| update.weight));
    assert_eq!(coefficients, [0.25, 0.25, 0.25, 0.25, 0.0]);
    // The squared distance from the third vector is the number of elements that differ.
    let found = [10.0, 8.0, 0.0, 9.0, 13.0];
    // The distances that f64 inner products would give.
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let naive = |v: &Vec<f64>| {
        let other = &values[2];
        dot(v, v) + dot(other, other) - 2.0 * dot(v, other)
    };
    let worst = [0, 1, 3, 4].map(|i| (naive(&values[i]) - found[i]).abs() / found[i]);
    assert!(worst.iter().any(|e| *e > 1.0), "{worst:?}");
}
