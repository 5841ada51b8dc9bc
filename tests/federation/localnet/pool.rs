//! `neuroshard localnet --pool`: the model grows as machines join the members' pools.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard::node::NodeStatus;
use rustix::process::Signal;
use serde_json::Value;

use super::{Process, TIMEOUT, program};

/// The proportions of the default model, with a sixteenth of its weights.
const SETTINGS: &[&str] = &[
    "model.width=32",
    "model.ffn=64",
    "model.vocab=256",
    "train.seq_len=8",
    "train.batch_sequences=2",
    "train.eval_sequences=2",
    "outer.inner_steps=2",
    "outer.restart_ramp_steps=1",
    "federation.span_steps=4",
    "federation.round_s=1",
    "federation.growth_rounds=1",
    "federation.draw_window_s=1",
];

#[test]
fn the_model_outgrows_every_machine() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, log) = (temp.path().join("f"), temp.path().join("localnet.log"));
    let mut localnet = program(&["localnet", "--pool", "--json", "--minutes=10", "--dir"]);
    localnet.arg(&dir).args(SETTINGS.iter().map(|set| format!("--set={set}")));
    let mut localnet = Process::start(&log, localnet);
    let (begun, printed) = (Instant::now(), || fs::read_to_string(&log).unwrap_or_default());
    while !printed().split("the model grows").nth(2).is_some_and(|it| it.contains("\nround")) {
        let is_running = localnet.0.try_wait().unwrap().is_none();
        assert!(is_running && begun.elapsed() < TIMEOUT, "no two growths in\n{}", printed());
        sleep(Duration::from_millis(50));
    }
    let pool = NodeStatus::read(&dir.join("anna")).unwrap().pool.unwrap();
    assert!(pool.machines.iter().all(|it| (1..6).contains(&it.layers.len())), "{pool:?}");
    localnet.signal(Signal::TERM);
    assert_eq!(localnet.0.wait().unwrap().code(), Some(0), "{}", printed());

    let printed = printed();
    let result: Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    let [first, second] = &result["growths"].as_array().unwrap()[..] else { panic!("{printed}") };
    assert_eq!(first["machines"], 2, "{printed}");
    for key in ["round", "machines", "parameters"] {
        assert!(first[key].as_u64().unwrap() < second[key].as_u64().unwrap(), "{key}: {printed}");
    }
    assert!(printed.contains("each has only") && result["caught"] == Value::Array(vec![]));
}
