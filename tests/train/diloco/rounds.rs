//! Spans and rounds between clusters.

use std::collections::BTreeSet;

use neuroshard_diloco::aggregate::{self, RoundLimits};
use neuroshard_diloco::codec::CodecKind::{F32, Int2, Sign};
use neuroshard_diloco::codec::Update;
use neuroshard_diloco::outer::{self, Received, aggregate_round};
use neuroshard_train::StopReasons;

use crate::diloco::federation::{Federation, Job, averaging, codec_of, flat_weights};
use crate::diloco::reference;
use crate::flat_weights::FlatWeights;

#[test]
fn plain_and_overlapped_spans_match_the_reference_bitwise() {
    let plain = outer::Config { lr: 0.7, momentum: Some(0.9), ..averaging(6) };
    let default = outer::Config { momentum: None, ..averaging(6) };
    let overlap = outer::Config { overlap_steps: 1, ..plain.clone() };
    let late = outer::Config { overlap_steps: 5, ..averaging(6) };
    let guarded = ["numerics.profile=grid", "train.guard_deviations=1.0", "train.guard_after=3"];
    for (name, sets, outer, codec) in [
        ("plain", &["numerics.profile=f32", "optim.kind=adamw"][..], &plain, F32),
        ("default momentum, spike guard", &guarded, &default, Int2),
        ("overlap, Muon", &["numerics.profile=f32", "optim.kind=muon"], &overlap, Int2),
        ("long overlap, tied", &["numerics.profile=grid", "model.tied=true"], &late, Sign),
    ] {
        let job = Job { codec: codec_of(codec), ..Job::new(sets) };
        let steps = outer.inner_steps;
        let mut federation = Federation { span: 3, ..Federation::new(&job, outer, 2) };
        federation.run(5);
        let settings = outer::Settings::new(outer).unwrap();
        let expected = reference::train(&job, &settings, 2, 3 * steps, 5 * steps);
        let found = &federation.outer.weights;
        let off = found.iter().zip(&expected).position(|(a, b)| a.to_bits() != b.to_bits());
        assert_eq!(off, None, "{name}");
    }
}

/// Error feedback: the updates lag behind the inner steps by the last quantization error alone.
#[test]
fn updates_carry_earlier_quantization_errors_and_overlapped_steps() {
    let job = Job { codec: codec_of(Sign), ..Job::new(&[]) };
    let outer = outer::Config { overlap_steps: 2, momentum: Some(0.5), ..averaging(4) };
    let mut federation = Federation::new(&job, &outer, 2);
    let mut sent = vec![0.0; federation.outer.weights.len()];
    federation.progress = Some(sent.clone());
    let norm = |values: &[f64]| values.iter().map(|it| it * it).sum::<f64>().sqrt();
    let mut unsent_shares = Vec::new();
    for round in 0..16 {
        federation.run(1);
        let cluster = &federation.clusters[0];
        let bytes = &federation.work[round][0].update.bytes;
        let id = cluster.update_id(round as u64);
        let update = Update::parse(bytes, job.codec.as_ref(), &cluster.partition().layout, &id);
        for (sum, value) in sent.iter_mut().zip(update.unwrap().to_dense().unwrap()) {
            *sum += f64::from(value);
        }
        let progress = federation.progress.as_ref().unwrap();
        let unsent: Vec<_> = progress.iter().zip(&sent).map(|(all, sent)| all - sent).collect();
        let local = flat_weights(cluster.inner());
        let anchor = cluster.anchor().unwrap();
        let lost = |i: usize| unsent[i] - f64::from(anchor[i] - local[i]);
        let lost: Vec<_> = (0..local.len()).map(lost).collect();
        assert!(norm(&lost) < 1e-4 * norm(progress), "round {round}: {}", norm(&lost));
        unsent_shares.push(norm(&unsent) / norm(progress));
    }
    assert!(unsent_shares[15] < 0.5 * unsent_shares[0], "{unsent_shares:?}");
}

#[test]
fn a_span_is_independent_of_its_clusters_earlier_work() {
    let job = Job { codec: codec_of(Sign), ..Job::new(&[]) };
    let mut used = Federation { span: 2, batches: 2, ..Federation::new(&job, &averaging(3), 2) };
    used.run(2);
    assert!(used.clusters[1].anchor().unwrap().iter().any(|value| *value != 0.0));
    let mut new = Federation { span: 2, batches: 2, ..Federation::new(&job, &averaging(3), 2) };
    new.outer = used.outer.clone();
    used.run(1);
    assert!(new.train(1, 2) == used.work[2][1]);
    let keys: BTreeSet<_> = used.work.iter().flatten().map(|work| work.key).collect();
    assert_eq!(keys.len(), 6);
}

#[test]
fn the_execution_key_depends_on_every_step_of_the_span() {
    let job = Job::new(&["optim.lr=1e-30", "optim.min_lr=0"]);
    // The weights do not move, so only the first round's gradients differ.
    let [one, other] = [1, 2].map(|batches| {
        let mut federation = Federation { batches, ..Federation::new(&job, &averaging(2), 1) };
        federation.run(1);
        federation.batches = 1;
        federation.train(0, 1)
    });
    assert_eq!(one.losses, other.losses);
    assert_ne!(one.key, other.key);
}

#[test]
fn clusters_learn_across_restarts_with_every_codec() {
    for (kind, bits) in [(F32, 33.0), (Int2, 2.5), (Sign, 1.5)] {
        let job = Job { codec: codec_of(kind), ..Job::new(&["numerics.profile=grid"]) };
        let outer = outer::Config { inner_steps: 10, ..Default::default() };
        let mut federation = Federation { span: 4, ..Federation::new(&job, &outer, 2) };
        federation.run(8);
        let mean = |losses: &[f64]| losses.iter().sum::<f64>() / losses.len() as f64;
        let first = &federation.work[0][0];
        let last = &federation.work[7][0];
        assert!(mean(&last.losses) < mean(&first.losses[..4]) - 0.5, "{kind:?} {:?}", last.losses);
        let per_weight = 8.0 * last.update.bytes.len() as f64 / job.plan.dims.parameters() as f64;
        assert!(per_weight < bits, "{kind:?} {per_weight}");
    }
}

#[test]
fn one_cluster_with_averaging_matches_plain_training_up_to_rounding() {
    // `outer - (outer - local)` is not `local`: the difference is rounded, and the codec rounds it
    // to 24 bits below the largest of its chunk. Seeds and data are the same, so all else is.
    let job = Job::new(&["numerics.profile=f32"]);
    let mut alone = Federation::new(&job, &averaging(5), 1);
    let mut plain = job.trainer();
    for (round, bound) in (0..).zip([1.2e-7, 2e-6, 2e-5, 2e-5]) {
        alone.run(1);
        for step in 5 * round..5 * round + 5 {
            plain.set_span_lr(job.plan.optim.learning_rate(step, job.plan.train.steps));
            plain.step(&job.loader.batch(step).unwrap(), StopReasons::NONE).unwrap();
        }
        let got = &alone.outer.weights;
        let mut want = vec![f32::NAN; got.len()];
        plain.read_weights(&mut want).unwrap();
        let far = got.iter().zip(&want).map(|(g, w)| f64::from((g - w).abs())).fold(0.0, f64::max);
        assert!(far <= bound, "round {round}: {far:e}");
    }
}

#[test]
fn aggregation_ignores_order_and_names_the_author_of_an_invalid_update() {
    let job = Job::new(&[]);
    let mut federation = Federation::new(&job, &averaging(2), 3);
    let [a, b, c] = [0, 1, 2].map(|i| federation.train(i, 0).update);
    let id = federation.clusters[0].update_id(0);
    let layout = &federation.clusters[0].partition().layout;
    let aggregate = |all: &[&Received]| {
        let all: Vec<_> = all.iter().copied().cloned().collect();
        let limits = RoundLimits::default();
        aggregate_round(&job.aggregator(), limits, &id, job.codec.as_ref(), layout, &all)
    };
    assert_eq!(aggregate(&[&c, &a, &b]).unwrap(), aggregate(&[&a, &b, &c]).unwrap());
    assert!(aggregate(&[&a, &b, &c, &c]).is_err());
    let end = c.bytes.len();
    for (what, bytes) in [
        ("empty", vec![]),
        ("truncated", c.bytes[..end - 1].to_vec()),
        ("longer", [&c.bytes[..], &[0]].concat()),
        ("no number", [&c.bytes[..end - 4], &f32::NAN.to_le_bytes()].concat()),
        ("another's", a.bytes.to_vec()),
    ] {
        let bad = Received { bytes: bytes.into(), ..c.clone() };
        let Err(outer::Error::Aggregate { source, .. }) = aggregate(&[&a, &bad, &b]) else {
            panic!("{what}: the update is accepted");
        };
        assert!(matches!(*source, aggregate::Error::Update { peer, .. } if peer == c.peer));
    }
    assert!(aggregate(&[]).unwrap_err().to_string().contains("round 0"));
}
