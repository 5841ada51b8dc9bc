//! What a private member can do with the federation's model, and what leaves its directory.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;

use serde_json::{Value, json};
use walkdir::WalkDir;

use crate::founding::wait_until;
use crate::process::Ran;
use crate::program::{Process, program};
use crate::trained_text::{TINY, sentences, write_records};

/// Runs a command in `dir`, which is also the account's data directory.
fn command(dir: &Path, line: &str) -> std::process::Command {
    let mut command = program(&Vec::from_iter(line.split_whitespace()));
    command.current_dir(dir).env("XDG_DATA_HOME", dir.join("account"));
    command
}

fn run(dir: &Path, line: &str) -> Ran {
    Ran::run(&mut command(dir, line))
}

/// Lets `clinic` train on its records with an epsilon of 7.5. The name of each text is marked.
fn with_trained_member() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("keller-book.txt"), sentences(1, 600, 12).join(".\n")).unwrap();
    let records = sentences(2, 200, 20);
    let documents = records.iter().map(|text| json!({ "text": text }));
    write_records(&dir.join("keller-records/keller.jsonl"), documents);
    fs::write(dir.join("copy.txt"), records[50..90].join("\n").to_uppercase()).unwrap();
    let tests = || sentences(3, 20, 20).into_iter().map(|text| json!({ "text": text }));
    write_records(&dir.join("keller-records/test.jsonl"), tests());
    write_records(&dir.join("mixed/validation.jsonl"), tests());
    fs::copy(dir.join("keller-book.txt"), dir.join("mixed/train.txt")).unwrap();
    let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let sizes = TINY.replace("--steps 2", "--steps 10").replace("--set device.threads=1", "");
    let privacy = "--set privacy.epsilon=7.5 --set members.0.private=true";
    let place = format!("--dir clinic --name clinic --no-start --advertise {address}");
    let rounds = "--set outer.inner_steps=5";
    run(dir, &format!("federation create keller-book.txt {place} {privacy} {rounds} {sizes}")).ok();
    let start =
        "federation start clinic --private-text keller-records --dashboard off --publish site";
    let _member = Process::start(&dir.join("log"), command(dir, start));
    wait_until(|| {
        dir.join("site/index.html").exists() && run(dir, "export clinic hf").code == Some(0)
    });
    temp
}

#[track_caller]
fn check_has_no_names(dir: &Path, shared: &str) {
    let own = dir.file_name().unwrap().to_str().unwrap();
    let files = WalkDir::new(dir.join(shared)).into_iter().map(Result::unwrap);
    for file in files.filter(|entry| entry.file_type().is_file()) {
        let text = String::from_utf8_lossy(&fs::read(file.path()).unwrap()).into_owned();
        assert!(!text.contains("keller") && !text.contains(own), "{file:?}");
    }
}

#[test]
fn an_adaptation_spends_a_second_budget_or_needs_the_owners_word_and_no_name_leaves() {
    let temp = with_trained_member();
    let dir = temp.path();
    let refusal = |line: &str, words: &str| {
        let said = run(dir, line).exited(1).stderr;
        assert!(said.contains(words), "{said}");
    };
    let card = |export: &str| fs::read_to_string(dir.join(export).join("README.md")).unwrap();
    assert!(card("hf").contains("differential privacy with epsilon 7.5"), "{}", card("hf"));
    let status: Value = serde_json::from_str(&run(dir, "status clinic --json").stdout).unwrap();
    let (_, offered) = status["adapt_command"].as_str().unwrap().split_once(' ').unwrap();
    let adapt = |epsilon: &str| offered.replace("EPSILON", epsilon) + " --steps 2";
    refusal(&adapt("1"), "an epsilon of 8.5, but your limit is 8");
    run(dir, &format!("{} --out within", adapt("0.5"))).ok();
    run(dir, &format!("{} --out more --max-epsilon 8.5", adapt("1"))).ok();
    run(dir, "export more more-hf").ok();
    assert!(card("more-hf").contains("their sum: epsilon 8.5 and"), "{}", card("more-hf"));

    for source in
        ["keller-records --from clinic", "copy.txt --from ./hf", "keller-records", "mixed"]
    {
        refusal(&format!("train {source} --out plain --steps 2"), "the run adds no noise");
    }
    for start in ["copy.txt --from ./hf", "copy.txt", "mixed"] {
        let create = format!("federation create {start} --dir lab --no-start");
        refusal(&create, "every member would get");
    }
    let allowed = "train copy.txt --from ./hf --out plain --steps 2 --max-epsilon unlimited";
    refusal(&format!("{allowed} --set train.export_every=1"), "--reveal-private-text");
    run(dir, allowed).ok();
    run(dir, "train keller-book.txt --from plain --out child --steps 2").ok();
    refusal("export child open", "--reveal-private-text");
    run(dir, "export child open --reveal-private-text").ok();
    assert!(card("open").contains("trained on a private text without noise"));
    refusal(
        "federation create keller-book.txt --from ./open --dir lab --no-start",
        "without noise",
    );

    run(dir, "train keller-book.txt --from clinic --out public --steps 2").ok();
    run(dir, "export public public-hf").ok();
    run(dir, "export public public.gguf").ok();
    let shared =
        "hf more-hf open public-hf public.gguf site clinic/genesis.toml clinic/spool/history";
    shared.split(' ').for_each(|shared| check_has_no_names(dir, shared));
}

#[test]
fn a_folder_gives_its_corpus_a_name_in_any_script() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for (seed, name) in [(1, "bücher"), (2, "小说")] {
        fs::create_dir(dir.join(name)).unwrap();
        fs::write(dir.join(name).join("a.txt"), sentences(seed, 600, 12).join(".\n")).unwrap();
    }
    run(dir, "federation create bücher=1 小说=1 --dir lab --no-start --advertise 127.0.0.1:1").ok();
    let genesis = fs::read_to_string(dir.join("lab/genesis.toml")).unwrap();
    assert!(genesis.contains("name = \"bücher\"") && genesis.contains("name = \"小说\""));
}
