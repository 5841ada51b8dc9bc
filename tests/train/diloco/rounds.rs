//! Rounds between clusters.

use std::sync::Arc;

use neuroshard::aggregate::Aggregator;
use neuroshard::codec::UpdateId;
use neuroshard::crypto::PeerId;
use neuroshard::diloco::{
    AdvanceOutcome, Cluster, Error, Exchange, InMemoryExchange, Optimizer, OuterState,
    OuterStepStats, Received, Rejection, RoundResult, UnsentWork, aggregate_round,
};
use neuroshard::train::StopReasons;
use neuroshard::{aggregate, codec, diloco};

use crate::diloco::federation::{Federation, Job, advance, averaging, ends};
use crate::diloco::reference;

/// Outer weights of all fragments, in the model's order.
fn outer_weights(cluster: &mut Cluster) -> Vec<f32> {
    let whole = neuroshard::diloco::weights_layout(&cluster.trainer().plan().dims);
    let mut weights = vec![f32::NAN; whole.elements()];
    let read: Result<(), Error> =
        cluster.with_outer_weights(|trainer| Ok(trainer.read_weights(&mut weights)?));
    read.unwrap();
    weights
}

fn local_weights(cluster: &Cluster) -> Vec<f32> {
    let whole = neuroshard::diloco::weights_layout(&cluster.trainer().plan().dims);
    let mut weights = vec![f32::NAN; whole.elements()];
    cluster.trainer().read_weights(&mut weights).unwrap();
    weights
}

fn same_bits(got: &[f32], want: &[f32], what: &str) {
    assert_eq!(got.len(), want.len(), "{what}");
    let off = got.iter().zip(want).position(|(g, w)| g.to_bits() != w.to_bits());
    assert_eq!(off, None, "{what}");
}

#[test]
fn plain_and_streaming_are_the_reference_to_the_bit() {
    let momentum = diloco::Config {
        inner_steps: 5,
        lr: Some(0.7),
        momentum: Some(0.9),
        ..diloco::Config::default()
    };
    let heavy = diloco::Config { optimizer: Some(Optimizer::HeavyBall), ..momentum.clone() };
    let streaming =
        diloco::Config { fragments: 3, overlap_steps: 2, blend: 0.5, ..momentum.clone() };
    let late = diloco::Config { fragments: 2, overlap_steps: 4, blend: 0.25, ..averaging(5) };
    for (name, sets, outer, peers) in [
        ("plain", &["numerics.profile=f32"][..], &momentum, 2),
        ("heavy ball, bf16", &["numerics.profile=bf16"], &heavy, 2),
        ("averaging, tied", &["numerics.profile=f32", "model.tied=true"], &averaging(4), 3),
        ("streaming", &["numerics.profile=f32"], &streaming, 2),
        ("streaming, bf16, tied", &["numerics.profile=bf16", "model.tied=true"], &late, 2),
    ] {
        let job = Job::new(sets);
        let mut federation = Federation::new(&job, outer, peers);
        federation.run(17, 17);
        let settings = job.settings(outer, peers);
        let (outer, local) = reference::train(&job, &settings, peers as usize, 17);
        let first = &mut federation.clusters[0];
        same_bits(&outer_weights(first), &outer, &format!("{name}: outer weights"));
        same_bits(&local_weights(first), &local, &format!("{name}: local weights"));
    }
}

#[test]
fn clusters_agree_after_every_round_and_learn() {
    for (profile, peers, outer) in [
        ("f32", 2, averaging(10)),
        ("bf16", 4, averaging(10)),
        (
            "bf16",
            2,
            diloco::Config {
                inner_steps: 8,
                lr: Some(0.4),
                momentum: Some(0.5),
                fragments: 2,
                overlap_steps: 3,
                blend: 0.5,
                ..diloco::Config::default()
            },
        ),
    ] {
        let job = Job::new(&[&format!("numerics.profile={profile}")]);
        let mut federation = Federation::new(&job, &outer, peers);
        federation.run(80, 80);
        // The federation compares the hashes round by round.
        let rounds = 80 / outer.inner_steps * outer.fragments as u64;
        assert_eq!(federation.hashes.len() as u64, rounds);
        assert!(federation.records.iter().all(|r| r.len() as u64 == rounds));
        let hash = federation.clusters[0].outer_hash();
        assert!(federation.clusters.iter().all(|c| c.outer_hash() == hash));
        let states = federation.state_hashes();
        assert_ne!(states[0], states[1], "clusters have read other data");
        for losses in &federation.losses {
            let (first, last) = ends(losses);
            assert!(last < first - 0.5, "{profile} {peers}: {first} {last}");
        }
        for record in federation.records.iter().flatten() {
            let sent = record.contributed.expect("everybody contributed");
            assert!(sent.pseudo_gradient_norm > 0.0 && record.moved.aggregate_norm > 0.0);
            assert_eq!(sent.pseudo_gradient_lag1.is_some(), record.round > 0);
            assert_eq!(record.moved.aggregate_lag1.is_some(), record.round > 0);
            let lags = [sent.pseudo_gradient_lag1, record.moved.aggregate_lag1];
            assert!(lags.into_iter().flatten().all(|c| c.abs() <= 1.0), "{record:?}");
            assert!(sent.bits_per_weight > 32.0 && sent.bits_per_weight < 33.0);
        }
    }
}

#[test]
fn sparse_updates_of_less_than_a_bit_learn_too() {
    let mut job = Job::new(&["numerics.profile=bf16"]);
    let sparse = codec::Config { kind: codec::CodecKind::TopK, ..Default::default() };
    job.codec = sparse.codec().unwrap().into();
    let outer = diloco::Config { inner_steps: 10, ..diloco::Config::default() };
    let settings = job.settings(&outer, 3);
    assert_eq!((settings.optimizer, settings.lr), (Optimizer::Sgd, 1.0), "as published");
    let mut federation = Federation::new(&job, &outer, 3);
    federation.run(80, 80);
    assert_eq!(federation.hashes.len(), 8);
    for losses in &federation.losses {
        let (first, last) = ends(losses);
        assert!(last < first - 0.2, "{first} {last}");
    }
    for sent in federation.records.iter().flatten().map(|r| r.contributed.unwrap()) {
        assert!(sent.bits_per_weight < 1.0 && sent.residual_norm > 0.0, "{sent:?}");
    }
}

#[test]
fn neither_the_order_of_clusters_nor_of_messages_shows() {
    let job = Job::new(&[]);
    let mut one = Federation::new(&job, &averaging(4), 3);
    one.run(8, 8);
    let mut other = Federation::new(&job, &averaging(4), 3);
    other.run_in_order(&[2, 0, 1], 8, 8);
    assert_eq!(one.state_hashes(), other.state_hashes());
    let mut clusters = Federation::new(&job, &averaging(4), 3).clusters;
    let mut received: Vec<Received> = Vec::new();
    let mut about = None;
    for cluster in &mut clusters {
        cluster.train(&job.loader, 4, &mut |_| ()).unwrap();
        let (which, bytes) = cluster.contribute(0).unwrap();
        received.push(Received { peer: cluster.peer(), weight: 1, bytes });
        about = Some(which);
    }
    let (about, layout) = (about.unwrap(), &clusters[0].fragment(0).layout);
    let settled = |order: [usize; 4]| {
        // One of them is duplicated.
        let received: Vec<_> = order.iter().map(|&i| received[i].clone()).collect();
        let codec = job.codec.as_ref();
        aggregate_round(&mut job.aggregator(), &about, codec, layout, &received).unwrap()
    };
    let want = settled([0, 1, 2, 2]);
    for order in [[2, 1, 0, 2], [1, 2, 0, 0], [1, 0, 1, 2]] {
        let got = settled(order);
        same_bits(&got.aggregate, &want.aggregate, "aggregate");
    }
}

#[test]
fn alone_with_averaging_it_is_plain_training_to_rounding() {
    // `outer - (outer - local)` is not `local`: the difference is rounded, and the codec rounds it
    // to 24 bits below the largest of its chunk. What that leaves is a residual, and enters the
    // next round. Seeds and data are the same, so all else is.
    let job = Job::new(&["numerics.profile=f32"]);
    let mut alone = Federation::new(&job, &averaging(5), 1);
    let mut plain = job.trainer();
    for round in 1..=4 {
        alone.run(20, 5 * round);
        for step in 5 * round - 5..5 * round {
            plain.step(&job.loader.batch(step).unwrap(), StopReasons::NONE).unwrap();
        }
        // The round is exchanged in the turns after its last step.
        while alone.records[0].len() < round as usize {
            alone.advance(0, 20);
        }
        let got = local_weights(&alone.clusters[0]);
        let mut want = vec![f32::NAN; got.len()];
        plain.read_weights(&mut want).unwrap();
        let far = got.iter().zip(&want).map(|(g, w)| f64::from((g - w).abs())).fold(0.0, f64::max);
        println!("round {round}: at most {far:e} apart");
        let bound = [0.0, 1.2e-7, 2e-6, 2e-5, 2e-5][round as usize];
        assert!(far <= bound, "round {round}: {far:e}");
    }
}

/// An exchange in which the update of one cluster arrives as `bytes`.
struct Tampered {
    inner: InMemoryExchange,
    whose: PeerId,
    bytes: Option<Arc<[u8]>>,
}

impl Exchange for Tampered {
    fn publish(&mut self, about: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), Error> {
        self.inner.publish(about, bytes)
    }

    fn collect(&mut self, about: &UpdateId) -> Result<Option<RoundResult>, Error> {
        let Some(RoundResult::Updates(mut all)) = self.inner.collect(about)? else {
            return Ok(None);
        };
        all.retain(|received| received.peer != self.whose);
        let (peer, weight) = (self.whose, 1);
        all.extend(self.bytes.clone().map(|bytes| Received { peer, weight, bytes }));
        Ok(Some(RoundResult::Updates(all)))
    }
}

/// An exchange whose other clusters have moved ahead of this one.
struct Ahead(Arc<OuterState>);

impl Exchange for Ahead {
    fn publish(&mut self, _: &UpdateId, _: &Arc<[u8]>) -> Result<(), Error> {
        Ok(())
    }

    fn collect(&mut self, _: &UpdateId) -> Result<Option<RoundResult>, Error> {
        let (outer, moved) = (self.0.clone(), OuterStepStats::NONE);
        Ok(Some(RoundResult::OuterState { outer, moved, is_counted: false }))
    }
}

#[test]
fn a_cluster_that_was_away_goes_on_from_the_round_of_the_others() {
    let job = Job::new(&[]);
    let cluster = &mut Federation::new(&job, &averaging(4), 1).clusters[0];
    let weights = vec![0.5; cluster.outer(0).weights().len()];
    let mut exchange = Ahead(Arc::new(OuterState::from_parts(3, weights.clone(), Vec::new())));
    let mut next = |cluster: &mut Cluster| {
        let rules = &mut [job.aggregator()];
        advance(cluster, 100, &job.loader, &mut exchange, rules, &mut |_| ()).unwrap()
    };
    assert!(matches!(next(cluster), AdvanceOutcome::Trained(last) if last.outcome.step == 4));
    assert_eq!(next(cluster), AdvanceOutcome::Published);
    assert!(cluster.update(0).is_some());
    assert!(matches!(next(cluster), AdvanceOutcome::Applied { .. }));
    // Three rounds of four steps are over.
    assert_eq!((cluster.steps_done(), cluster.outer(0).round()), (12, 3));
    assert_eq!(cluster.pseudo_gradient(0).unwrap(), vec![0.0; weights.len()]);
    // It learns the same again from there, so nothing may come twice.
    assert!(cluster.residual(0).values().iter().all(|&value| value == 0.0));
    assert!(matches!(next(cluster), AdvanceOutcome::Trained(last) if last.outcome.step == 16));
}

#[test]
fn an_update_that_does_not_count_is_named_and_not_lost() {
    let job = Job::new(&[]);
    let (about, whole) = {
        let cluster = &mut Federation::new(&job, &averaging(4), 3).clusters[1];
        cluster.train(&job.loader, 4, &mut |_| ()).unwrap();
        cluster.contribute(0).unwrap()
    };
    assert_eq!((about.round, about.fragment), (0, 0));
    let mut flipped = whole.to_vec();
    // The last value becomes a NaN.
    let end = flipped.len();
    flipped[end - 4..].copy_from_slice(&f32::NAN.to_le_bytes());
    for (what, bytes) in [
        ("absent", None),
        ("empty", Some(vec![])),
        ("truncated", Some(whole[..end - 1].to_vec())),
        ("longer", Some([&whole[..], &[0]].concat())),
        ("no number", Some(flipped)),
    ] {
        let mut federation = Federation::new(&job, &averaging(4), 3);
        let whose = PeerId::from_index(1);
        let mut told = 0;
        federation.run(8, 4);
        while federation.clusters.iter().any(|c| c.outer(0).round() == 0) {
            for i in 0..3 {
                let bytes = bytes.clone().map(Arc::from);
                let mut exchange =
                    Tampered { inner: federation.exchanges[i].clone(), whose, bytes };
                let (cluster, rules) = (&mut federation.clusters[i], &mut federation.rules[i]);
                if cluster.outer(0).round() == 1 {
                    continue;
                }
                let loader = &job.loader;
                let progress =
                    advance(cluster, 8, loader, &mut exchange, rules, &mut |_| ()).unwrap();
                if let AdvanceOutcome::Applied { rejected, record } = progress {
                    let named: Vec<_> = rejected.iter().map(|(peer, _)| *peer).collect();
                    assert_eq!(named.len(), usize::from(bytes_came(what)), "{what}");
                    assert!(named.iter().all(|peer| *peer == whose));
                    told += named.len();
                    assert_eq!(record.contributed.is_some(), i != 1, "{what}");
                }
            }
        }
        assert_eq!(told, 3 * usize::from(bytes_came(what)), "{what}");
        let hash = federation.clusters[0].outer_hash();
        assert!(federation.clusters.iter().all(|c| c.outer_hash() == hash), "{what}");
        // All that the cluster computed is in its residual, and none of it in the others'.
        let norm = |i: usize| {
            let values = federation.clusters[i].residual(0).values();
            values.iter().map(|x| f64::from(x * x)).sum::<f64>().sqrt()
        };
        assert!(norm(1) > 0.1 && norm(0) < 1e-4 && norm(2) < 1e-4, "{what}: {}", norm(1));
    }
}

#[test]
fn a_round_of_too_few_updates_passes_and_nothing_comes_twice() {
    let job = Job::new(&[]);
    let mut federation = Federation::new(&job, &averaging(4), 3);
    let krum = aggregate::Config { faulty: Some(2), ..Default::default() };
    for rules in &mut federation.rules {
        rules[0] = Aggregator::new(&krum).unwrap();
    }
    let before = federation.clusters[0].outer(0).weights().to_vec();
    let mut passed = 0;
    while federation.clusters.iter().any(|c| c.outer(0).round() == 0) {
        for i in 0..3 {
            let (cluster, rules) = (&mut federation.clusters[i], &mut federation.rules[i]);
            let exchange = &mut federation.exchanges[i];
            if cluster.outer(0).round() == 1 {
                continue;
            }
            let progress = advance(cluster, 8, &job.loader, exchange, rules, &mut |_| ());
            if let AdvanceOutcome::Skipped { record, why } = progress.unwrap() {
                assert_eq!((record.round, record.contributed), (0, None));
                assert_eq!(record.moved, diloco::OuterStepStats::NONE);
                assert!(why.contains("5 updates, and there are 3"), "{why}");
                passed += 1;
            }
        }
    }
    assert_eq!(passed, 3);
    for (i, cluster) in federation.clusters.iter().enumerate() {
        assert_eq!(cluster.outer(0).weights(), before);
        let norm = cluster.residual(0).values().iter().map(|x| f64::from(x * x)).sum::<f64>();
        // From the same weights, it learns the same again.
        assert_eq!(norm, 0.0, "cluster {i} keeps its steps");
        assert_eq!(cluster.outer_hash(), federation.clusters[0].outer_hash());
    }
    // With the rule that the number bears, the next round counts.
    for rules in &mut federation.rules {
        rules[0] = job.aggregator();
    }
    federation.run(8, 8);
    assert!(federation.clusters.iter().all(|c| c.outer(0).round() == 2));
    assert_ne!(federation.clusters[0].outer(0).weights(), before);
}

fn bytes_came(what: &str) -> bool {
    what != "absent"
}

#[test]
fn two_updates_of_one_cluster_do_not_count() {
    let job = Job::new(&[]);
    let mut clusters = Federation::new(&job, &averaging(4), 2).clusters;
    let mut sent = Vec::new();
    for cluster in &mut clusters {
        cluster.train(&job.loader, 4, &mut |_| ()).unwrap();
        sent.push(cluster.contribute(0).unwrap());
    }
    let (a, b) = (clusters[0].peer(), clusters[1].peer());
    let received = [(a, 0), (b, 1), (b, 0)].map(|(peer, i)| Received {
        peer,
        weight: 1,
        bytes: sent[i].1.clone(),
    });
    let (codec, layout) = (job.codec.as_ref(), &clusters[0].fragment(0).layout);
    let settled =
        aggregate_round(&mut job.aggregator(), &sent[0].0, codec, layout, &received).unwrap();
    assert_eq!(settled.rejected, [(b, Rejection::Several)]);
    assert_eq!(settled.outcome.peers.len(), 1);
    let none = aggregate_round(&mut job.aggregator(), &sent[0].0, codec, layout, &received[..0])
        .unwrap_err();
    assert!(none.to_string().contains("round 0"), "{none}");
}

#[test]
fn a_cluster_that_was_away_goes_on_with_the_others() {
    let job = Job::new(&[]);
    let mut federation = Federation::new(&job, &averaging(4), 2);
    // The second one is away for a round, and the first is the federation.
    let (mut first, mut second) = {
        let mut all = federation.clusters.drain(..);
        (all.next().unwrap(), all.next().unwrap())
    };
    for _ in 0..2 {
        first.train(&job.loader, 4, &mut |_| ()).unwrap();
        let delta = first.pseudo_gradient(0).unwrap();
        first.contribute(0).unwrap();
        first.apply(0, &delta).unwrap();
    }
    second.train(&job.loader, 3, &mut |_| ()).unwrap();
    second.contribute_nothing(0, UnsentWork::Kept).unwrap();
    let kept: f64 = second.residual(0).values().iter().map(|x| f64::from(x.abs())).sum();
    assert!(kept > 0.0);
    let moved = diloco::OuterStepStats {
        aggregate_norm: 1.0,
        aggregate_lag1: None,
        step_norm: 1.0,
        step_scale: 1.0,
    };
    let record = second.adopt(0, first.outer(0).clone(), moved).unwrap();
    assert_eq!((record.round, record.contributed), (1, None));
    second.skip(5);
    assert_eq!(second.steps_done(), 8);
    same_bits(&local_weights(&second), &local_weights(&first), "local weights");
    assert_eq!(second.next_action(12), Some(diloco::NextAction::Train { steps: 4 }));
    // A finished round is rejected, as are out-of-order calls.
    assert!(second.adopt(0, first.outer(0).clone(), moved).is_err());
    assert!(second.take_back(0).is_err());
    second.train(&job.loader, 4, &mut |_| ()).unwrap();
    second.contribute(0).unwrap();
    assert!(
        second.contribute(0).is_err() && second.contribute_nothing(0, UnsentWork::Dropped).is_err()
    );
    second.take_back(0).unwrap();
}
