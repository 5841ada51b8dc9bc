//! Four members on slow links, with the rounds that `federation create --mbit` chooses for those
//! links. scripts/lab/slow-links.sh describes the options.

use std::collections::BTreeMap;
use std::env;

use neuroshard_diloco::history::History;
use neuroshard_node::NodeStatus;
use neuroshard_protocol::Offence;

use super::Role::Trainer;
use super::{GENESIS, Lab, Site, create_genesis, netlab, switch};

const ANNA: Site = Site { name: "anna", host: "n1" };
const DAVID: Site = Site { name: "david", host: "n4" };
const ALL: [Site; 4] =
    [ANNA, Site { name: "ben", host: "n2" }, Site { name: "clara", host: "n3" }, DAVID];

/// A model of 265,000 weights, whose updates have a megabyte.
const SETTINGS: &str = "model.width=96 model.layers=2 model.heads=4 model.kv_heads=2 \
    model.ffn=192 model.vocab=512 train.seq_len=16 train.batch_sequences=1 train.steps=300000 \
    train.eval_sequences=2 optim.kind=adamw optim.schedule=constant codec.kind=f32 \
    federation.audit_percent=100";
const START_TRAINER: &[&str] =
    &["federation", "start", "member", "--only=trainer", "--set", "device.threads=1"];
/// Consensus messages and repeated ranges may add this much to the updates.
const MAX_OVERHEAD: f64 = 0.15;

#[test]
#[ignore = "needs the network lab: scripts/lab/slow-links.sh"]
fn every_round_counts_and_audits_finish() {
    let mbit = option("MBIT");
    let rounds = option("ROUNDS");
    let lab = &Lab::new(&ALL);
    // Twice the time that three updates take, and some for the trainers.
    let span_s = rounds * (50 / mbit + 5);
    lab.step("genesis for these links", || start(lab, mbit, rounds));
    lab.step("every round of the first spans counts with every member", || {
        count_rounds(lab, rounds, span_s);
    });
    lab.step("an audit needs only the updates", || audit(lab, span_s));
    if option("DISPUTE") > 0 {
        lab.step("the member that cheats is slashed and removed", || removal(lab, span_s));
    }
}

fn option(name: &str) -> u64 {
    env::var(name).unwrap().parse().unwrap()
}

/// A trainer skips rounds while it audits, so the first spans last for all counted `rounds`.
fn start(lab: &Lab, mbit: u64, rounds: u64) {
    switch(&["set", "all", "delay=10", &format!("rate={mbit}")]);
    let settings = format!("{SETTINGS} federation.span_steps={}", 10 * rounds);
    // Faster trainers would get longer rounds, which need more processor time and test no more.
    let links = [format!("--mbit={mbit}"), format!("--tokens-per-s={}", mbit.min(32))];
    let shown = create_genesis(&ALL, &settings.split(' ').collect::<Vec<_>>(), &links);
    assert!(shown.contains("each of 10 inner steps"), "{shown}");
    println!("{shown}");
    for site in ALL {
        lab.start_node(site, GENESIS, "");
        let attack: &[&str] = if site == DAVID { &["--cheat", "false_step"] } else { &[] };
        lab.start(site, Trainer, &[START_TRAINER, attack].concat());
    }
}

fn count_rounds(lab: &Lab, rounds: u64, span_s: u64) {
    let is_over = |status: &NodeStatus| status.round >= rounds;
    let status = lab.wait_for(span_s, "the rounds close", || ANNA.status().filter(is_over));
    for done in &status.rounds[..rounds as usize] {
        println!("{}", done.line(|id| status.name(id)));
        assert_eq!((done.counted.len(), &done.skipped), (ALL.len(), &None), "{done:?}");
    }
    check_traffic(&status);
}

fn audit(lab: &Lab, span_s: u64) {
    let mut seen = u64::MAX;
    let status = lab.wait_for(4 * span_s, "a span is attested", || {
        let status = ANNA.status()?;
        // Right after a close, few bytes of the next round have been sent.
        let has_closed = std::mem::replace(&mut seen, status.round) < status.round;
        (has_closed && status.audits.attestations > 0).then_some(status)
    });
    println!("{} attestations after {} rounds", status.audits.attestations, status.round);
    check_traffic(&status);
}

/// Compares what each host has received since the start with the other members' counted updates.
fn check_traffic(status: &NodeStatus) {
    let received = received_bytes();
    let history = History::new(&ANNA.path("member/spool/history"));
    let closed = history.rounds().unwrap().into_iter().flat_map(|n| history.closed(n).unwrap());
    let update = closed.flat_map(|closed| closed.updates).next().unwrap();
    let update_bytes = update.receipt.result.update.size_bytes;
    for site in ALL {
        let own = site.status().unwrap();
        let payload: u64 = own.members.iter().map(|member| member.received_bytes).sum();
        let counted = status.rounds.iter().flat_map(|done| &done.counted);
        let updates = counted.filter(|author| **author != own.member).count() as u64;
        let [payload, frames] = [payload, received[site.host]]
            .map(|bytes| bytes as f64 / (updates * update_bytes) as f64);
        let name = site.name;
        println!("{name}: {updates} x {update_bytes} B; payload {payload:.3}, frames {frames:.3}");
        // The updates of the open round may have arrived too.
        let open = (ALL.len() - 1) as f64 / updates as f64;
        assert!(payload < 1.0 + open + MAX_OVERHEAD, "{name}");
    }
}

fn removal(lab: &Lab, span_s: u64) {
    let david = lab.status(DAVID).member;
    // Somebody draws a span with a probability of 70%. Each move of the dispute then takes a round
    // and a replay.
    let status = lab.wait_for(16 * span_s, "David is removed", || {
        ANNA.status().filter(|status| status.is_removed(david))
    });
    println!("removed in round {}", status.round);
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
