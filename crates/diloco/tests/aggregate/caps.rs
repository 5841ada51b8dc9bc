//! No round may move a chunk much further than an honest update would, at real tensor sizes.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::aggregate::{
    Aggregator, CHUNK_CAP, Clip, Config, Input, RoundLimits, Rule, STEP_CAP,
};
use neuroshard_diloco::codec;
use neuroshard_diloco::codec::{CHUNK, CodecKind, Codes, Layout, Update, UpdateId};
use neuroshard_protocol::UpdateScale;

use super::updates::{Case, Vector, aggregate, all_cases, dense, honest, inputs, noise, wide};

const ID: UpdateId = UpdateId { job: Hash([1; 32]), round: 0, author: PeerId([0; 32]) };

/// Encoded updates of one tensor whose rows are chunks.
struct Round {
    layout: Layout,
    codec: Box<dyn codec::Codec>,
    updates: Vec<Vec<u8>>,
}

impl Round {
    fn new(kind: CodecKind, rows: usize) -> Self {
        let codec = codec::Config { kind }.codec();
        Self { layout: Layout::new([("w", rows * CHUNK)]), codec, updates: Vec::new() }
    }

    /// Adds an update: a common direction plus its `own` noise, each row times its `scale`.
    fn push(&mut self, own: u64, scale: impl Fn(usize) -> f32) {
        // The rows are windows into short random vectors, which is much faster than drawing all.
        let common = noise(0, 3 * CHUNK);
        let own = noise(1 + own, 3 * CHUNK);
        let mixed: Vec<f32> = common.iter().zip(own).map(|(c, o)| (0.5 * c + o) as f32).collect();
        let mut values = Vec::with_capacity(self.layout.elements());
        for row in 0..self.layout.elements() / CHUNK {
            let scale = scale(row);
            values.extend(mixed[row % (2 * CHUNK)..][..CHUNK].iter().map(|x| x * scale));
        }
        let bytes = codec::encode(self.codec.as_ref(), &self.layout, &ID, &mut values);
        self.updates.push(bytes.expect("finite"));
    }

    fn parse(&self, index: usize) -> Update<'_> {
        Update::parse(&self.updates[index], self.codec.as_ref(), &self.layout, &ID).expect("ours")
    }

    /// The row norms of an update.
    fn norms(&self, index: usize) -> Vec<f64> {
        let update = self.parse(index);
        let mut codes = Codes::default();
        let mut norms = Vec::new();
        for (index, block) in self.layout.blocks().iter().enumerate() {
            let mut values = vec![0.0; block.len()];
            update.block(index, &mut codes).expect("ours");
            codes.write_to(&mut values);
            norms.extend(chunk_norms(&values));
        }
        norms
    }

    /// The row norms of the aggregate, if one update may be Byzantine.
    fn aggregate(&self, config: Config) -> Vec<f64> {
        let updates: Vec<_> = (0..self.updates.len()).map(|i| self.parse(i)).collect();
        let input = |(i, update): (usize, _)| Input {
            scale: UpdateScale::FULL,
            is_exempt: false,
            peer: PeerId::from_index(i as u64),
            weight: 1,
            update,
        };
        let inputs: Vec<_> =
            updates.iter().map(|update| update as _).enumerate().map(input).collect();
        let mut out = vec![0.0; self.layout.elements()];
        let limits = RoundLimits { byzantine_weight: 1, lr_sum: 0.0 };
        Aggregator::new(&config).aggregate(limits, &self.layout, &inputs, &mut out).expect("valid");
        chunk_norms(&out)
    }
}

fn chunk_norms(values: &[f32]) -> Vec<f64> {
    let norm = |chunk: &[f32]| chunk.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt();
    values.chunks(CHUNK).map(norm).collect()
}

fn largest(norms: &[f64]) -> f64 {
    norms.iter().copied().fold(0.0, f64::max)
}

/// The cheater copies an honest update, so that it is a neighbour, and adds a spike to row 7.
#[test]
fn a_spike_in_a_4096_by_4096_matrix_is_capped() {
    for kind in [CodecKind::Sign, CodecKind::Int2] {
        let mut round = Round::new(kind, 4096);
        for own in 0..3 {
            round.push(own, |_| 1.0);
        }
        let honest = largest(&round.norms(0));
        round.push(0, |row| if row == 7 { 32.0 } else { 1.0 });
        let moved = largest(&round.aggregate(Config::default()));
        assert!(moved < 1.1 * honest, "{kind:?}: {moved} of {honest}");
        // Negative control: without caps the same rule lets the spike through.
        let moved = largest(&round.aggregate(Config { clip: Clip::None, ..Config::default() }));
        assert!(moved > 5.0 * honest, "{kind:?}: {moved} of {honest}");
    }
}

/// The spike is no larger than an honest chunk, but all else is tiny, so `equal` scales it up 64
/// times. A cap before the rescaling would not see it.
#[test]
fn rescaling_does_not_undo_the_cap() {
    let mut round = Round::new(CodecKind::Sign, 4096);
    for own in 0..2 {
        round.push(own, |_| 1.0);
    }
    round.push(0, |row| if row == 7 { 1.0 } else { 1e-4 });
    // The mean gives the cheater its full third.
    let mean = Config { clip: Clip::Equal, ..Config::plain_mean() };
    let moved = round.aggregate(mean)[7];
    let honest = round.norms(0)[7];
    assert!(moved < (2.0 + CHUNK_CAP) / 3.0 * honest, "{moved} of {honest}");
    assert!(moved > 0.9 * honest, "the attack must reach the cap: {moved} of {honest}");
}

/// An embedding in which every member has trained 20 common rows and 30 rare ones of its own. The
/// other 95% only decay, so the median chunk, across members or rows, is almost zero.
#[test]
fn rare_rows_keep_learning_and_unused_rows_are_bounded() {
    for kind in [CodecKind::Sign, CodecKind::Int2] {
        let mut round = Round::new(kind, 1000);
        for own in 0..4 {
            let is_trained = |row: usize| row < 20 || (row - 20) / 30 == own;
            round.push(own as u64, |row| if is_trained(row) { 1.0 } else { 1e-4 });
        }
        let trained = round.norms(0)[0];
        let moved = round.aggregate(Config::default());
        // Under the mean, all 120 rare rows would move by a quarter; the cap leaves 45% of that.
        let rare = moved[20..140].iter().sum::<f64>() / 120.0;
        assert!(rare > 0.1 * trained, "{kind:?}: {rare} of {trained}");
        round.updates.pop();
        round.push(0, |row| {
            if row == 900 {
                4.0
            } else if row < 50 {
                1.0
            } else {
                0.0
            }
        });
        let unused = round.aggregate(Config::default())[900];
        assert!(unused > 0.0 && unused < 0.2 * trained, "{kind:?}: {unused} of {trained}");
    }
}

/// Cheaters with just under half of the weight can raise the medians only to an honest value.
#[test]
fn every_rule_is_capped_and_the_medians_cannot_be_inflated() {
    let layout = Layout::new([("a", 40 * CHUNK + 100), ("norm", 64)]);
    let mut values = honest(&layout, 7, 5);
    for cheater in &mut values[4..] {
        for x in cheater.iter_mut() {
            *x *= 1e6;
        }
        for x in &mut cheater[..CHUNK] {
            *x *= 4.0;
        }
        for x in &mut cheater[40 * CHUNK..] {
            *x *= 20.0;
        }
    }
    let vectors = dense(&layout, &values);
    let rms =
        |values: &[f64]| (values.iter().map(|x| x * x).sum::<f64>() / values.len() as f64).sqrt();
    for case in all_cases(3).into_iter().filter(|case| case.clip != Clip::None) {
        let (out, stats) = aggregate(&case, &layout, &vectors);
        let out = wide(&out);
        for chunk in [0..CHUNK, 40 * CHUNK..40 * CHUNK + 100, out.len() - 64..out.len()] {
            let honest = values[..4].iter().map(|v| rms(&v[chunk.clone()])).fold(0.0, f64::max);
            assert!(rms(&out[chunk.clone()]) < 1.05 * CHUNK_CAP * honest, "{case:?} {chunk:?}");
        }
        let capped: Vec<u64> = stats.peers.iter().map(|update| update.capped_chunks).collect();
        assert_eq!(capped[..4], [0; 4], "{case:?}");
        assert!(capped[4..].iter().all(|chunks| *chunks >= 2), "{case:?}");
    }
}

/// Without Byzantine weight nothing else bounds an update.
#[test]
fn the_aggregate_is_capped_by_the_learning_rates() {
    let layout = Layout::new([("a", 2 * CHUNK + 9)]);
    let mut values = honest(&layout, 3, 1);
    for x in &mut values[2][CHUNK..] {
        *x *= 1e20;
    }
    let vectors: Vec<Vector> = dense(&layout, &values);
    let (mean, _) = aggregate(&Case::new(Rule::Mean, 0), &layout, &vectors);
    let limits = RoundLimits { byzantine_weight: 0, lr_sum: 0.5 };
    let mut out = mean.clone();
    let rule = Aggregator::new(&Config::default());
    let stats = rule.aggregate(limits, &layout, &inputs(&vectors), &mut out).expect("valid");
    assert_eq!((&out[..CHUNK], stats.capped_chunks), (&mean[..CHUNK], 2));
    for (norm, elements) in chunk_norms(&out)[1..].iter().zip([CHUNK as f64, 9.0]) {
        assert!((norm / (STEP_CAP * 0.5 * elements.sqrt()) - 1.0).abs() < 1e-6, "{norm}");
    }
}
