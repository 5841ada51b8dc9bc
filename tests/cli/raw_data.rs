//! `JobConfig::data`: raw files are prepared on first use, and cached by their contents.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;

use neuroshard::job::{DatasetManifest, Error, Job, JobConfig, JobOptions, JobOutcome, ResumeMode};
use serde_json::json;

use crate::transcript::{self, Transcript};

fn write_text(path: &Path, words: usize) {
    let all = ["the", "whale", "sails", "round", "cape", "horn", "and", "never", "sleeps"];
    let text: String = (0..words).map(|i| format!("{} ", all[i * i / 7 % 9])).collect();
    fs::write(path, text).unwrap();
}

/// The run `dir/runs/name` on the file `dir/file`.
fn config(dir: &Path, name: &str, file: &str) -> JobConfig {
    let run = JobConfig::new(dir.join("runs").join(name)).set("device.threads", 1);
    JobConfig { data: vec![dir.join(file)], ..run }
}

fn open(config: &JobConfig) -> Result<Job, Error> {
    Job::open(config, JobOptions::default())
}

fn dataset(config: &JobConfig) -> PathBuf {
    open(config).unwrap().config().data.dir.clone().unwrap()
}

/// Trains until step `stop` of 4.
fn train(config: &JobConfig, stop: u64) -> Result<JobOutcome, Error> {
    let config = config.clone().set("train.steps", 4).set("train.batch_sequences", 1);
    open(&config.set("train.eval_sequences", 1).set("train.stop_after", stop))?.train(|_| {})
}

#[test]
fn the_cache_follows_contents_and_options_but_not_times() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let book = dir.join("book.txt");
    write_text(&book, 5000);
    let run = config(dir, "a", "book.txt");
    // Jobs that start together get one dataset.
    let found = thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| dataset(&run))).map(|job| job.join().unwrap())
    });
    let first = &found[0];
    assert!(found.iter().all(|it| it == first) && first.starts_with(dir.join("runs/.datasets")));
    assert!(!dir.join("runs/a").exists());

    fs::write(first.join("marker"), "").unwrap();
    write_text(&book, 5000);
    assert!(dataset(&config(dir, "b", "book.txt")).join("marker").exists());
    assert_ne!(&dataset(&run.clone().set("model.vocab", 270)), first);

    // The same size and the same time of modification, but other contents.
    let modified = book.metadata().unwrap().modified().unwrap();
    fs::write(&book, fs::read_to_string(&book).unwrap().replacen("whale", "shark", 1)).unwrap();
    File::options().write(true).open(&book).unwrap().set_modified(modified).unwrap();
    assert_ne!(&dataset(&run), first);

    // A prepared dataset is used as it is.
    assert_eq!(&dataset(&JobConfig { data: vec![first.clone()], ..run.clone() }), first);
    transcript::record(open(&run.set("data.dir", "other")).unwrap_err());
}

#[test]
fn a_resumed_run_keeps_its_text_and_restores_a_deleted_dataset() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_text(&dir.join("book.txt"), 5000);
    let whole = train(&config(dir, "whole", "book.txt"), 4).unwrap().state_hash;
    let run = JobConfig { resume: ResumeMode::IfPresent, ..config(dir, "parts", "book.txt") };
    train(&run, 1).unwrap();

    write_text(&dir.join("book.txt"), 5001);
    assert!(matches!(train(&run, 2), Err(Error::TextChanged { .. })));
    let without_files = JobConfig { data: Vec::new(), ..run.clone() };
    train(&without_files, 2).unwrap();

    fs::remove_dir_all(dir.join("runs/.datasets")).unwrap();
    transcript::record(train(&without_files, 4).unwrap_err());
    assert!(matches!(train(&run, 4), Err(Error::TextChanged { .. })));
    write_text(&dir.join("book.txt"), 5000);
    assert_eq!(train(&run, 4).unwrap().state_hash, whole);
}

#[test]
fn short_texts_get_short_sequences_or_a_clear_error() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_text(&dir.join("short.txt"), 600);
    let run = config(dir, "a", "short.txt");
    let job = open(&run).unwrap();
    assert_eq!(job.config().train.seq_len, 32);
    for key in ["model.width", "train.seq_len", "train.tokens"] {
        assert!(job.explanations().iter().any(|it| it.key == key && it.is_announced), "{key}");
    }
    transcript::record(open(&run.clone().set("train.seq_len", 1024)).unwrap_err());
    write_text(&dir.join("short.txt"), 3);
    transcript::record(open(&run).unwrap_err());
}

#[test]
fn chats_get_a_template_with_or_without_a_base_model() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    write_text(&dir.join("book.txt"), 5000);
    let chat = |i| json!({ "prompt": format!("whale {i}"), "completion": format!("horn {i}") });
    let chats: String = (0..100).map(|i| format!("{}\n", chat(i))).collect();
    fs::write(dir.join("chats.jsonl"), chats).unwrap();
    train(&config(dir, "base", "book.txt"), 4).unwrap();
    let base = DatasetManifest::load(&dataset(&config(dir, "other", "book.txt"))).unwrap();

    let new = config(dir, "new", "chats.jsonl");
    let tuned = JobConfig { from: Some(dir.join("runs/base")), ..new.clone() };
    for (run, epochs) in [(new, 4), (tuned.clone(), 2)] {
        let job = open(&run).unwrap();
        let settings = job.config();
        let data = settings.data.dir.as_deref().unwrap();
        let template = fs::read_to_string(data.join("tokenizer_config.json")).unwrap();
        assert!(template.contains("<|im_start|>"), "{template}");
        let manifest = DatasetManifest::load(data).unwrap();
        assert!(manifest.is_masked());
        assert_eq!(manifest.vocab_size == base.vocab_size, run.from.is_some());
        let steps = settings.train.steps - settings.optim.first_step();
        let seq_len = settings.train.seq_len;
        let trained_on = manifest.epoch_sequences(seq_len).unwrap() * seq_len as u64;
        let epoch = if run.from.is_some() { trained_on } else { manifest.training_tokens() };
        assert_eq!(steps, (epochs * epoch).div_ceil(settings.train.batch_tokens()));
    }

    // The run's own tokenizer restores its dataset after the base model is gone.
    open(&tuned.clone().set("train.stop_after", 5)).unwrap().train(|_| {}).unwrap();
    for gone in ["runs/base", "runs/.datasets"] {
        fs::remove_dir_all(dir.join(gone)).unwrap();
    }
    let restored = dataset(&JobConfig { resume: ResumeMode::IfPresent, ..tuned });
    assert!(DatasetManifest::load(&restored).is_ok());
}
