//! f cheaters may send any codes. The aggregate must stay near the honest updates.

use neuroshard_diloco::aggregate::{Clip, Rule};
use neuroshard_diloco::codec::{Codes, Layout, MAX_CODE, MAX_EXPONENT, MIN_EXPONENT};

use super::updates::{
    Case, Vector, aggregate, all_cases, dense, distance, honest, mean, noise, wide,
};

/// A cheater's update of one chunk.
fn cheater(layout: &Layout, exponent: i32, code: impl Fn(usize) -> i32) -> Vector {
    let mut codes = Codes::default();
    codes.push(exponent, (0..layout.elements()).map(code));
    Vector::of_blocks(vec![codes])
}

/// A cheater's update, for the number of the cheater.
type Attack<'a> = &'a dyn Fn(usize, &Layout) -> Vector;

/// Codes of about 10^30: 2^24 * 2^76.
const LARGE: i32 = 76;

#[test]
fn the_aggregate_stays_within_the_honest_spread() {
    let layout = Layout::new([("a", 60)]);
    let n = 16;
    let f = 3;
    let values = honest(&layout, n - f, 400);
    let centre = mean(&values.iter().collect::<Vec<_>>());
    let spread = values.iter().map(|v| distance(v, &centre)).fold(0.0, f64::max);
    let attacks: [(&str, Attack<'_>); 7] = [
        ("far, together", &|_, l| cheater(l, LARGE, |_| MAX_CODE)),
        ("far, apart", &|i, l| cheater(l, LARGE, move |k| if k % 3 == i { MAX_CODE } else { -7 })),
        ("as far as can be", &|i, l| cheater(l, MAX_EXPONENT, move |_| (i as i32 - 1) * MAX_CODE)),
        ("one element", &|_, l| cheater(l, LARGE, |k| if k == 5 { -MAX_CODE } else { 0 })),
        ("nothing", &|_, l| cheater(l, 0, |_| 0)),
        ("next to nothing", &|_, l| cheater(l, MIN_EXPONENT, |k| k as i32 % 2)),
        ("each ten times farther", &|i, l| cheater(l, 10 + 3 * i as i32, |k| k as i32 - 30)),
    ];
    for (name, attack) in attacks {
        for places in [[0, 1, 2], [13, 14, 15], [2, 7, 11]] {
            let mut vectors = dense(&layout, &values);
            for (i, &at) in places.iter().enumerate() {
                vectors.insert(at, attack(i, &layout));
            }
            for config in all_cases(f as u64) {
                // The mean has no protection, and the filtered mean relies on clipping.
                let is_bare = config.rule == Rule::Mean
                    || (config.rule, config.clip) == (Rule::FilteredMean, Clip::None);
                let out = wide(&aggregate(&config, &layout, &vectors).0);
                // Clipped honest updates move closer to the origin.
                let reach = match config.clip {
                    Clip::None => spread,
                    Clip::Equal => spread + 0.3 * distance(&centre, &vec![0.0; out.len()]),
                };
                let found = distance(&out, &centre);
                let holds = found <= 3.0 * reach;
                assert!(holds || is_bare, "{name} {places:?} {config:?}: {found} of {reach}");
            }
        }
    }
}

/// "A little is enough" (Baruch et al. 2019, arXiv:1902.06156) and inner product manipulation (Xie
/// et al. 2019, arXiv:1903.03936), with a search over their strength.
#[test]
fn the_aggregate_stays_within_the_honest_spread_under_omniscient_attack() {
    let layout = Layout::new([("a", 60)]);
    let values = honest(&layout, 11, 400);
    let centre = mean(&values.iter().collect::<Vec<_>>());
    let spread = values.iter().map(|v| distance(v, &centre)).fold(0.0, f64::max);
    let variance = |k: usize| values.iter().map(|v| (v[k] - centre[k]).powi(2)).sum::<f64>() / 11.0;
    let deviations: Vec<_> = (0..60).map(|k| variance(k).sqrt()).collect();
    for direction in [&deviations, &centre] {
        for strength in (-4..10).map(|power| 1.5_f64.powi(power)) {
            let mut all = values.clone();
            all.resize(16, centre.iter().zip(direction).map(|(c, d)| c - strength * d).collect());
            let (out, _) =
                aggregate(&Case::new(Rule::default(), 5), &layout, &dense(&layout, &all));
            let found = distance(&wide(&out), &centre);
            assert!(found <= 3.0 * spread, "strength {strength}: {found} of {spread}");
        }
    }
}

/// Updates with few common elements are far from each other. A short update is near to all of them,
/// and is mixed into everything, unless distances compare only directions.
#[test]
fn small_norm_cheaters_are_not_nearest_neighbors() {
    let layout = Layout::new([("a", 600)]);
    // The norms are about 24. The mean of many updates would have 2.4 in the direction of each.
    let signal: Vec<f64> = (0..600).map(|k| if k % 3 == 0 { 0.25 } else { -0.25 }).collect();
    let values: Vec<Vec<f64>> =
        (0..6).map(|i| noise(i, 600).iter().zip(&signal).map(|(x, s)| x + s).collect()).collect();
    let centre = mean(&values.iter().collect::<Vec<_>>());
    let attacks: [(&str, Attack<'_>); 3] = [
        ("backward", &|_, l| cheater(l, -4, |k| if k % 3 == 0 { -1 } else { 1 })),
        ("nothing", &|_, l| cheater(l, 0, |_| 0)),
        ("next to nothing", &|i, l| cheater(l, -60, move |k| (k + i) as i32 % 3 - 1)),
    ];
    for (name, attack) in attacks {
        let mut vectors = dense(&layout, &values);
        vectors.extend((0..2).map(|i| attack(i, &layout)));
        for (clip, is_owned) in [(Clip::Equal, false), (Clip::None, true)] {
            let config = Case { clip, ..Case::new(Rule::MultiKrum, 2) };
            let (out, outcome) = aggregate(&config, &layout, &vectors);
            let cheaters: f64 = outcome.peers[6..].iter().filter_map(|share| share.weight).sum();
            let found = distance(&wide(&out), &centre) / distance(&centre, &vec![0.0; 600]);
            // Limits: a third of all weight, which is what mixing can give to two cheaters.
            assert_eq!(cheaters > 0.3, is_owned, "{name} {clip:?}: {cheaters}");
            assert_eq!(found < 0.12, !is_owned, "{name} {clip:?}: {found}");
        }
    }
}

/// Honest updates with cosines of 0.15. Whatever the cheaters add to a copy of the honest mean,
/// they get at most their share of the weight, and all honest updates still count.
#[test]
fn the_filtered_mean_keeps_honest_updates_and_drops_outliers() {
    let layout = Layout::new([("a", 10_000)]);
    let mix = |a: &[f64], share: f64, seed: u64| -> Vec<f64> {
        a.iter().zip(noise(seed, a.len())).map(|(a, own)| share * a + own).collect()
    };
    let common = noise(0, 10_000);
    for (n, f) in [(4, 1), (16, 5)] {
        let mut values: Vec<_> = (1..=n - f).map(|seed| mix(&common, 0.42, seed)).collect();
        for (share, is_kept) in [(-0.42, false), (-0.05, false), (0.42, true), (1e3, true)] {
            values.truncate((n - f) as usize);
            values.resize(n as usize, mix(&common, share, 99));
            let (_, stats) =
                aggregate(&Case::new(Rule::default(), f), &layout, &dense(&layout, &values));
            for (i, update) in stats.peers.iter().enumerate() {
                let expected = if is_kept {
                    1.0 / n as f64
                } else {
                    f64::from(i < (n - f) as usize) / (n - f) as f64
                };
                let found = update.weight.expect("a sum") / update.clip;
                assert!((found - expected).abs() < 1e-9, "{n} {share} {i}: {found}");
            }
        }
    }
}

/// Negative control: the plain mean must fail where the other rules hold.
#[test]
fn one_cheater_controls_the_plain_mean() {
    let layout = Layout::new([("a", 60)]);
    let mut vectors = dense(&layout, &honest(&layout, 15, 400));
    vectors.push(cheater(&layout, LARGE, |_| MAX_CODE));
    let (out, outcome) = aggregate(&Case::bare(Rule::Mean, 5), &layout, &vectors);
    assert!(out.iter().all(|x| *x > 1e28));
    assert!(outcome.peers.iter().all(|share| share.weight == Some(1.0 / 16.0)));
    let (out, outcome) = aggregate(&Case::new(Rule::default(), 5), &layout, &vectors);
    assert!(out.iter().all(|x| x.abs() < 2.0));
    assert!(outcome.peers[15].clip < 1e-20);
}
