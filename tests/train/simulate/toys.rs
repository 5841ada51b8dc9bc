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
    for what in
        ["Counted", "Rejected", "Straggler", "Silent", "Crashed", "Down", "skipped", "moved"]
    {
        assert!(all.get(what).is_some_and(|n| *n >= 50), "{what}: {all:?}");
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
    let parts = scenario.outer.fragments as u64;
    let exchanges = scenario.train.steps / scenario.outer.inner_steps * parts;
    match &outcome.ending {
        Ending::Finished => assert_eq!(records.len() as u64, exchanges, "seed {seed}"),
        Ending::Diverged { exchange, .. } => assert_eq!(records.len() as u64, exchange + 1),
    }
    let mut before = None;
    let mut statuses = BTreeMap::new();
    for record in &records {
        check(seed, &scenario, record, before);
        before = Some(record);
        for peer in &record.peers {
            *statuses.entry(format!("{:?}", peer.fate)).or_insert(0) += 1;
        }
        let what = if record.skipped.is_some() { "skipped" } else { "moved" };
        *statuses.entry(what.to_owned()).or_insert(0) += 1;
    }
    if seed.is_multiple_of(5) {
        again(seed, &scenario, &text, outcome.outer_hash);
    }
    statuses
}

/// With another number of threads, and with one aggregation or one per cluster: the same bytes.
fn again(seed: u64, scenario: &Scenario, text: &str, hash: neuroshard::crypto::Hash) {
    let mut other = scenario.clone();
    other.scenario.replicas = !scenario.scenario.replicas;
    let pool = ThreadPoolBuilder::new().num_threads(1 + (seed % 3) as usize).build().unwrap();
    let (outcome, records) = pool.install(|| toy(&other));
    assert_eq!(bytes(&records), text, "seed {seed}");
    assert_eq!(outcome.outer_hash, hash, "seed {seed}");
}

fn check(seed: u64, scenario: &Scenario, record: &Record, before: Option<&Record>) {
    let count = |fate| record.peers.iter().filter(|peer| peer.fate == fate).count();
    let place = format!("seed {seed}, exchange {}", record.exchange);
    assert_eq!(record.exchange, before.map_or(0, |b| b.exchange + 1), "{place}");
    assert_eq!(record.rejected, count(PeerStatus::Rejected), "{place}");
    let away = count(PeerStatus::Crashed) + count(PeerStatus::Down);
    assert_eq!(record.members, record.peers.len() - away, "{place}");
    match &record.skipped {
        Some(why) => {
            assert!(!why.is_empty() && record.counted == 0, "{place}");
            assert_eq!(record.aggregate_norm, None, "{place}");
        }
        None => {
            assert_eq!(record.counted, count(PeerStatus::Counted), "{place}");
            assert!(record.counted > 0, "{place}");
            assert!(record.aggregate_norm.is_some_and(f64::is_finite), "{place}");
        }
    }
    for peer in &record.peers {
        let says_why = matches!(peer.fate, PeerStatus::Rejected | PeerStatus::Diverged);
        assert!(!says_why || peer.why.is_some(), "{place}: {peer:?}");
        let sent =
            matches!(peer.fate, PeerStatus::Rejected | PeerStatus::Straggler | PeerStatus::Counted);
        assert_eq!(sent, peer.bytes.is_some(), "{place}: {peer:?}");
        assert!(peer.cluster < scenario.members().count(), "{place}");
        if let Some(weight) = peer.weight {
            // The rule with trust restores the median norm. With equal norms, short updates become
            // up to 1,024 times longer. So a weight may be above 1.
            assert!((0.0..100.0 * 1024.0).contains(&weight), "{place}: {peer:?}");
        }
    }
    let part = record.utilization;
    assert!((0.0..=1.0).contains(&part), "{place}: {part}\n{}", scenario.to_toml());
    let passed = before.is_none_or(|b| b.time_s <= record.time_s && b.tokens <= record.tokens);
    assert!(passed, "{place}");
    let honest_and_well = scenario.clusters.iter().all(|group| {
        group.attack.is_none() && group.faults == Default::default() && group.leave_round.is_none()
    });
    if honest_and_well && scenario.round.deadline_s == 0.0 && record.skipped.is_none() {
        assert_eq!(record.counted, record.peers.len(), "{place}");
    }
}

const ATTACKERS: &str = r#"
scenario = { objective = "toy", replicas = true, eval_every = 0 }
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

/// Four groups of eight, redrawn in every exchange. All clusters are bitwise identical.
#[test]
fn clusters_learn_in_groups() {
    assert!(loss_left(&["round.group_size=8"]) < 0.2);
    let bare = ["aggregate.rule=mean", "aggregate.clip=none", "aggregate.mix=none"];
    assert!(loss_left(&[&["round.group_size=8"][..], &bare].concat()) > 0.2);
}

/// Most clusters are attackers, but they hold less than a third of the stake.
#[test]
fn stake_counts_and_not_heads() {
    let few = ["clusters.0.count=5", "clusters.1.count=9"];
    assert!(loss_left(&[&few[..], &["clusters.0.stake=5"]].concat()) < 0.2);
    assert!(loss_left(&few) > 1.0);
}
