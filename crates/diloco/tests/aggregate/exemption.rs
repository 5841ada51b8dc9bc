//! Private updates that skip the filter for agreement: they count, and help no other update.

use neuroshard_diloco::aggregate::{AggregationStats, Input, Rule};
use neuroshard_diloco::codec::{CHUNK, Layout};
use neuroshard_protocol::UpdateScale;

use crate::updates::{Case, dense, honest, inputs, noise, weighted, wide};

fn layout() -> Layout {
    Layout::new([("a".to_owned(), 4 * CHUNK)])
}

/// The default rule, with exemptions for the first `private` inputs.
fn run(f: u64, private: usize, inputs: &[Input<'_>]) -> (Vec<f32>, AggregationStats) {
    let exempt = |(index, input): (usize, &_)| Input { is_exempt: index < private, ..*input };
    let inputs = Vec::from_iter(inputs.iter().enumerate().map(exempt));
    Case::new(Rule::FilteredMean, f).run(&layout(), &inputs)
}

fn kept(stats: &AggregationStats) -> Vec<f64> {
    stats.peers.iter().map(|update| update.kept).collect()
}

fn scaled(values: &[f64], factor: f64) -> Vec<f64> {
    values.iter().map(|x| x * factor).collect()
}

#[test]
fn an_update_that_differs_counts_only_if_it_is_exempt() {
    let layout = layout();
    let mut values = honest(&layout, 4, 1);
    values[0] = noise(99, layout.elements());
    let vectors = dense(&layout, &values);
    assert_eq!(kept(&run(1, 0, &inputs(&vectors)).1)[0], 0.0);
    for part in kept(&run(1, 1, &inputs(&vectors)).1) {
        assert!((part - 1.0).abs() < 1e-12, "{part}");
    }
}

#[test]
fn an_exempt_update_is_still_clipped_capped_and_scaled() {
    let layout = layout();
    let mut values = honest(&layout, 4, 1);
    let own = scaled(&values[0], -1.0);
    let mut with = |update: Vec<f64>, scale| {
        values[0] = update;
        let vectors = dense(&layout, &values);
        let mut inputs = inputs(&vectors);
        inputs[0].scale = scale;
        run(1, 1, &inputs)
    };
    let norm = |values: &[f32]| wide(values).iter().map(|x| x * x).sum::<f64>().sqrt();
    let usual = with(own.clone(), UpdateScale::FULL).0;
    let inflated = with(scaled(&own, 1e6), UpdateScale::FULL).0;
    assert!((norm(&inflated) / norm(&usual) - 1.0).abs() < 0.02);
    assert_eq!(kept(&with(own.clone(), UpdateScale(0)).1)[0], 0.0);
    assert_eq!(kept(&with(scaled(&own, 1e-6), UpdateScale::FULL).1)[0], 0.0);
    // All its norm in one chunk of sixteen.
    let layout = Layout::new([("a".to_owned(), 16 * CHUNK)]);
    let mut values = honest(&layout, 4, 1);
    values[0][CHUNK..].fill(0.0);
    let vectors = dense(&layout, &values);
    let mut inputs = inputs(&vectors);
    inputs[0].is_exempt = true;
    assert_eq!(Case::new(Rule::FilteredMean, 1).run(&layout, &inputs).1.peers[0].capped_chunks, 1);
}

/// I3. Members 0 and 1 are private, and 2 and 3 are audited cheaters. Each of the four sends an
/// honest update, a different one, one that half agrees, or the same harm as the others.
#[test]
fn an_exemption_raises_no_other_updates_coefficient_whatever_the_coalition_sends() {
    let layout = layout();
    let usual = honest(&layout, 9, 1);
    let harm = scaled(&usual[8], -1.0);
    let mut exemptions = 0;
    for choices in 0..4_u64.pow(4) {
        let mut values = usual.clone();
        for (member, update) in values.iter_mut().enumerate().take(4) {
            let other = noise(100 + member as u64, layout.elements());
            match choices >> (2 * member) & 3 {
                0 => {}
                1 => *update = other,
                2 => *update = update.iter().zip(other).map(|(a, b)| a + 0.7 * b).collect(),
                _ => update.clone_from(&harm),
            }
        }
        let vectors = dense(&layout, &values);
        // The four have a third of the weight, and then the private ones alone do.
        for (weights, f) in [([1, 1, 1, 1, 2, 2, 2, 1, 1], 4), ([3, 1, 1, 2, 1, 1, 1, 1, 1], 4)] {
            let inputs = weighted(&vectors, &weights);
            let [before, after] = [0, 2].map(|private| kept(&run(f, private, &inputs).1));
            let dilution = after
                .iter()
                .zip(&before)
                .skip(2)
                .find(|it| *it.1 > 0.0)
                .map_or(1.0, |(a, b)| a / b);
            assert!(dilution <= 1.0, "{choices}: {before:?} {after:?}");
            for member in 2..9 {
                assert!((after[member] - dilution * before[member]).abs() < 1e-12, "{choices}");
            }
            // No update has more than its weight divided by n - f.
            assert!(after.iter().all(|part| *part <= 12.0 / 8.0 + 1e-12), "{choices}: {after:?}");
            exemptions += usize::from(after[0] > before[0]);
        }
    }
    assert!(exemptions > 100, "{exemptions}");
}
