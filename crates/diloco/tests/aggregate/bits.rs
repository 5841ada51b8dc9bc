//! Results must not depend on order, threads or sharding.

use neuroshard_base::crypto::{Domain, Hash, PeerId};
use neuroshard_diloco::aggregate::{AggregationStats, Clip, Contribution, Rule};
use neuroshard_diloco::codec::{self, BLOCK, CHUNK, CodecKind, Layout, Update, UpdateId};

use super::updates::{Vector, aggregate, all_cases, dense, honest, inputs, noise};

fn layout() -> Layout {
    Layout::new([("a", 3), ("b", BLOCK + 5), ("c", 0), ("d", 2 * CHUNK)])
}

/// Nine updates with codes of 24, 10 and 1 bits. The first has a chunk above the cap.
fn mixed(layout: &Layout) -> Vec<Vector> {
    let mut values = honest(layout, 9, 40);
    for x in &mut values[0][3..3 + CHUNK] {
        *x *= 9.0;
    }
    let make = |(i, v): (usize, &Vec<f64>)| match i % 3 {
        0 => Vector::dense(layout, v, 0),
        1 => Vector::encoded(layout, v, CodecKind::Int2),
        _ => Vector::encoded(layout, v, CodecKind::Sign),
    };
    values.iter().enumerate().map(make).collect()
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|x| x.to_bits()).collect()
}

#[test]
fn results_are_independent_of_order_threads_and_shards() {
    let layout = layout();
    let vectors = mixed(&layout);
    let inputs = inputs(&vectors);
    let reversed: Vec<_> = inputs.iter().rev().copied().collect();
    let pools =
        [1, 3].map(|n| rayon::ThreadPoolBuilder::new().num_threads(n).build().expect("threads"));
    for case in all_cases(2).into_iter().filter(|case| case.clip == Clip::Equal) {
        let (one, stats) = pools[0].install(|| case.run(&layout, &inputs));
        let (three, other) = pools[1].install(|| case.run(&layout, &reversed));
        assert!(bits(&one) == bits(&three) && stats == other, "{case:?}");
        assert!(stats.peers[0].capped_chunks > 0, "{case:?}");
        let (aggregator, limits) = case.aggregator();
        let mut merged = AggregationStats::default();
        for (index, slab) in layout.slabs().iter().enumerate() {
            let mut out = vec![f32::NAN; slab.range.len()];
            let part = aggregator.aggregate_slab(limits, &layout, slab, &inputs, &mut out);
            merged.merge(&part.expect("decodes"));
            assert!(bits(&out) == bits(&one[slab.range.clone()]), "{case:?} {index}");
        }
        assert_eq!(merged, stats);
    }
}

/// An update that hides its packed blocks.
struct Unpacked<'a>(&'a Update<'a>);

impl Contribution for Unpacked<'_> {
    fn block(&self, index: usize, codes: &mut codec::Codes) -> Result<(), codec::Error> {
        self.0.block(index, codes)
    }
}

#[test]
fn packed_blocks_give_the_same_bits_as_their_codes() {
    check_packed(CodecKind::Sign);
    check_packed(CodecKind::Int2);
}

fn check_packed(kind: CodecKind) {
    // Tails that end inside a byte, inside a run, and in the last byte of a run.
    let layout = Layout::new([("a", 3), ("b", BLOCK + 5), ("c", 0), ("d", 2 * CHUNK + 126)]);
    let codec = codec::Config { kind }.codec();
    let author = PeerId::from_index(0);
    let id = UpdateId { job: Hash([0; 32]), round: 0, author };
    // Correlated values, with chunks of zeros and chunks above the cap.
    let encode = |member: usize| {
        let value = |i: usize| {
            let noise = (i * (2 * member + 3) * 7919 % 1009) as f32 + (i % 701) as f32 - 850.0;
            noise * [1.0, 0.0, 1.5, 9.0, 1.0][(i / codec::CHUNK + member) % 5]
        };
        let mut values: Vec<f32> = (0..layout.elements()).map(value).collect();
        codec::encode(codec.as_ref(), &layout, &id, &mut values).unwrap()
    };
    let bytes: Vec<_> = (0..5).map(encode).collect();
    let parse = |bytes| Update::parse(bytes, codec.as_ref(), &layout, &id).unwrap();
    let packed: Vec<_> = bytes.iter().map(|bytes| parse(bytes)).collect();
    let unpacked: Vec<_> = packed.iter().map(Unpacked).collect();
    for case in all_cases(2).into_iter().filter(|case| case.clip == Clip::Equal) {
        let (fast, stats) = case.run(&layout, &inputs(&packed));
        let (plain, expected) = case.run(&layout, &inputs(&unpacked));
        assert!(bits(&fast) == bits(&plain) && stats == expected, "{kind:?} {case:?}");
        assert!(stats.peers.iter().any(|update| update.capped_chunks > 0), "{case:?}");
    }
}

/// Golden results of all rules and both caps.
#[test]
fn rules_match_their_golden_hashes() {
    let layout = Layout::new([("a", CHUNK + 700), ("b", 3)]);
    let mut values = honest(&layout, 9, 11);
    for x in &mut values[2][CHUNK..] {
        *x *= 9.0;
    }
    let int2: Vec<_> =
        values.iter().map(|v| Vector::encoded(&layout, v, CodecKind::Int2)).collect();
    let dense = dense(&layout, &values);
    let mut all = Vec::new();
    for case in [0, 1, 2].into_iter().flat_map(all_cases) {
        for (vectors, lr_sum) in [(&dense, 0.0), (&dense, 0.1), (&int2, 0.0)] {
            let (aggregator, mut limits) = case.aggregator();
            let mut out = vec![0.0; CHUNK + 703];
            limits.lr_sum = lr_sum;
            aggregator.aggregate(limits, &layout, &inputs(vectors), &mut out).expect("decodes");
            all.extend(out.iter().flat_map(|x| x.to_le_bytes()));
        }
    }
    let hash = Hash::digest(Domain::Bench, &all).to_string();
    assert!(hash.starts_with("e9c4ca1c922f48c1abb881d851ad415c"), "{hash}");
}

/// Scaling by a power of two changes only exponents, so it must scale the result exactly.
#[test]
fn rules_are_scale_equivariant() {
    let layout = Layout::new([("a", 600)]);
    let values = honest(&layout, 9, 8);
    for config in all_cases(2) {
        let [plain, larger] = [0, 37].map(|shift| {
            let vectors: Vec<_> = values.iter().map(|v| Vector::dense(&layout, v, shift)).collect();
            aggregate(&config, &layout, &vectors).0
        });
        for (a, b) in plain.iter().zip(&larger) {
            assert_eq!(a * 2f32.powi(37), *b, "{config:?}");
        }
    }
}

/// Without clipping, a part that all updates share is also in the aggregate.
#[test]
fn rules_are_translation_equivariant() {
    let layout = Layout::new([("a", 50)]);
    let values = honest(&layout, 9, 18);
    let offset = noise(99, 50);
    for config in all_cases(2) {
        // Cosines depend on the origin.
        if config.clip != Clip::None || config.rule == Rule::FilteredMean {
            continue;
        }
        let plain = aggregate(&config, &layout, &dense(&layout, &values)).0;
        let moved: Vec<Vec<f64>> = values
            .iter()
            .map(|v| v.iter().zip(&offset).map(|(x, o)| x + 64.0 * o).collect())
            .collect();
        let moved = aggregate(&config, &layout, &dense(&layout, &moved)).0;
        for ((a, b), o) in plain.iter().zip(&moved).zip(&offset) {
            let error = f64::from(*b) - f64::from(*a) - 64.0 * o;
            assert!(error.abs() < 2e-5, "{config:?}: {a} {b} {o}");
        }
    }
}

/// The assignment of updates to peers changes only roundings.
#[test]
fn rules_are_permutation_invariant_up_to_rounding() {
    let layout = Layout::new([("a", 50)]);
    let values = honest(&layout, 9, 28);
    let mut rotated = values.clone();
    rotated.rotate_left(4);
    for config in all_cases(2) {
        let a = aggregate(&config, &layout, &dense(&layout, &values)).0;
        let b = aggregate(&config, &layout, &dense(&layout, &rotated)).0;
        for (a, b) in a.iter().zip(&b) {
            assert!((a - b).abs() < 1e-6, "{config:?}: {a} {b}");
        }
    }
}
