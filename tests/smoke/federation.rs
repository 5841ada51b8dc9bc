//! A federation of four members, each with a node and a trainer.

use neuroshard::job::DirectoryKind;
use serde_json::Value;

use crate::workspace::Workspace;

/// The demo, with a model whose rounds take milliseconds.
const DEMO: &str = "demo --dir federation --json --set model.width=16 \
    --set model.layers=1 --set model.ffn=32 --set train.seq_len=16 --set train.batch_sequences=2 \
    --set outer.inner_steps=2 --set federation.span_steps=6 --set federation.draw_window_s=1";

#[test]
fn a_federation_convicts_a_cheater_and_undoes_its_work() {
    let dir = Workspace::new();
    let printed = dir.run(DEMO);
    let result: Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    let [caught] = &result["caught"].as_array().unwrap()[..] else { panic!("{printed}") };
    assert_eq!(caught["member"], "david", "{printed}");
    assert_eq!(caught["standing"], "removed", "{printed}");
    assert_eq!(result["agree"], true, "{printed}");
    assert!(printed.contains("It was removed, and its work was rolled back"), "{printed}");
    assert_eq!(result["open_disputes"], Value::Array(Vec::new()), "{printed}");

    let proof = caught["fraud_proof"].as_str().unwrap();
    let verdict = dir.run(&format!("verify {proof}"));
    assert!(verdict.contains("david"), "{verdict}");

    assert!(!printed.contains("NEURO"), "{printed}");
    let loss_before = |words| printed.split_once(words).unwrap().0.rsplit(' ').next().unwrap();
    let training = format!("training loss <b>{}", loss_before(" in training"));
    let heldout = format!("held-out loss was {}", loss_before(" on held-out text"));
    let page = dir.read("federation/index.html");
    for words in [training.as_str(), &heldout, "You are anna", " tiles)"] {
        assert!(page.contains(words), "no `{words}` in {page}");
    }
    dir.run("export federation/anna federation/export");
    dir.run("audit ./federation/export --data federation/anna --trust federation/genesis.toml");
    dir.assert_is_listed("federation/anna", DirectoryKind::Member);
}
