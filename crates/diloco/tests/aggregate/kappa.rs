//! Checks `|F - mean_H|^2 <= kappa / |H| * sum_H |x_i - mean_H|^2` for every H of n - f updates
//! (Allouah et al. 2023, arXiv:2302.01772, definition 2 and table 1). It uses random updates, and
//! then changes them step by step to make the ratio larger.

use neuroshard_base::rng::{Address, Purpose};
use neuroshard_diloco::aggregate::Rule;
use neuroshard_diloco::codec::{Codes, Layout};

use super::updates::{Case, Vector, aggregate};

const N: usize = 10;
const D: usize = 2;

type Cloud = [[i32; D]; N];

fn subsets(size: usize) -> Vec<Vec<usize>> {
    let all = (0u32..1 << N).filter(|bits| bits.count_ones() as usize == size);
    all.map(|bits| (0..N).filter(|i| bits >> i & 1 == 1).collect()).collect()
}

/// The largest ratio over all sets H.
fn ratio(config: &Case, layout: &Layout, subsets: &[Vec<usize>], cloud: &Cloud) -> f64 {
    let vectors: Vec<Vector> = cloud
        .iter()
        .map(|x| {
            let mut codes = Codes::default();
            codes.push(0, x.iter().copied());
            Vector::of_blocks(vec![codes])
        })
        .collect();
    let out = aggregate(config, layout, &vectors).0;
    let of = |h: &Vec<usize>| {
        let mean: [f64; D] = std::array::from_fn(|k| {
            h.iter().map(|&i| f64::from(cloud[i][k])).sum::<f64>() / h.len() as f64
        });
        let far = |x: [f64; D]| x.iter().zip(&mean).map(|(x, m)| (x - m).powi(2)).sum::<f64>();
        let variance =
            h.iter().map(|&i| far(cloud[i].map(f64::from))).sum::<f64>() / h.len() as f64;
        // The aggregate is rounded to f32. So if all updates are equal, it may differ from them by
        // an ulp.
        far(std::array::from_fn(|k| f64::from(out[k]))) / (variance + 1e-3)
    };
    subsets.iter().map(of).fold(0.0, f64::max)
}

fn climb(config: &Case, f: usize, seed: u64, steps: u64) -> f64 {
    let layout = Layout::new([("a", D)]);
    let subsets = subsets(N - f);
    let draw = |index: u64, below: u64| {
        Address { seed, purpose: Purpose::Test, step: 1, index }.below(below) as i32
    };
    let mut cloud: Cloud =
        std::array::from_fn(|i| std::array::from_fn(|k| draw((i * D + k) as u64, 2001) - 1000));
    let mut best = ratio(config, &layout, &subsets, &cloud);
    for step in 0..steps {
        let at = 1000 + 8 * step;
        let mut other = cloud;
        let i = draw(at, N as u64) as usize;
        let j = draw(at + 1, N as u64) as usize;
        match draw(at + 2, 3) {
            0 => other[i] = other[j],
            1 => other[i][draw(at + 3, D as u64) as usize] += draw(at + 4, 401) - 200,
            _ => other[i] = std::array::from_fn(|k| draw(at + 5 + k as u64, 6001) - 3000),
        }
        let found = ratio(config, &layout, &subsets, &other);
        if found >= best {
            best = found;
            cloud = other;
        }
    }
    best
}

#[test]
fn every_rule_meets_its_kappa_bound() {
    for f in [1, 2, 3] {
        let r = f as f64 / (N - 2 * f) as f64;
        let krum = 6.0 * (1.0 + r);
        let mixed_krum = 8.0 * f as f64 / (N - f) as f64 * (krum + 1.0);
        for (rule, bound) in [
            (Rule::Krum, mixed_krum),
            (Rule::MultiKrum, mixed_krum),
            (Rule::Median, 4.0 * (1.0 + r).powi(2)),
            (Rule::TrimmedMean, 6.0 * r * (1.0 + r)),
        ] {
            let config = Case::bare(rule, f as u64);
            let found = (0..3).map(|seed| climb(&config, f, seed, 60)).fold(0.0, f64::max);
            assert!(found <= bound, "{rule:?} f={f}: {found} > {bound}");
            // The search must find large ratios. Otherwise this test proves nothing.
            assert!(found > 0.2 * r, "{rule:?} f={f}: {found}");
        }
    }
}
