//! Outages and purges of the file system under running processes (tests/lab/file_faults.c).

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use neuroshard_data::Corpus;
use rustix::io::Errno;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::process::{losses, small_run, state_hash, train};
use crate::program::{Process, TIMEOUT, ok, program};

/// A temporary directory, of which `mounted` can fail.
struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "tests/lab/file_faults.c", "-ldl", "-o"]);
        assert!(cc.arg(disk.path("faults.so")).status().unwrap().success());
        disk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn start(&self, log: &str, args: &[impl AsRef<str>]) -> Process {
        let mut command = program(&Vec::from_iter(args.iter().map(AsRef::as_ref)));
        command.current_dir(self.0.path()).env("LD_PRELOAD", self.path("faults.so"));
        command.env("FAULT_DIR", "mounted").env("FAULT_FILE", "fault");
        Process::start(&self.path(log), command)
    }

    /// Fails one `function`, or all if it is empty.
    fn fail(&self, errno: Errno, function: &str) {
        fs::write(self.path("fault"), format!("{} {function}", errno.raw_os_error())).unwrap();
    }

    fn recover(&self) {
        fs::remove_file(self.path("fault")).unwrap();
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Deletes a file or a directory, at once.
    fn purge(&self, name: &str) {
        let bin = tempfile::tempdir_in(self.0.path()).unwrap();
        fs::rename(self.path("mounted").join(name), bin.path().join("purged")).unwrap();
    }

    #[track_caller]
    fn wait_until(&self, is_done: impl Fn() -> bool) {
        let started = Instant::now();
        while !is_done() {
            let logs = self.text("node") + &self.text("trainer");
            assert!(
                started.elapsed() < TIMEOUT && !logs.lines().any(|it| it.starts_with("error:")),
                "{logs}"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until a log has `count` more occurrences of `text`.
    #[track_caller]
    fn wait_for_more(&self, log: &str, text: &str, count: usize) {
        let wanted = self.text(log).matches(text).count() + count;
        self.wait_until(|| self.text(log).matches(text).count() >= wanted);
    }
}

#[test]
fn a_member_outlasts_outages_and_purges() {
    let disk = Disk::new();
    let key = ok(&["key", disk.path("mounted").to_str().unwrap()]);
    let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut found = ["federation", "create", "--out", "g.toml"].map(String::from).to_vec();
    found.push(format!("--member=a={}@{address}", key.trim()));
    let sets = "model.layers=1 model.width=32 model.heads=2 model.kv_heads=1 model.ffn=64 \
                model.vocab=512 train.seq_len=32 train.batch_sequences=2 train.eval_sequences=2 \
                outer.inner_steps=5";
    found.extend(sets.split(' ').map(|set| format!("--set={set}")));
    assert!(disk.start("genesis", &found).0.wait().unwrap().success());
    let join = ["join", "g.toml", "--dir=mounted", "--no-start"];
    assert!(disk.start("join", &join).0.wait().unwrap().success());
    let start_node = ["federation", "start", "mounted", "--only=node", "--dashboard=off"];
    let node = disk.start("node", &start_node);
    let _trainer = disk.start(
        "trainer",
        &["federation", "start", "mounted", "--only=trainer", "--set=device.threads=1"],
    );
    let train_on = || disk.wait_for_more("trainer", "trainer: round", 3);
    train_on();
    for (errno, function) in [
        (Errno::STALE, ""),
        (Errno::NOSPC, ""),
        (Errno::IO, "fsync"),
        (Errno::IO, "fdatasync"),
        (Errno::IO, "read"),
        (Errno::STALE, "rename"),
    ] {
        disk.fail(errno, function);
        thread::sleep(Duration::from_millis(500));
        disk.recover();
        train_on();
    }
    assert!(disk.text("node").contains("retrying"));
    for names in ["spool", "blobs chain.redb key genesis.toml .lock-2"] {
        names.split(' ').for_each(|name| disk.purge(name));
        disk.wait_until(|| names.split(' ').all(|name| disk.path("mounted").join(name).exists()));
        disk.wait_for_more("trainer", "trainer: round", 6);
    }
    disk.wait_until(|| disk.text("node").matches("rebuilding or fetching").count() >= 2);
    train_on();
    // The only validator could not vote again without its restored record.
    drop(node);
    let _node = disk.start("node", &start_node);
    train_on();
}

#[test]
fn a_run_loses_neither_state_nor_records() {
    let disk = Disk::new();
    let dir = disk.path("mounted");
    let sets = ["train.steps=1000000", "train.checkpoint_every=50"];
    let mut args = small_run(&dir, &sets);
    args.extend(["--resume-or-start".into(), "--set=metrics.tensorboard=true".into()]);
    let mut run = disk.start("trainer", &args);
    let train_on = || disk.wait_for_more("mounted/metrics.jsonl", "\n", 110);
    train_on();
    disk.fail(Errno::IO, "fsync");
    disk.wait_until(|| disk.text("trainer").contains("was not saved"));
    train_on();
    disk.recover();
    for name in ["checkpoints", "config.toml", "receipts.jsonl", "metrics.jsonl"] {
        disk.purge(name);
        disk.wait_until(|| dir.join(name).exists());
    }
    // A signal during an outage still ends in a checkpoint.
    disk.fail(Errno::NOSPC, "");
    disk.wait_until(|| disk.text("trainer").contains("retrying"));
    run.signal(Signal::TERM);
    thread::sleep(Duration::from_millis(200));
    disk.recover();
    assert_eq!(run.0.wait().unwrap().code(), Some(85), "{}", disk.text("trainer"));

    // A short command does not wait, and a resume does not take the checkpoint for broken.
    let done = losses(&dir).len();
    let stop = format!("train.stop_after={}", done + 5);
    disk.fail(Errno::IO, "pread64");
    assert!(!disk.start("verify", &["verify", "mounted"]).0.wait().unwrap().success());
    assert!(!disk.text("verify").contains("retrying"));
    args.push(format!("--set={stop}"));
    fs::remove_file(disk.path("trainer")).unwrap();
    let mut run = disk.start("trainer", &args);
    disk.wait_until(|| disk.text("trainer").contains("retrying"));
    disk.recover();
    assert!(run.0.wait().unwrap().success(), "{}", disk.text("trainer"));
    assert!(disk.text("trainer").contains(&format!("{done:08}")), "{}", disk.text("trainer"));

    let clean = disk.path("clean");
    train(&clean, &[&sets[..], &[&stop]].concat()).ok();
    assert_eq!(state_hash(&dir), state_hash(&clean));
    assert_eq!(losses(&dir), losses(&clean));
    assert_eq!(disk.text("mounted/receipts.jsonl"), disk.text("clean/receipts.jsonl"));
}

#[test]
fn a_shard_whose_mapping_fails_is_mapped_again() {
    let temp = tempfile::tempdir().unwrap();
    let [text, data] = ["a.txt", "data"].map(|name| temp.path().join(name));
    fs::write(&text, String::from_iter((0..20_000).map(|i| format!("{i} ")))).unwrap();
    let [input, out] = [&text, &data].map(|path| path.to_str().unwrap());
    ok(&["prepare", input, "--out", out, "--vocab-size", "300"]);
    let corpus = Corpus::open(&data).unwrap();
    let shard = &corpus.shards()[0];
    let read = || {
        let mut tokens = [0; 8];
        shard.read(5000, &mut tokens, 300).map(|()| tokens)
    };
    let want = read().unwrap();
    let bytes = fs::read(shard.path()).unwrap();
    // Its pages now raise SIGBUS, as those of a stale handle do.
    fs::write(shard.path(), "").unwrap();
    fs::remove_file(shard.path()).unwrap();
    assert!(read().is_err());
    fs::write(shard.path(), bytes).unwrap();
    assert_eq!(read().unwrap(), want);
}

#[test]
fn a_run_ends_if_its_purged_lock_goes_to_another_process() {
    let disk = Disk::new();
    let sets = "model.layers=1 model.width=32 model.heads=2 model.kv_heads=1 model.ffn=64 \
                train.seq_len=8 train.steps=1000000 device.threads=1";
    let mut words = vec!["train".to_owned(), "--out=mounted".to_owned()];
    words.extend(sets.split(' ').map(|set| format!("--set={set}")));
    let _run = disk.start("run", &words);
    disk.wait_until(|| disk.path("mounted/metrics.jsonl").exists());
    neuroshard_base::files::replace(&disk.path("mounted/.lock-1"), b"a contender").unwrap();
    disk.wait_until(|| disk.text("run").contains("another process has taken over"));
}
