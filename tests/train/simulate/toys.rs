//! A thousand toys: properties that must always hold.

use std::collections::BTreeMap;

use neuroshard::simulate::{Ending, PeerStatus, Record, Scenario};
use rayon::ThreadPoolBuilder;
use rayon::prelude::*;

use crate::simulate::{bytes, draw, read, toy};

#[test]
fn a_thousand_scenarios_keep_what_must_hold() {
    let begun = std::time::Instant::now();
    let seen: Vec<_> = (0..1000u64).into_par_iter().map(one).collect();
    let mut all = BTreeMap::new();
    for statuses in seen {
        statuses.into_iter().for_each(|(what, n)| *all.entry(what).or_insert(0) += n);
    }
    // Each kind of event must happen, or these scenarios would test nothing.
    for what in ["Counted", "Rejected", "Straggler", "Silent", "Down", "stalled"] {
        assert!(all.get(what).is_some_and(|n| *n >= 40), "{what}: {all:?}");
    }
    println!("{all:?} in {:?}", begun.elapsed());
}

/// Runs and checks scenario `seed`. Returns how often each kind of event happened.
fn one(seed: u64) -> BTreeMap<String, u64> {
    let scenario = draw::scenario(seed);
    assert_eq!(scenario.validate(), Ok(()), "seed {seed}");
    let (outcome, records) = toy(&scenario);
    let text = bytes(&records);
    assert!(!text.contains("NaN") && !text.contains("inf"), "seed {seed}");
    let (clusters, last) = (scenario.members().count() as u64, records.last().unwrap());
    let budget = clusters * scenario.train.steps * scenario.tokens_per_step();
    match outcome.ending {
        Ending::Finished => assert!(last.tokens >= budget, "seed {seed}"),
        Ending::Diverged { exchange, .. } | Ending::Stalled { exchange } => {
            assert_eq!(last.exchange, exchange, "seed {seed}");
        }
    }
    assert!(records.iter().rev().skip(1).all(|record| record.tokens < budget), "seed {seed}");
    let mut before = None;
    let mut statuses = BTreeMap::new();
    for record in &records {
        check(seed, &scenario, record, before);
        before = Some(record);
        for peer in &record.peers {
            *statuses.entry(format!("{:?}", peer.fate)).or_insert(0) += 1;
        }
        let what = if record.counted == 0 { "stalled" } else { "moved" };
        *statuses.entry(what.to_owned()).or_insert(0) += 1;
    }
    if seed.is_multiple_of(5) {
        again(seed, &scenario, &text, outcome.outer_hash);
    }
    statuses
}

/// With another number of threads: the same bytes.
fn again(seed: u64, scenario: &Scenario, text: &str, hash: neuroshard::crypto::Hash) {
    let pool = ThreadPoolBuilder::new().num_threads(1 + (seed % 3) as usize).build().unwrap();
    let (outcome, records) = pool.install(|| toy(scenario));
    assert_eq!(bytes(&records), text, "seed {seed}");
    assert_eq!(outcome.outer_hash, hash, "seed {seed}");
}

fn check(seed: u64, scenario: &Scenario, record: &Record, before: Option<&Record>) {
    let count = |fate| record.peers.iter().filter(|peer| peer.fate == fate).count();
    let place = format!("seed {seed}, exchange {}", record.exchange);
    assert_eq!(record.exchange, before.map_or(0, |b| b.exchange + 1), "{place}");
    assert_eq!(record.rejected, count(PeerStatus::Rejected), "{place}");
    assert_eq!(record.members, record.peers.len() - count(PeerStatus::Down), "{place}");
    assert_eq!(record.counted, count(PeerStatus::Counted), "{place}");
    assert_eq!(record.aggregate_norm.is_some(), record.skipped.is_none(), "{place}");
    // All stakes are equal.
    let clusters = scenario.members().count();
    let f = scenario.protocol.byzantine_fraction.unwrap_or(if clusters < 4 { 0.0 } else { 0.3333 });
    let has_quorum = record.counted as f64 > 2.0 * f * clusters as f64 + 0.01;
    assert_eq!(has_quorum, record.skipped.is_none(), "{place}");
    for peer in &record.peers {
        let says_why = matches!(peer.fate, PeerStatus::Rejected | PeerStatus::Diverged);
        assert!(!says_why || peer.why.is_some(), "{place}: {peer:?}");
        if peer.fate == PeerStatus::Counted {
            assert!(peer.bytes.is_some() && peer.ready_s <= Some(record.time_s), "{place}");
        }
        // A span continues only from a counted update.
        if peer.span_start.is_some_and(|start| start < record.exchange) {
            let earlier = before.unwrap().peers.iter().find(|it| it.cluster == peer.cluster);
            let earlier = earlier.map(|it| (it.fate, it.span_start));
            assert_eq!(earlier, Some((PeerStatus::Counted, peer.span_start)), "{place}");
        }
    }
    let part = record.utilization;
    assert!((0.0..=1.0).contains(&part), "{place}: {part}\n{}", scenario.to_toml());
    let passed = before.is_none_or(|b| b.time_s <= record.time_s && b.tokens <= record.tokens);
    assert!(passed, "{place}");
}

const ATTACKERS: &str = r#"
scenario = { objective = "toy", eval_every = 0 }
toy = { parameters = 64 }
train = { steps = 60, batch_sequences = 4, seq_len = 32 }
outer = { inner_steps = 10 }
codec = { kind = "f32" }

[[clusters]]
count = 28

[[clusters]]
count = 4
attack = { kind = "sign_flip", strength = 5.0 }
"#;

/// The last loss as a fraction of the first.
fn loss_left(sets: &[&str]) -> f64 {
    let (outcome, records) = toy(&read(ATTACKERS, sets));
    assert!(records.iter().all(|record| record.skipped.is_none()));
    records.last().unwrap().eval_loss.unwrap() / outcome.first_loss.unwrap()
}

/// Most clusters are attackers, but they hold less than a third of the stake.
#[test]
fn stake_counts_and_not_heads() {
    let few = ["clusters.0.count=5", "clusters.1.count=9"];
    assert!(loss_left(&[&few[..], &["clusters.0.stake=5"]].concat()) < 0.2);
    assert!(loss_left(&few) > 1.0);
}
