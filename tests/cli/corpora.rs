//! Corpora and evaluation texts that a command names: raw, prepared and on the Hub.

use std::fs;
use std::path::Path;

use neuroshard::job::{Job, JobConfig, JobOptions};
use neuroshard_data::{DatasetIdentity, Tokenizer};
use serde_json::json;

use crate::hub::FakeHub;
use crate::process::{Ran, latest_checkpoint, metrics, state_hash};
use crate::starts::run_in;
use crate::transcript::Transcript;

const TINY: &str = "--batch 2 --seq-len 32 --set model.width=16 --set model.layers=1 \
                    --set model.heads=1 --set model.kv_heads=1 --set model.ffn=16 \
                    --set device.threads=1 --set train.eval_sequences=1";

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

/// About 5 kB, in which `word` is common.
fn text(word: &str) -> String {
    String::from_iter((0..300).map(|i| format!("{word} {} {word}\n", i * i)))
}

fn write_texts(dir: &Path) {
    fs::create_dir_all(dir.join("corp/novels")).unwrap();
    fs::write(dir.join("corp/novels/a.txt"), text("darcy")).unwrap();
    fs::write(dir.join("lang=rs.txt"), text("struct")).unwrap();
    fs::write(dir.join("wiki.txt"), text("quokka")).unwrap();
}

fn labels(run: &Path) -> Vec<String> {
    let records = metrics(run);
    let mut labels = Vec::from_iter(records.iter().filter_map(|it| it["source"].as_str()));
    labels.sort_unstable();
    labels.dedup();
    labels.into_iter().map(str::to_owned).collect()
}

fn status(dir: &Path, name: &str) -> serde_json::Value {
    serde_json::from_str(&run(dir, &format!("status {name} --json")).ok().stdout).unwrap()
}

fn dataset_hashes(run: &Path) -> Vec<String> {
    DatasetIdentity::load_all(run).unwrap().iter().map(|it| it.hash.to_string()).collect()
}

const MIXTURE: &str = "corp/novels=0.7 lang=rs.txt=0.3";

#[test]
fn raw_corpora_share_a_tokenizer_that_an_audit_learns_again() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    run(dir, &format!("train {MIXTURE} --eval wiki.txt --out r --steps 2 {TINY}")).ok();
    assert_eq!(labels(&dir.join("r")), ["lang=rs", "novels", "wiki"]);
    run(dir, "export r hf").ok();
    let tokenizer = Tokenizer::load(&dir.join("hf/tokenizer.json")).unwrap();
    let is_token = |word| tokenizer.token_id(word).is_some();
    assert_eq!(["darcy", "struct", "quokka"].map(is_token), [true, true, false]);
    let card = fs::read_to_string(dir.join("hf/README.md")).unwrap();
    assert!(card.contains("70.0% of the training") && !card.contains("novels"), "{card}");
    let audit = run(dir, "audit hf --data ./corp/novels=0.7 lang=rs.txt=0.3").ok();
    assert!(audit.stdout.contains("learned from datasets 1, 2"), "{}", audit.stdout);
    run(dir, "audit hf --data ./corp/novels").exited(2);

    // A config file says the same, and neither order nor weights change the tokens.
    let mixture = "[{ dir = 'corp/novels', weight = 0.7 }, { dir = 'lang=rs.txt', weight = 0.3 }]";
    let config = format!("[data]\nmixture = {mixture}\nvalidation = ['wiki.txt']");
    fs::write(dir.join("run.toml"), config).unwrap();
    let configured = format!("train --config run.toml --out c --steps 2 --resume-or-start {TINY}");
    run(dir, &configured).ok();
    run(dir, &configured).ok();
    assert_eq!(labels(&dir.join("c")), labels(&dir.join("r")));
    assert_eq!(dataset_hashes(&dir.join("c")), dataset_hashes(&dir.join("r")));
    run(dir, "train lang=rs.txt=5 corp/novels=1 --from r --out child --steps 1").ok();
    let mut hashes = dataset_hashes(&dir.join("child"));
    hashes.reverse();
    assert_eq!(hashes, dataset_hashes(&dir.join("r")));
    let other = run(dir, "train wiki.txt --eval corp/novels --from r --out other --steps 1").ok();
    assert!(other.stderr.contains("is trained on too much of novels"), "{}", other.stderr);
    let config = JobConfig::new(dir.join("library")).eval(dir.join("wiki.txt")).steps(1);
    let config = config.corpus(dir.join("lang=rs.txt"), 0.5).corpus(dir.join("corp/novels"), 0.25);
    let job = Job::open(&config.seq_len(32), JobOptions::default()).unwrap();
    let data = &job.config().data;
    assert_eq!(Vec::from_iter(data.mixture.iter().map(|it| it.weight)), [2, 1]);
    assert_eq!(data.mixture[1].dir.file_name(), first_dir(&dir.join("r")).file_name());
}

/// The directory of the first dataset of the mixture of `run`.
fn first_dir(run: &Path) -> std::path::PathBuf {
    let config: toml::Table = fs::read_to_string(run.join("config.toml")).unwrap().parse().unwrap();
    config["data"]["mixture"][0]["dir"].as_str().unwrap().into()
}

#[test]
fn a_mixture_resumes_after_its_datasets_are_deleted_but_not_on_other_text() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    let train = |more: &str| run(dir, &format!("train {MIXTURE} --steps 2 {TINY} {more}"));
    train("--out whole").ok();
    train("--out r --eval wiki.txt --set train.stop_after=1").ok();
    fs::remove_dir_all(dir.join(".datasets")).unwrap();
    let resumed = train("--resume r --set train.stop_after=2").ok();
    assert!(resumed.stderr.contains("evaluation text has been deleted"), "{}", resumed.stderr);
    assert_eq!(state_hash(&dir.join("r")), state_hash(&dir.join("whole")));
    fs::write(dir.join("corp/novels/b.txt"), text("bennet")).unwrap();
    assert!(train("--resume r").exited(1).stderr.contains("not the text that r began with"));
}

#[test]
fn prepared_corpora_chats_and_the_hub_mix_in_one_command() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    write_texts(dir);
    let web = dir.join("hub/datasets/lab/web");
    fs::create_dir_all(&web).unwrap();
    for (split, word) in [("train", "click"), ("validation", "link"), ("test", "page")] {
        let rows = text(word).lines().map(|it| format!("{}\n", json!({ "content": it }))).collect();
        fs::write::<_, String>(web.join(format!("{split}.jsonl")), rows).unwrap();
    }
    let chat = |i| format!("{}\n", json!({ "question": format!("why {i}?"), "answer": "so" }));
    fs::write(dir.join("chats.jsonl"), String::from_iter((0..40).map(chat))).unwrap();
    let run = |line: String| hub.run(&Vec::from_iter(line.split_whitespace()).join(" "));
    let texts = "lab/web=2 chats.jsonl=1 corp/novels=1";
    let eval = "--eval lab/web --eval lab/web::test --field content";
    run(format!("train {texts} {eval} --out all --steps 1 {TINY}")).ok();
    assert_eq!(labels(&dir.join("all")), ["chats", "novels", "web", "web-eval", "web-eval-2"]);
    hub.run("export all hf").ok();
    hub.run("audit hf --data lab/web chats.jsonl corp/novels").ok();

    // The parent lacks the tokens of a template, so the text must get them too.
    hub.run("prepare wiki.txt --out wiki").ok();
    run(format!("train wiki=1 lang=rs.txt=1 --out base --steps 1 {TINY}")).ok();
    hub.run("export base base-hf").ok();
    hub.run("audit base-hf --data wiki.txt lang=rs.txt").ok();
    hub.run("train wiki.txt=1 chats.jsonl=1 --from base-hf --out tuned --steps 1 --batch 2").ok();
    hub.run("export tuned tuned-hf").ok();
    hub.run("audit tuned-hf --from base-hf --data wiki.txt chats.jsonl").ok();
}

#[test]
fn corpora_that_do_not_fit_together_are_refused() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    fs::write(dir.join("rows.jsonl"), "{\"text\": \"a row\"}\n").unwrap();
    run(dir, "prepare wiki.txt --out wiki").ok();
    run(dir, "prepare corp/novels --out novels").ok();
    run(dir, &format!("train wiki --out parent --steps 1 {TINY}")).ok();
    for arguments in [
        "corp/novels=0.7 wiki.txt",
        "corp/novels=0.7 wiki.txt=0",
        "novels=1 wiki=1",
        "novels=1 wiki.txt=1 --from parent",
        "rows.jsonl=1 wiki.txt=1 --field txet",
        "corp/novels=1 wiki.txt=1 --set privacy.epsilon=2",
        "corp/novels=1 wiki.txt=1 --eval corp/novels/a.txt",
        "wiki.txt --eval wikki.txt",
    ] {
        run(dir, &format!("train {arguments} --out r")).refused(1);
    }
    run(dir, "train corp/novels=0.7 wikki.txt=0.3 --out r").refused(2);
    run(dir, "train corp/novels=70% wiki.txt=30% --out r").refused(2);
    fs::remove_file(dir.join("wiki/manifest.json")).unwrap();
    run(dir, "train --set data.dir=wiki --out r").refused(1);
    assert!(!dir.join("r").exists());
}

#[test]
fn an_audit_finds_a_tokenizer_that_was_learned_from_the_joined_texts() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    run(dir, "prepare wiki.txt lang=rs.txt --out both --vocab-size 300").ok();
    run(dir, "prepare lang=rs.txt --out code --tokenizer both").ok();
    run(dir, "prepare wiki.txt --out wiki --tokenizer both").ok();
    run(dir, &format!("train code=3 wiki=1 --out r --steps 1 {TINY}")).ok();
    run(dir, "export r hf").ok();
    run(dir, "audit hf --data wiki.txt lang=rs.txt").ok();
}

#[test]
fn a_private_run_publishes_its_budget_and_nothing_about_raw_text() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    let records =
        (0..40).map(|i| format!("{}\n", json!({ "text": format!("patient {i} ").repeat(9) })));
    fs::write(dir.join("clinic.jsonl"), String::from_iter(records)).unwrap();
    let train = format!("train clinic.jsonl --steps 1 {TINY} --set privacy.epsilon=8");
    let refused = run(dir, &format!("{train} --eval wiki.txt"));
    assert!(refused.stderr.contains("may be private too") && !dir.join("runs/private").exists());

    run(dir, &format!("train corp/novels --eval wiki.txt --steps 1 --out public {TINY}")).ok();
    run(dir, &format!("{train} --from public --out child")).ok();
    assert_eq!(labels(&dir.join("child")), [""; 0]);
    let validation = fs::read_to_string(dir.join("public/config.toml")).unwrap();
    let validation = validation.lines().find(|line| line.starts_with("validation")).unwrap();
    fs::write(dir.join("again.toml"), format!("[data]\n{validation}\n")).unwrap();
    let refused = run(dir, &format!("{train} --from public --config again.toml --out again"));
    assert!(refused.stderr.contains("may be private too"), "{}", refused.stderr);

    run(dir, &train).ok();
    let status = status(dir, "runs/private");
    let spent = status["results"][0]["epsilon"].as_f64().unwrap();
    assert!((7.9..=8.0).contains(&spent), "{status}");
    assert!(!status.to_string().contains(".datasets") && !status.to_string().contains("clinic"));
}

#[test]
fn a_branch_finds_the_datasets_that_it_has_prepared_again() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    let corpora = "corp/novels=0.7 wiki.txt=0.3";
    run(dir, &format!("train {corpora} --steps 2 --out one/trunk {TINY}")).ok();
    run(dir, "train --from one/trunk --steps 2 --out two/branch").ok();
    fs::remove_dir_all(dir.join("one")).unwrap();
    run(dir, &format!("train {corpora} --resume two/branch")).ok();
    run(dir, "train --from two/branch --steps 1 --out two/twig").ok();
    run(dir, "eval two/branch").ok();
}

#[test]
fn the_advice_after_a_divergence_gives_the_run_of_the_advised_rate() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    let train = format!("train wiki.txt --steps 24 {TINY}");
    run(dir, &format!("{train} --out wild --lr 30"));
    let status = status(dir, "wild");
    let advised = status["command"].as_str().unwrap().split_once(' ').unwrap().1;
    let rate = advised.split(' ').skip_while(|word| *word != "--lr").nth(1).unwrap();
    run(dir, advised).ok();
    run(dir, &format!("{train} --out fresh --lr {rate}")).ok();
    let state = |name| state_hash(latest_checkpoint(&dir.join(name)).as_ref());
    assert_eq!(state("wild-2"), state("fresh"));
}

#[test]
fn a_fine_tuning_on_chats_starts_after_any_parent_and_never_without_it() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_texts(dir);
    let chats = (0..40).map(|i| json!({ "question": format!("darcy {i}"), "answer": "darcy" }));
    let chats = String::from_iter(chats.map(|chat| format!("{chat}\n")));
    fs::write(dir.join("chats.jsonl"), chats).unwrap();
    run(dir, &format!("train corp/novels --eval wiki.txt --steps 1 --out base {TINY}")).ok();
    let tuned = run(dir, "train chats.jsonl --from base --steps 1 --seq-len 64 --out tuned").ok();
    assert!(tuned.stderr.contains("name the text with --eval"), "{}", tuned.stderr);

    let again = "train --config tuned/config.toml --out again";
    let refused = run(dir, again).exited(1);
    assert!(refused.stderr.contains("add --from") && !dir.join("again").exists());
    run(dir, &format!("{again} --from base")).ok();
    let state = |name| state_hash(latest_checkpoint(&dir.join(name)).as_ref());
    assert_eq!(state("again"), state("tuned"));
}
