//! The jobs beside a node: a trainer that gives up waiting, a separate auditor, and an outsider who
//! audits the archive.

use std::fs;
use std::path::Path;

use neuroshard_diloco::history::History;
use serde_json::Value;

use super::Federation;
use crate::program::{ok, program};

/// Runs the program, which must exit with `code` and print all `words`. Returns its stdout.
#[track_caller]
fn exits(args: &[&str], code: i32, words: &[&str]) -> String {
    let output = program(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let errors = output.stderr;
    let all = format!("{text}{}", String::from_utf8_lossy(&errors));
    assert_eq!(output.status.code(), Some(code), "{args:?}: {all}");
    for word in words {
        assert!(all.contains(word), "{args:?}: no `{word}` in: {all}");
    }
    text
}

#[test]
fn an_auditor_job_replays_spans_and_an_idle_trainer_exits() {
    let mut federation = Federation::with(20, 2, &["federation.audit_percent=100"]);
    let author = federation.dir(0);
    let auditor = federation.dir(1);
    let train =
        ["federation", "start", &author, "--only=trainer", "--set=device.threads=1", "--idle=1"];
    let audit = ["federation", "start", &auditor, "--only=auditor", "--set=device.threads=1"];

    // Alone, the first node cannot commit a block, so no round closes.
    federation.start_node(0);
    federation.wait("the node has its spool", |this| this.path(0).join("spool/member").exists());
    let usage = ["idle: nothing to train", "\nallocation ", "waiting "];
    exits(&train, 85, &usage);

    // The second member has no trainer, but its node draws by its grant.
    federation.start_node(1);
    federation.wait("the node has its spool", |this| this.path(1).join("spool/member").exists());
    exits(&audit, 0, &["0 done, 0 failed"]);
    let contradiction = [
        "federation",
        "start",
        &author,
        "--only=trainer",
        "--set=device.threads=1",
        "--set=numerics.profile=f32",
    ];
    exits(&contradiction, 1, &["the federation decides", "numerics.profile"]);
    federation.start_trainer(0);
    let orders = federation.path(1).join("spool/audits.json");
    federation.wait("a span is drawn", |_| fs::read(&orders).is_ok_and(|list| list.len() > 2));
    federation.trainers[0] = None;
    federation.wait("its status", |this| this.shows(0, |it| it.audits.answer_seconds.is_some()));
    let own = ["federation", "start", &author, "--only=auditor", "--set=device.threads=1"];
    exits(&own, 0, &["challenges may still come", "answers within ", " --only auditor\n"]);
    let ranks = ["--ranks=2", "--set=parallel.oversubscribe=true"];
    exits(&[&audit, &ranks[..]].concat(), 0, &["audit of m0, rounds ", ": correct", " 0 failed"]);
    federation.wait("the ledger has the attestation", |this| {
        this.shows(0, |status| status.audits.attestations > 0)
    });
}

#[test]
fn an_outsider_finds_the_false_spans_in_an_archive() {
    // Every round needs the updates of all three members.
    let sets = [
        "federation.byzantine_fraction=0.3333",
        "federation.audit_percent=0",
        "federation.tokens=1152",
        "federation.span_steps=4",
        "federation.snapshot_rounds=4",
        "model.layers=2",
        "outer.inner_steps=1",
    ];
    let mut federation = Federation::with(21, 3, &sets);
    federation.start_node_with(0, &["--archive"]);
    for index in 1..3 {
        federation.start_node(index);
    }
    federation.start_trainer(2);
    federation.start_trainer(0);
    federation.start_cheater(1, &["--cheat=same_batch"]);
    let history = History::new(&federation.path(0).join("spool/history"));
    federation.wait("the run ends", |_| history.snapshots().unwrap().contains(&12));
    let node = federation.dir(0);
    let genesis = federation.genesis();

    // From the directory of a node, which supplies the chain.
    let audit = |more: &[&str], code, words: &[&str]| {
        let args = ["audit", &node, "--set=device.threads=1"];
        exits(&[&args, more].concat(), code, words)
    };
    audit(&["--sample=0"], 0, &["confirm 12 of 12 rounds", "m0, rounds 4 to 7 (4 batches)"]);
    audit(&["--member=m0"], 0, &["equal       m0, 3 spans in rounds 0 to 11"]);
    audit(&["--member=m1", "--at=10"], 1, &["DIFFERENT   m1, rounds 8 to 11", "has the loss"]);
    audit(&["--member=nobody"], 2, &["--member", "--sample 0"]);
    let ranks = ["--sample=7", "--json", "--ranks=2", "--set=parallel.oversubscribe=true"];
    let report: Value = serde_json::from_str(&audit(&ranks, 1, &[])).unwrap();
    let spans = report["spans"].as_array().unwrap();
    assert_eq!(spans.len(), 7);
    assert!(spans.iter().all(|span| (span["member"] != "m1") == (span["replay"] == "equal")));

    let chain = federation.temp.path().join("chain").display().to_string();
    ok(&["ledger", "export", &node, &chain]);
    federation.nodes.fill_with(|| None);
    a_copy_is_checked_against_the_chain(history.dir(), &genesis, &chain);
}

fn a_copy_is_checked_against_the_chain(dir: &Path, genesis: &str, chain: &str) {
    let history = History::new(dir);
    let dir = dir.to_str().unwrap();
    let audit = |more: &[&str], code, words: &[&str]| {
        let args = ["audit", dir, "--trust", genesis, "--member=m0"];
        exits(&[&args, more, &["--set=device.threads=1"]].concat(), code, words);
    };
    let audit_with = |chain: &str, flags: &[&str], code, words: &[&str]| {
        let copy = history.dir().join("chain");
        fs::copy(chain, &copy).unwrap();
        audit(flags, code, words);
        fs::remove_file(copy).unwrap();
    };
    audit(&["--at=5"], 2, &["there is no chain", "equal       m0, rounds 4 to 7"]);

    let foreign = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/formats/node/chain");
    audit_with(foreign, &["--at=5"], 2, &["history/chain: this is not the chain of"]);

    // Damage is never blamed on a member.
    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let closed = history.require_closed(4).unwrap();
    let update = history.update_path(closed.updates[0].receipt.result.update.hash);
    let damaged = "NOT CHECKED m0, rounds 4 to 7";
    for (file, words) in [(update, damaged), (history.snapshot_path(4), "contradicts")] {
        flip(&file);
        audit_with(chain, &["--at=5"], 2, &[words]);
        flip(&file);
    }

    // A record past the chain's end can neither frame a member nor extend its span.
    let mut appended = closed.clone();
    appended.plan.round = 14;
    history.add_round(&appended, |hash| Some(history.update_path(hash))).unwrap();
    audit_with(chain, &[], 2, &["equal       m0, 3 spans", "NOT CHECKED the other rounds"]);
    fs::remove_file(history.round_path(14)).unwrap();

    // Only the chain tells a forged receipt from a false one.
    let mut forged = closed.clone();
    for update in &mut forged.updates {
        update.receipt.result.losses[0] ^= 1;
    }
    history.add_round(&forged, |hash| Some(history.update_path(hash))).unwrap();
    audit(&["--at=5"], 1, &["there is no chain", "in round 4, step 5 has the loss"]);
    audit_with(chain, &["--at=5"], 2, &["rounds/000000000004 contradicts the chain"]);

    history.remove_round(4).unwrap();
    let words = ["missing     rounds 4 to 4", "NOT CHECKED m0, rounds 4 to 7"];
    audit_with(chain, &[], 2, &words);
}
