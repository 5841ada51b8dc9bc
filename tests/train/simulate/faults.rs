//! One fault or feature at a time.

use neuroshard::simulate::{Ending, PeerStatus, Record};

use crate::simulate::{read, toy};

/// Four clusters with 100 ms per step of 1,000 tokens, 10 steps per round, and the mean of all
/// updates.
const BASE: &str = r#"
[scenario]
objective = "toy"
[train]
steps = 100
batch_sequences = 10
seq_len = 100
[outer]
inner_steps = 10
lr = 1.0
momentum = 0.0
[codec]
kind = "f32"
[aggregate]
rule = "mean"
clip = "none"
mix = "none"
[network]
delay_ms = 0.0
[[clusters]]
count = 3
tokens_per_s = 10000.0
[[clusters]]
count = 1
tokens_per_s = 10000.0
"#;

fn records(sets: &[&str]) -> Vec<Record> {
    toy(&read(BASE, sets)).1
}

fn fates(records: &[Record], cluster: usize) -> Vec<PeerStatus> {
    let of = |record: &Record| record.peers.iter().find(|p| p.cluster == cluster).map(|p| p.fate);
    records.iter().filter_map(of).collect()
}

#[test]
fn time_is_computing_and_sending() {
    let all = records(&[]);
    // 256 f32, a header and a length; 3 copies at 1000 Mbit/s: some microseconds.
    assert!(all.iter().all(|r| r.utilization > 0.9999 && r.counted == 4));
    assert!((all[9].time_s - 10.0).abs() < 1e-3);
    // As if every update had 10 MB: 3 x 80 Mbit at 240 Mbit/s take a second, the same as the steps.
    let bytes = all[0].peers[0].bytes.unwrap() as f64;
    let scale = format!("network.scale={}", 1e7 / bytes);
    let all = records(&[&scale, "network.up_mbit=240"]);
    assert!((all[9].time_s - 20.0).abs() < 1e-3, "{}", all[9].time_s);
    assert!(all.iter().all(|r| (r.utilization - 0.5).abs() < 1e-3));
    assert_eq!(all[0].bytes_up, 4 * 3 * 10_000_000);
}

#[test]
fn with_overlap_sending_costs_no_time() {
    let bytes = records(&[])[0].peers[0].bytes.unwrap() as f64;
    let scale = format!("network.scale={}", 1e7 / bytes);
    // An exchange takes a second, and 5 steps take half a second.
    let slow = records(&[&scale, "network.up_mbit=240", "outer.overlap_steps=5"]);
    assert!((slow[8].time_s - slow[7].time_s - 2.0 + 0.5).abs() < 1e-3, "{:?}", slow[8].time_s);
    let fast = records(&[&scale, "network.up_mbit=1000", "outer.overlap_steps=5"]);
    assert!((fast[8].time_s - fast[7].time_s - 1.0).abs() < 1e-3);
    assert!(fast[5].utilization > 0.9999);
}

fn durations(records: &[Record]) -> Vec<u64> {
    let times: Vec<f64> = [0.0].into_iter().chain(records.iter().map(|r| r.time_s)).collect();
    times.windows(2).map(|pair| (pair[1] - pair[0]).round() as u64).collect()
}

fn span_starts(records: &[Record], cluster: usize) -> Vec<u64> {
    records.iter().filter_map(|record| record.peers[cluster].span_start).collect()
}

#[test]
fn a_slower_cluster_is_awaited() {
    let all = records(&["clusters.1.tokens_per_s=2500"]);
    assert_eq!(fates(&all, 3), [PeerStatus::Counted; 10]);
    assert_eq!(durations(&all), [4; 10]);
}

#[test]
fn a_straggler_is_awaited_ever_more_rarely_and_the_others_make_up_its_tokens() {
    let all = records(&["clusters.1.tokens_per_s=100"]);
    assert_eq!(fates(&all, 3), [PeerStatus::Straggler; 14]);
    // After the quorum, nodes wait for four usual exchanges and ten seconds.
    assert_eq!(durations(&all), [15, 15, 1, 15, 1, 1, 1, 15, 1, 1, 1, 1, 1, 1]);
    assert_eq!(all[13].tokens, 14 * 3 * 10_000);
    let patient = records(&["clusters.1.tokens_per_s=100", "protocol.slowest_round_s=30"]);
    assert_eq!(fates(&patient, 3), [PeerStatus::Counted; 10]);
}

#[test]
fn the_byzantine_fraction_sets_the_quorum() {
    let halves = ["clusters.0.count=2", "clusters.1.count=2", "clusters.1.tokens_per_s=100"];
    assert_eq!(durations(&records(&halves)), [100; 10]);
    let trusting = records(&[&halves[..], &["protocol.byzantine_fraction=0.2"]].concat());
    assert_eq!(trusting.iter().map(|r| r.counted).collect::<Vec<_>>(), [2; 20]);
}

#[test]
fn without_a_quorum_a_run_stalls() {
    let sets = ["clusters.0.count=2", "clusters.1.count=2", "clusters.1.leave_round=3"];
    let (outcome, all) = toy(&read(BASE, &sets));
    assert_eq!(outcome.ending, Ending::Stalled { exchange: 3 });
    assert_eq!((all[3].tokens, all[3].eval_loss), (all[2].tokens, all[2].eval_loss));
    // A trainer that never survives an exchange does not make the simulation run forever.
    let sets = ["clusters.0.faults={crashes_per_hour=1e6}"];
    assert_eq!(toy(&read(BASE, &sets)).0.ending, Ending::Stalled { exchange: 0 });
}

#[test]
fn weights_are_stakes_unless_every_update_is_trusted() {
    let weight = |f: &str| records(&["clusters.1.stake=2", f])[0].peers[3].weight.unwrap();
    assert!((weight("protocol.byzantine_fraction=0.1") - 0.4).abs() < 1e-6);
    assert!((weight("protocol.byzantine_fraction=0") - 0.25).abs() < 1e-6);
}

#[test]
fn a_span_ends_after_its_steps_and_drops_the_residual() {
    let short = records(&["protocol.span_steps=25", "codec.kind=top_k", "codec.k=2"]);
    assert_eq!(span_starts(&short, 0), [0, 0, 0, 3, 3, 3, 6, 6, 6, 9]);
    let endless = records(&["protocol.span_steps=1000000", "codec.kind=top_k", "codec.k=2"]);
    assert_eq!(span_starts(&endless, 0), [0; 10]);
    let residual = |all: &[Record], round: usize| all[round].peers[0].residual_norm.unwrap();
    assert_eq!(residual(&short, 2), residual(&endless, 2));
    assert!(residual(&short, 3) < 0.7 * residual(&endless, 3));
}

#[test]
fn a_crash_ends_the_span_and_nobody_waits_for_the_restart() {
    let all = records(&["clusters.1.faults={crashes_per_hour=1200.0,recover_s=1.5}"]);
    let last = fates(&all, 3);
    assert!(last.contains(&PeerStatus::Down) && last.contains(&PeerStatus::Counted), "{last:?}");
    for pair in all.windows(2) {
        let [before, peer] = [0, 1].map(|i| &pair[i].peers[3]);
        if peer.fate == PeerStatus::Counted {
            let continues = before.fate == PeerStatus::Counted && peer.crashes == 0;
            assert_eq!(peer.span_start == Some(pair[1].exchange), !continues, "{last:?}");
        } else {
            assert_eq!(durations(pair)[1], 1, "{last:?}");
        }
    }
}

#[test]
fn an_exchange_without_a_quorum_waits_for_restarts() {
    let (outcome, all) =
        toy(&read(BASE, &["clusters.0.faults={crashes_per_hour=3600.0,recover_s=86400.0}"]));
    assert_eq!(outcome.ending, Ending::Finished);
    assert!(all.iter().all(|record| record.counted >= 3));
    assert!(all.last().unwrap().time_s > 86_400.0 && outcome.utilization < 0.01);
}

#[test]
fn trainers_join_and_leave() {
    let all = records(&["clusters.1.join_round=3", "clusters.1.leave_round=6"]);
    let counted: Vec<usize> = all.iter().map(|r| r.counted).collect();
    assert_eq!(counted, [3, 3, 3, 4, 4, 4, 3, 3, 3, 3, 3, 3, 3]);
    assert_eq!(durations(&all), [1; 13]);
}

#[test]
fn a_run_can_outlast_the_ledgers_history() {
    assert_eq!(records(&["train.steps=1000", "outer.inner_steps=1"]).len(), 1000);
}

#[test]
fn a_mean_follows_attackers_and_the_default_does_not() {
    let attacker = "clusters.1.attack={kind=\"sign_flip\",strength=10.0}";
    let last = |sets: &[&str]| records(sets).last().unwrap().eval_loss.unwrap();
    let (honest, mean) = (last(&[]), last(&[attacker]));
    let robust =
        ["aggregate.rule=geometric_median", "aggregate.mix=nearest", "aggregate.clip=median"];
    let robust = last(&[&robust[..], &[attacker]].concat());
    assert!(mean > 10.0 * honest, "{honest} {mean}");
    assert!(robust < 1.5 * honest, "{honest} {robust}");
}
