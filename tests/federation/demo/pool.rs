//! `neuroshard demo --pool`: the model grows as machines join the members' pools.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_node::node::NodeStatus;
use neuroshard_protocol::Offence;
use rustix::process::Signal;
use serde_json::Value;

use super::{Federation, Process, TIMEOUT, program};

/// Two layers, so that the pool comes to have more stages than the initial model could use.
const SETTINGS: &[&str] = &[
    "model.layers=2",
    "outer.overlap_steps=1",
    "federation.audit_percent=100",
    "model.width=32",
    "model.ffn=64",
    "model.vocab=264",
    "train.seq_len=8",
    "train.batch_sequences=2",
    "train.eval_sequences=2",
    "outer.inner_steps=2",
    "federation.span_steps=4",
    // The model grows only if every member could train two batches per step in this time.
    "federation.round_s=20",
    "federation.growth_rounds=1",
    "federation.draw_window_s=1",
];

#[test]
fn the_model_outgrows_every_machine() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("f");
    let log = temp.path().join("demo.log");
    let mut demo = program(&["demo", "--pool", "--json", "--minutes=10", "--dir"]);
    demo.arg(&dir).args(SETTINGS.iter().map(|set| format!("--set={set}")));
    let mut demo = Process::start(&log, demo);
    let begun = Instant::now();
    let printed = || fs::read_to_string(&log).unwrap_or_default();
    while !printed().split("the model grows").nth(2).is_some_and(|it| it.contains("Z round")) {
        let is_running = demo.0.try_wait().unwrap().is_none();
        assert!(is_running && begun.elapsed() < TIMEOUT, "no two growths in\n{}", printed());
        sleep(Duration::from_millis(50));
    }
    let pool = NodeStatus::read(&dir.join("anna")).unwrap().pool.unwrap();
    assert!(pool.machines.iter().filter(|it| !it.layers.is_empty()).count() > 2, "{pool:?}");
    demo.signal(Signal::TERM);
    assert_eq!(demo.0.wait().unwrap().code(), Some(0), "{}", printed());

    let printed = printed();
    let result: Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    let [first, second] = &result["growths"].as_array().unwrap()[..] else { panic!("{printed}") };
    assert_eq!(first["machines"], 2, "{printed}");
    for key in ["round", "machines", "parameters"] {
        assert!(first[key].as_u64().unwrap() < second[key].as_u64().unwrap(), "{key}: {printed}");
    }
    assert!(printed.contains("each has only") && result["caught"] == Value::Array(vec![]));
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
