//! One federation of different GPUs and a CPU, on the stand-in driver (`tests/emulator/standin`).

use std::fs;

use neuroshard_node::NodeStatus;

use super::Federation;
use crate::program::{Process, program};

/// The stand-in GPU of each member, if it has one.
const GPUS: [Option<&str>; 3] = [Some("a100"), Some("h100"), None];

/// Every span is one tiny step, because the emulator is slow. The numerics are the default.
const SETTINGS: &[&str] = &[
    "model.heads=1",
    "model.head_dim=32",
    "model.vocab=264",
    "train.seq_len=8",
    "train.batch_sequences=1",
    "train.eval_sequences=0",
    "optim.newton_schulz_steps=2",
    "outer.inner_steps=1",
    "federation.span_steps=1",
    "federation.audit_percent=100",
    // Every round needs all three members, so the CPU cannot run ahead.
    "federation.byzantine_fraction=0.3333",
];

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn an_a100_an_h100_and_a_cpu_audit_each_other() {
    let mut federation = Federation::with(23, GPUS.len(), SETTINGS);
    for (index, gpu) in GPUS.into_iter().enumerate() {
        federation.start_node(index);
        let dir = federation.path(index);
        let mut trainer = program(&[
            "federation",
            "start",
            &federation.dir(index),
            "--only=trainer",
            "--set=device.threads=1",
        ]);
        if let Some(model) = gpu {
            trainer.args(["--set=device.kind=cuda", "--set=device.self_test=false"]);
            trainer.env("STANDIN_GPU", model).env("STANDIN_GPUS", "1");
        } else {
            trainer.arg("--set=device.kind=cpu");
        }
        federation.trainers[index] = Some(Process::start(&dir.join("trainer.log"), trainer));
    }

    let log = |index| fs::read_to_string(federation.path(index).join("trainer.log")).unwrap();
    for auditor in 0..GPUS.len() {
        for author in (0..GPUS.len()).filter(|author| *author != auditor) {
            let audit = format!("audit of m{author}, ");
            federation.wait(&format!("{audit}by m{auditor}"), |_| log(auditor).contains(&audit));
        }
    }
    federation.wait("the attestations", |this| this.shows(0, |it| it.audits.attestations >= 6));

    assert!(NodeStatus::read(&federation.path(0)).unwrap().convictions.is_empty());
    for log in (0..GPUS.len()).map(log) {
        // Only an audit with another finding becomes a challenge.
        let mut audits = log.lines().filter(|line| line.contains("audit of m"));
        assert!(audits.all(|line| line.contains(": correct")), "{log}");
    }
}
