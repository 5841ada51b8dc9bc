//! A run as a list of stages: their schedules, their places in the data, and their audit.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::chat_data::in_letters;
use crate::process::{Ran, latest_checkpoint, losses, metrics, state_hash};
use crate::provenance::forge;
use crate::starts::run_in;
use crate::transcript::Transcript;

const TINY: &str = "--seq-len 16 --batch 2 --set model.width=16 --set model.layers=1 \
                    --set model.heads=1 --set model.kv_heads=1 --set model.ffn=16 \
                    --set train.eval_sequences=0 --set device.threads=1";
const WSD: &str = "--steps 20 --lr 0.01 --set optim.schedule=wsd --set optim.warmup_steps=2";

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

/// A directory with the datasets `memos` and `poems`, in which no two sequences are alike.
fn with_datasets() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    for (name, options) in [("memos", "--vocab-size 270"), ("poems", "--tokenizer memos")] {
        let byte = |index| blake3::hash(format!("{name}{index}").as_bytes()).as_bytes()[0];
        let text = String::from_iter((0..600).map(|index| format!("w{} ", byte(index) % 50)));
        fs::write(temp.path().join(format!("{name}.txt")), in_letters(&text)).unwrap();
        run(temp.path(), &format!("prepare {name}.txt --out {name} {options}")).ok();
    }
    temp
}

fn mixture(memos: u32, poems: u32) -> String {
    format!("--set data.mixture=[{{dir='memos',weight={memos}}},{{dir='poems',weight={poems}}}]")
}

fn rates(run: &Path) -> Vec<f64> {
    let steps = metrics(run).into_iter().filter(|line| line["kind"] == "step");
    steps.map(|line| line["lr"].as_f64().unwrap()).collect()
}

fn last_state(run: &Path) -> String {
    state_hash(latest_checkpoint(run).as_ref())
}

#[test]
fn a_cooldown_stage_ends_like_the_wsd_run_that_it_branches_from() {
    let temp = with_datasets();
    let dir = temp.path();
    for kind in ["adamw", "muon"] {
        let job = format!("train {} {TINY} {WSD} --set optim.kind={kind}", mixture(2, 1));
        run(dir, &format!("{job} --out {kind}")).ok();
        run(dir, &format!("{job} --out {kind}-trunk --set train.stop_after=16")).ok();
        // A job script has the same command each time.
        let cooldown = format!("train --from {kind}-trunk --steps 4 --out {kind}-cooled");
        for stop in [18, 0] {
            run(dir, &format!("{cooldown} --resume-or-start --set train.stop_after={stop}")).ok();
        }
        assert_eq!(last_state(&dir.join(format!("{kind}-cooled"))), last_state(&dir.join(kind)));
    }
}

#[test]
fn a_stage_begins_its_schedule_and_prints_the_rates_that_it_takes() {
    let _transcript = Transcript::start();
    let temp = with_datasets();
    let dir = temp.path();
    run(dir, &format!("train memos --out trunk {TINY} {WSD} --set train.stop_after=10")).ok();
    let stage = |name: &str, flags: &str| {
        let header = run(dir, &format!("train --out {name} {flags}")).ok().stdout;
        let used = rates(&dir.join(name));
        let line = header.lines().find(|line| line.starts_with("rate ")).unwrap();
        let printed = line.split([' ', ',']).filter_map(|word| word.parse::<f64>().ok());
        let real = [used[0], used.iter().copied().fold(0.0, f64::max), used[used.len() - 1]];
        let is_close = Vec::from_iter(printed.zip(real).map(|(a, b)| (a / b - 1.0).abs() < 0.01));
        assert_eq!(is_close, [true; 3], "{line}: {used:?}");
        // Without the rounding errors of f64.
        Vec::from_iter(used.iter().map(|rate| (rate * 1e12).round() / 1e12))
    };
    assert_eq!(stage("cooled", "--from trunk --steps 2"), [0.01, 0.005]);
    assert_eq!(stage("tokens", "--from trunk --tokens 128 --batch 4"), [0.01, 0.005]);
    assert_eq!(stage("cosine", "--from trunk --epochs 0.1 --set optim.schedule=cosine")[0], 0.01);
    // Without a length, a rate or a schedule, the old one goes on.
    assert_eq!(stage("rest", "--from trunk")[6..], [0.01, 0.0075, 0.005, 0.0025]);
    // After a decay, a stage warms up again.
    let given = stage("given", "--from cooled --steps 4 --lr 0.02 --set optim.warmup_steps=2");
    assert_eq!(given, [0.01, 0.02, 0.02, 0.01]);
    let tuned = stage("tuned", "--from cooled --steps 20");
    assert!(tuned[0] < tuned[1] && (1e-4..=0.01).contains(&tuned[1]), "{tuned:?}");

    for impossible in [
        "optim.warmup_steps=5",
        "optim.decay_steps=5",
        "optim.decay_steps=3 --set optim.warmup_steps=2",
        "optim.decay_steps=3 --set optim.schedule=cosine",
        "optim.schedule_from=11",
        "train.stop_after=2",
    ] {
        run(dir, &format!("train --from trunk --out never --steps 4 --set {impossible}"))
            .refused(1);
    }
    run(dir, "train memos --out never --steps 4 --set optim.warmup_steps=5").refused(1);
    assert!(!dir.join("never").exists());
}

#[test]
fn no_change_of_the_mixture_reads_a_sequence_again() {
    let temp = with_datasets();
    let dir = temp.path();
    // The weights stay as they are, so the loss of a step identifies its one sequence.
    let frozen = TINY.replace("--batch 2", "--batch 1 --lr 1e-30 --set optim.schedule=constant");
    let stages = [
        format!("{frozen} {}", mixture(1, 1)),
        format!("--from 0 {}", mixture(3, 2)),
        "--from 1".to_owned(),
        // One dataset leaves, and returns.
        "--from 2 --set data.dir=poems".to_owned(),
        format!("--from 3 {} --set train.stop_after=55", mixture(3, 1)),
    ];
    for (index, flags) in stages.iter().enumerate() {
        run(dir, &format!("train --out {index} --steps 12 {flags}")).ok();
    }
    run(dir, "train --resume 4 --set train.stop_after=0").ok();
    let all = (0..stages.len()).flat_map(|index| losses(&dir.join(index.to_string())));
    assert_eq!(HashSet::<u64>::from_iter(all.map(|(_, loss)| loss.to_bits())).len(), 60);
    run(dir, "audit 4").ok();
}

#[test]
fn a_branch_is_audited_from_the_seed_or_from_any_of_its_parents() {
    let _transcript = Transcript::start();
    let temp = with_datasets();
    let dir = temp.path();
    run(dir, &format!("train memos --out trunk {TINY} {WSD} --set train.stop_after=4")).ok();
    let grown = format!("--set model.layers=2 --set train.stop_after=7 {}", mixture(1, 2));
    run(dir, &format!("train --from trunk --out middle {grown}")).ok();
    run(dir, "train poems --from middle --out last --steps 2 --seq-len 8").ok();
    run(dir, "export last hf").ok();
    // Nobody has chosen the names of those files for a corpus.
    for file in ["provenance.json", "README.md"] {
        let text = fs::read_to_string(dir.join("hf").join(file)).unwrap();
        assert!(!text.contains("poems") && !text.contains("memos"), "{text}");
    }

    let replays = |flags: &str| {
        let audit = run(dir, &format!("audit hf {flags}")).ok().stdout;
        ["steps 1 to 4", "steps 5 to 7", "steps 8 to 9"].map(|steps| audit.contains(steps))
    };
    assert_eq!(replays("--data poems.txt --from middle"), [false, false, true]);
    assert_eq!(replays("--data memos.txt poems.txt --from trunk"), [false, true, true]);
    for name in ["trunk", "middle", "last", "memos", "poems"] {
        fs::remove_dir_all(dir.join(name)).unwrap();
    }
    run(dir, "audit hf --data memos.txt poems.txt").shown();
    run(dir, "audit hf --data poems.txt").exited(2);

    let forged = |edit: &dyn Fn(&mut Value)| {
        forge(dir, |_, manifest| edit(&mut manifest["origin"]["run"]));
        run(dir, "audit forged --data memos.txt poems.txt").code
    };
    assert_eq!(forged(&|_| ()), Some(0));
    let positions = |run: &mut Value| {
        let plan = run["log"]["head"]["plan"].as_object_mut().unwrap();
        plan.remove("parent.positions").unwrap();
    };
    assert_eq!(forged(&positions), Some(1));
    assert_ne!(forged(&|run| _ = run["earlier_stages"].as_array_mut().unwrap().pop()), Some(0));
}

#[test]
fn the_list_begins_anew_at_an_import_and_a_private_stage_has_none() {
    let temp = with_datasets();
    let dir = temp.path();
    run(dir, &format!("train memos --out r {TINY} --steps 2")).ok();
    run(dir, "export r base").ok();
    let short = "--steps 2 --batch 2 --seq-len 8";
    run(dir, &format!("train poems --from base --out tuned --lora 2 {short}")).ok();
    run(dir, "train --from tuned --out more --steps 2").ok();
    run(dir, "export more adapter --format adapter").ok();
    let origin = |export: &str| {
        let json = fs::read(dir.join(export).join("provenance.json")).unwrap();
        serde_json::from_slice::<Value>(&json).unwrap()["origin"].take()
    };
    assert_eq!(origin("adapter")["run"]["earlier_stages"].as_array().unwrap().len(), 1);
    run(dir, "audit adapter --data poems.txt --from base").ok();
    run(dir, "audit adapter --data poems.txt").exited(2);

    let letters = (0..40).map(|index| format!("{{\"text\": \"letter number {index}\"}}\n"));
    fs::write(dir.join("letters.jsonl"), String::from_iter(letters)).unwrap();
    run(dir, &format!("train letters.jsonl --from r --out secret {short} --set privacy.noise=1"))
        .ok();
    let checkpoint = latest_checkpoint(&dir.join("secret"));
    assert!(!Path::new(&checkpoint).join("neuroshard-stages.json").exists());
    run(dir, "export secret private").ok();
    assert_eq!(origin("private"), serde_json::json!({ "private": { "parent": null } }));
    run(dir, "train poems --from secret --out never").exited(1);
}
