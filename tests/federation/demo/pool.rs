//! `neuroshard demo --pool`, and a pool as a member of a federation.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::NodeStatus;
use neuroshard_protocol::Offence;
use rustix::process::Signal;

use super::{Federation, Process, TIMEOUT, program};

#[test]
fn the_demo_grows_its_model_twice_and_marks_the_curve() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("demo");
    let log = temp.path().join("demo.log");
    let mut demo = program(&["demo", "--pool", "--dir"]);
    // Short steps, and so many that no machine can join too late.
    let settings = ["train.seq_len=8", "train.batch_sequences=2", "train.steps=1000000"];
    demo.arg(&dir).args(settings.map(|set| format!("--set={set}")));
    let mut demo = Process::start(&log, demo);
    let begun = Instant::now();
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    while read(dir.join("run/metrics.jsonl")).matches("grown_to").count() < 2 {
        let is_running = demo.0.try_wait().unwrap().is_none();
        assert!(is_running && begun.elapsed() < TIMEOUT, "no two growths in\n{}", read(log));
        sleep(Duration::from_millis(50));
    }
    demo.signal(Signal::TERM);
    assert_eq!(demo.0.wait().unwrap().code(), Some(85), "{}", read(log));
    assert_eq!(read(dir.join("run/index.html")).matches("<line class=\"event\"").count(), 2);
}

/// Enough for one of the two layers below, but not for both.
const MEMORY: &str = "--memory=60.5MiB";

/// A pool audits an ordinary member and is audited by it, loses a machine, and wins a dispute.
#[test]
fn a_pool_acts_as_an_ordinary_member() {
    let sets = [
        "federation.audit_percent=100",
        "model.width=96",
        "model.ffn=256",
        "model.layers=2",
        "model.tied=false",
        "model.cut_every=1",
        "train.seq_len=4",
    ];
    let mut federation = Federation::with(25, 2, &sets);
    for index in 0..2 {
        federation.start_node(index);
    }
    let mut leader = program(&["pool", "start", "--listen=127.0.0.1:0", MEMORY]);
    leader.args(["federation", "start", &federation.dir(0), "--only=trainer"]);
    leader.arg("--set=device.threads=1");
    federation.trainers[0] = Some(Process::start(&federation.path(0).join("trainer.log"), leader));
    federation.start_trainer(1);
    let log = |this: &Federation, index| {
        fs::read_to_string(this.path(index).join("trainer.log")).unwrap()
    };
    federation.wait("the pool waits", |this| log(this, 0).contains("do not fit on 1 machine"));
    let join = |this: &Federation, name: &str| {
        let invitation = this.path(0).join("trainer/pool/invitation").display().to_string();
        let args = ["join", &invitation, "--threads=1", "--name", name, MEMORY];
        let machine = Process::start(&this.path(0).join(format!("{name}.log")), program(&args));
        this.wait("it has a layer", |this| log(this, 0).contains(&format!("{name} has layer 1")));
        this.wait_until_counted(0);
        machine
    };
    let has_audited = |this: &Federation, auditor, author: &str| {
        let is_audit = |line: &str| line.contains(author) && line.contains(": correct");
        log(this, auditor).lines().any(is_audit)
    };
    let first = join(&federation, "first");
    federation.wait("audits in both directions", |this| {
        has_audited(this, 0, "audit of m1") && has_audited(this, 1, "audit of m0")
    });
    drop(first);
    let _second = join(&federation, "second");

    federation.trainers[1] = None;
    federation.start_cheater(1, &["--cheat=false_step"]);
    federation.wait("a verdict", |this| this.shows(0, |status| !status.convictions.is_empty()));
    let convictions = NodeStatus::read(&federation.path(0)).unwrap().convictions;
    let found = Vec::from_iter(convictions.iter().map(|it| (it.id, it.offence)));
    assert_eq!(found, [(federation.keys[1], Offence::FalseTraining)], "{}", federation.logs());
}
