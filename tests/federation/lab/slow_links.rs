//! Four members on slow links, with the rounds that `genesis new --mbit` chooses for those links.
//! scripts/test-slow-links.sh describes the options, and docs/results/2026-12-26-slow-links.md has
//! measurements.

use std::collections::BTreeMap;
use std::time::Instant;
use std::{env, fs};

use neuroshard::history::History;
use neuroshard::protocol::Offence;
use rustix::process::Signal;

use super::Role::{Node, Trainer};
use super::{GENESIS, Lab, Site, create_genesis, netlab, switch};

const ANNA: Site = Site { name: "anna", host: "n1" };
const DAVID: Site = Site { name: "david", host: "n4" };
const ALL: [Site; 4] =
    [ANNA, Site { name: "ben", host: "n2" }, Site { name: "clara", host: "n3" }, DAVID];

/// A model of a million weights, whose updates have a byte per weight. Spans are two rounds long.
const SETTINGS: &str = "model.width=192 model.layers=2 model.heads=4 model.kv_heads=2 \
    model.ffn=512 model.vocab=512 train.seq_len=16 train.batch_sequences=1 train.steps=100000 \
    train.eval_sequences=2 optim.kind=adamw optim.schedule=constant codec.kind=int8 \
    federation.span_steps=20";
const START_TRAINER: &[&str] = &["train", "--node", "member", "--set", "device.threads=1"];
/// Packet headers, acknowledgements and consensus may add this much to the updates.
const MAX_OVERHEAD: f64 = 0.3;

#[test]
#[ignore = "needs the network lab: scripts/test-slow-links.sh"]
fn every_round_counts_and_audits_finish() {
    let (mbit, rounds, percent) = (option("MBIT"), option("ROUNDS"), option("AUDIT_PERCENT"));
    let lab = &Lab::new(&ALL);
    lab.step("genesis for these links", || start(lab, mbit, percent));
    // Twice the time that three updates take, and some for the trainers.
    let round_s = 50 / mbit + 5;
    lab.step("every round counts with every member", || count_rounds(lab, rounds, round_s));
    if percent > 0 {
        lab.step("a member that cheats is convicted", || convict(lab, round_s));
    }
}

fn option(name: &str) -> u64 {
    env::var(name).unwrap().parse().unwrap()
}

fn start(lab: &Lab, mbit: u64, audit_percent: u64) {
    switch(&["set", "all", "delay=10", &format!("rate={mbit}")]);
    let settings = format!("{SETTINGS} federation.audit_percent={audit_percent}");
    // Faster trainers would get longer rounds, which need more processor time and test no more.
    let links = [format!("--mbit={mbit}"), format!("--tokens-per-s={}", 2 * mbit)];
    println!("{}", create_genesis(&ALL, &settings.split(' ').collect::<Vec<_>>(), &links));
    for site in ALL {
        lab.start(site, Node, &["node", "--dir", "member", "--genesis", GENESIS]);
        lab.start(site, Trainer, START_TRAINER);
    }
}

fn count_rounds(lab: &Lab, rounds: u64, round_s: u64) {
    let is_audited = option("AUDIT_PERCENT") > 0;
    // The counters are read when Anna has just seen a round close. By then, little is in flight.
    let mut seen = 0;
    let (status, received) = lab.wait_for(rounds * round_s, "the rounds close", || {
        let (status, received) = (ANNA.status()?, received_bytes());
        let is_fresh = std::mem::replace(&mut seen, status.exchange) < status.exchange;
        let has_audit = status.audits.attestations > 0 || !is_audited;
        (is_fresh && status.exchange >= rounds && has_audit).then_some((status, received))
    });
    status.exchanges.iter().for_each(|done| println!("{}", done.line(|id| status.name(id))));
    assert_eq!(status.exchanges.len() as u64, status.exchange);
    for done in &status.exchanges {
        assert_eq!((done.counted.len(), &done.skipped), (ALL.len(), &None), "{done:?}");
    }
    let history = History::new(&ANNA.path("member/spool/history"));
    let first = history.require_closed(history.exchanges().unwrap()[0]).unwrap();
    let update = first.updates[0].receipt.result.update.size_bytes;
    let updates = status.exchange * (ALL.len() as u64 - 1) * update;
    let attestations = status.audits.attestations;
    println!("{attestations} audits have finished; each member needs {updates} bytes of updates");
    for (host, bytes) in received {
        let ratio = bytes as f64 / updates as f64;
        println!("{host} has received {bytes} bytes, {ratio:.3} times that");
        assert!((0.7..1.0 + MAX_OVERHEAD).contains(&ratio), "{host}");
    }
}

fn convict(lab: &Lab, round_s: u64) {
    let (david, begun) = (lab.status(DAVID).member, Instant::now());
    lab.stop(DAVID, Trainer, Signal::TERM);
    fs::write(DAVID.log_path(Trainer), "").unwrap();
    lab.start(DAVID, Trainer, &[START_TRAINER, &["--lie", "false_step"]].concat());
    let since = lab.status(ANNA).exchange;
    let status = lab.wait_for(12 * round_s, "David is ejected", || {
        ANNA.status().filter(|status| status.is_ejected(david))
    });
    let (rounds, seconds) = (status.exchange - since, begun.elapsed().as_secs());
    println!("David is ejected {rounds} rounds and {seconds} s after it began to cheat");
    let convicted: Vec<_> = status.convictions.iter().map(|it| (it.id, it.offence)).collect();
    assert_eq!(convicted, [(david, Offence::FalseTraining)]);
}

/// The bytes of all frames that the switch has delivered to each host.
fn received_bytes() -> BTreeMap<String, u64> {
    let output = netlab("ctl").arg("stat").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let parse = |line: &str| {
        let [host, "sent", _, "received", bytes, ..] = line.split(' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some((host.to_owned(), bytes.parse().ok()?))
    };
    let received: BTreeMap<_, _> = text.lines().filter_map(parse).collect();
    assert_eq!(received.len(), ALL.len(), "{text}");
    received
}
