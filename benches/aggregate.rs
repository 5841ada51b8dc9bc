//! Aggregation throughput, including decoding: `cargo bench --bench suite -- aggregate`. It is
//! single-threaded, so times are core-seconds.
//!
//! Updates are encoded as peers send them. To save memory, a few blocks are repeated; this does not
//! change the work. As a test (`cargo test --benches`) every case runs once, with a tiny model.

use std::hint::black_box;
use std::time::Duration;

use criterion::{Criterion, Throughput};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_diloco::aggregate::{
    Aggregator, Clip, Config, Contribution, Input, RoundLimits, Rule,
};
use neuroshard_diloco::codec;
use neuroshard_diloco::codec::{BLOCK, Codec, Codes, Layout, Update, UpdateId, encode};
use neuroshard_protocol::UpdateScale;

/// An update that repeats a few blocks.
struct Repeated<'a> {
    update: Update<'a>,
    blocks: usize,
}

impl Contribution for Repeated<'_> {
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error> {
        self.update.block(index % self.blocks, codes)
    }
}

struct Case {
    name: &'static str,
    codec: codec::CodecKind,
    /// Magnitude of this update's own component, relative to the shared one.
    own: f32,
    peers: usize,
    blocks: usize,
    config: Config,
}

/// Blocks in a 125M-parameter model; `SLICE` is one rank's slice of a 1B model.
const SMALL: usize = 477;
const SLICE: usize = 64;

fn cases() -> Vec<Case> {
    let rule = |rule| Config { rule, ..Config::default() };
    let bare = |rule| Config { rule, clip: Clip::None, ..Config::default() };
    let case =
        |name, codec, own, peers, blocks, config| Case { name, codec, own, peers, blocks, config };
    let int2 = codec::CodecKind::Int2;
    let f32 = codec::CodecKind::F32;
    vec![
        case("default, int2", int2, 0.7, 4, SMALL, rule(Rule::default())),
        case("default, int2", int2, 0.7, 16, SLICE, rule(Rule::default())),
        case("default, int2", int2, 0.7, 64, SLICE / 4, rule(Rule::default())),
        case("plain mean, int2", int2, 0.7, 16, SLICE, Config::plain_mean()),
        case("default, sign", codec::CodecKind::Sign, 0.7, 16, SLICE, rule(Rule::default())),
        case("default, f32", f32, 1.0, 16, SLICE, rule(Rule::default())),
        case("trimmed mean, f32", f32, 1.0, 16, SLICE, bare(Rule::TrimmedMean)),
        case("median, f32", f32, 1.0, 64, SLICE / 8, bare(Rule::Median)),
    ]
}

/// Encoded updates of `blocks` blocks.
fn updates(case: &Case, codec: &dyn Codec, layout: &Layout) -> Vec<Vec<u8>> {
    let normal = |seed: u64| {
        let mut values = vec![0.0; layout.elements()];
        let first = Address { seed, purpose: Purpose::Test, step: 0, index: 0 };
        fill_normal(first, 1.0, &mut values);
        values
    };
    let common = normal(0);
    let one = |i: usize| {
        let mut values = normal(1 + i as u64);
        for (x, c) in values.iter_mut().zip(&common) {
            *x = case.own * *x + (1.0 - case.own) * c;
        }
        encode(codec, layout, &UPDATE_ID, &mut values).expect("finite")
    };
    (0..case.peers).map(one).collect()
}

const UPDATE_ID: UpdateId = UpdateId { job: Hash([1; 32]), round: 0, author: PeerId([9; 32]) };

fn bench(criterion: &mut Criterion, case: &Case) {
    let is_test = !std::env::args().any(|arg| arg == "--bench");
    let (repeat, blocks) = if is_test { (1, 2) } else { (8, case.blocks) };
    let codec = codec::Config { kind: case.codec }.codec();
    let short = Layout::new([("w", repeat * BLOCK)]);
    let layout = Layout::new([("w", blocks * BLOCK)]);
    let bytes = updates(case, codec.as_ref(), &short);
    let parse =
        |bytes| Update::parse(bytes, codec.as_ref(), &short, &UPDATE_ID).expect("an update");
    let repeated: Vec<_> =
        bytes.iter().map(|b| Repeated { update: parse(b), blocks: repeat }).collect();
    let input = |(i, update)| Input {
        peer: PeerId::from_index(i as u64),
        weight: 1,
        scale: UpdateScale::FULL,
        is_exempt: false,
        update,
    };
    let inputs: Vec<Input<'_>> =
        repeated.iter().map(|r| r as &dyn Contribution).enumerate().map(input).collect();
    let rule = Aggregator::new(&case.config);
    let limits = RoundLimits { byzantine_weight: (case.peers as u64 - 1) / 3, lr_sum: 1.0 };
    let mut out = vec![0.0; layout.elements()];

    let name =
        format!("aggregate/{} n={} {}M", case.name, case.peers, layout.elements() / 1_000_000);
    let mut group = criterion.benchmark_group(name);
    group.throughput(Throughput::Elements(layout.elements() as u64));
    group.bench_function("whole", |bencher| {
        bencher
            .iter(|| black_box(rule.aggregate(limits, &layout, &inputs, &mut out).expect("valid")));
    });
    group.finish();
}

pub fn main() {
    rayon::ThreadPoolBuilder::new().num_threads(1).build_global().expect("the first pool");
    let mut criterion = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        .configure_from_args();
    for case in &cases() {
        bench(&mut criterion, case);
    }
    criterion.final_summary();
}
