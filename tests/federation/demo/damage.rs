//! A founder's archive lasts, and damage to any of its files is repaired or named.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_diloco::history::History;
use neuroshard_node::{NodePhase, NodeStatus};
use rustix::process::Signal;

use crate::damage::{Damage, Damaged, each_damage};
use crate::program::{Process, TIMEOUT, program};

/// A federation of one founder, whose directory is `bern`.
struct Founder {
    temp: tempfile::TempDir,
    port: u16,
}

impl Founder {
    fn new(port: u16) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let words = String::from_iter((0..900).map(|number| format!("word{number} ")));
        fs::write(temp.path().join("book.txt"), words).unwrap();
        Self { temp, port }
    }

    fn create(&self, flags: &str) -> Output {
        let sets = String::from_iter(SETTINGS.split_whitespace().map(|it| format!(" --set {it}")));
        let address = format!("--advertise 127.0.0.1:{}", self.port);
        self.run(&format!(
            "federation create book.txt --dir bern --no-start {address}{sets} {flags}"
        ))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn history(&self) -> History {
        History::new(&self.path("bern/spool/history"))
    }

    fn run(&self, line: &str) -> Output {
        let args = Vec::from_iter(line.split_whitespace());
        let output = program(&args).current_dir(self.temp.path()).output().unwrap();
        assert!(!text(&output).contains("panicked"), "{line}: {}", text(&output));
        output
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        text(&output)
    }

    fn start(&self, flags: &str) -> Process {
        let line = format!("federation start bern --dashboard off {flags}");
        let mut command = program(&Vec::from_iter(line.split_whitespace()));
        command.current_dir(self.temp.path());
        _ = fs::remove_file(self.path("log"));
        Process::start(&self.path("log"), command)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    #[track_caller]
    fn wait(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        let begun = Instant::now();
        while !is_done() {
            assert!(begun.elapsed() < TIMEOUT, "timed out: {what}\n{}", self.log());
            sleep(Duration::from_millis(50));
        }
    }

    fn shows(&self, condition: impl Fn(NodeStatus) -> bool) -> bool {
        NodeStatus::read(&self.path("bern")).is_some_and(condition)
    }

    fn is_finished(&self) -> bool {
        self.shows(|status| status.phase == NodePhase::Finished)
    }

    fn train_to_the_end(&self) {
        let member = self.start(ONE_THREAD);
        self.wait("the end of the run", || self.is_finished());
        stop(member);
    }

    /// The exported weights, if there are any, and what the command has printed.
    fn export(&self, dir: &str) -> (Option<Vec<u8>>, String) {
        _ = fs::remove_dir_all(self.path("model"));
        let output = self.run(&format!("export {dir} model"));
        let weights = || fs::read(self.path("model/model.safetensors")).unwrap();
        (output.status.success().then(weights), text(&output))
    }

    fn audit(&self) -> Output {
        let inputs = "--data ./bern book.txt --trust bern/genesis.toml";
        self.run(&format!("audit ./model {inputs} {ONE_THREAD}"))
    }

    /// The names of the newest round's record, update and snapshot, and of the last two as blobs.
    fn newest_files(&self) -> Vec<String> {
        let history = self.history();
        let round = history.rounds().unwrap().pop().unwrap();
        let update = history.require_closed(round).unwrap().updates[0].receipt.result.update.hash;
        let snapshot = blake3::hash(&fs::read(history.snapshot_path(round + 1)).unwrap());
        vec![
            format!("rounds/{round:012}"),
            format!("snapshots/{:012}", round + 1),
            format!("updates/{update}"),
            format!("blobs/{update}"),
            format!("blobs/{snapshot}"),
        ]
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn stop(mut process: Process) {
    process.signal(Signal::TERM);
    process.0.wait().unwrap();
}

/// Whether `path` is one of the many files that only repeat the kind of the `newest`.
fn is_repetition(path: &Path, newest: &[String]) -> bool {
    let is_numbered = path
        .iter()
        .any(|name| ["rounds", "snapshots", "updates", "blobs"].map(Some).contains(&name.to_str()));
    is_numbered && !newest.iter().any(|name| path.ends_with(name))
}

#[test]
fn a_founder_keeps_what_an_audit_needs_until_it_is_told_not_to() {
    let founder = Founder::new(4871);
    let refused = founder.create("--set train.steps=4000000000");
    assert!(text(&refused).contains("--no-archive"), "{}", text(&refused));
    assert!(!refused.status.success() && !founder.path("bern").exists());

    assert!(text(&founder.create("--set train.steps=40")).contains("archive     about "));
    founder.train_to_the_end();
    // As in the directory of an earlier release.
    fs::remove_file(founder.path("bern/spool/archive")).unwrap();
    let node = founder.start("--only node");
    founder.wait("the restart", || founder.is_finished());
    stop(node);
    assert!(!founder.export("bern").1.contains("warning"));
    let audit = founder.audit();
    assert!(audit.status.success(), "{}", text(&audit));

    let node = founder.start("--only node --no-archive");
    founder.wait("the pruning", || !founder.history().round_path(0).exists());
    stop(node);
    let node = founder.start("--only node");
    founder.wait("the restart", || founder.is_finished());
    assert!(founder.shows(|status| status.archive.is_none()));
    stop(node);
    let (weights, printed) = founder.export("bern");
    assert!(weights.is_some() && printed.contains("Ask a founder for its archive"), "{printed}");
}

#[test]
fn the_loss_of_the_only_copy_of_an_update_is_unhealthy_until_a_rollback() {
    let founder = Founder::new(4872);
    let created = founder.create("--set train.steps=100000 --set federation.snapshot_rounds=1000");
    assert!(created.status.success(), "{}", text(&created));
    let member = founder.start(ONE_THREAD);
    founder.wait("two rounds", || founder.history().round_path(1).exists());
    stop(member);
    let closed = founder.history().require_closed(1).unwrap();
    let hash = closed.updates[0].receipt.result.update.hash;
    // In place, as a disk would: the node's own file is another link to it.
    let mut bytes = fs::read(founder.history().update_path(hash)).unwrap();
    bytes[100] ^= 1;
    fs::write(founder.history().update_path(hash), &bytes).unwrap();

    let _member = founder.start(ONE_THREAD);
    founder.wait("the verdict", || founder.shows(|status| status.lost_file.is_some()));
    let status = founder.run("status bern");
    assert_eq!(status.status.code(), Some(4));
    assert!([&hash.to_string(), "--rollback 0"].iter().all(|it| text(&status).contains(it)));
    assert_eq!(fs::read(founder.path(&format!("bern/blobs/{hash}.damaged"))).unwrap(), bytes);
    let open = NodeStatus::read(&founder.path("bern")).unwrap().round;
    founder.ok("federation propose bern --rollback 0 --yes");
    founder.wait("more rounds", || founder.shows(|status| status.round > open + 2));
    founder.ok("status bern");
}

#[test]
fn damage_to_any_kind_of_file_is_repaired_or_named() {
    let founder = Founder::new(4873);
    assert!(founder.create("--set train.steps=8").status.success());
    founder.train_to_the_end();
    let weights = founder.export("bern").0.unwrap();
    let newest = founder.newest_files();
    let is_chosen = |path: &Path| !is_repetition(path, &newest);

    // As docs/train/audit-a-run.md describes.
    let mut copy = std::process::Command::new("cp");
    copy.args(["-r", "bern/spool/history", "archive"]).current_dir(founder.temp.path());
    assert!(copy.status().unwrap().success());
    fs::copy(founder.path("bern/genesis.toml"), founder.path("archive/genesis.toml")).unwrap();
    founder.ok("ledger export bern archive/chain");
    check_truncated_archive(&founder, &newest);
    each_damage(&founder.path("archive"), is_chosen, |damaged| {
        check_export(&founder, "archive", damaged, &weights);
        let verified = founder.run("verify archive --trust bern/genesis.toml");
        // `--trust` replaces the genesis file, and the chain has an unused copy of it.
        if !["genesis.toml", "chain"].contains(&damaged.name()) {
            assert!(!verified.status.success() || damaged.damage == Damage::Missing);
        }
        damaged.assert_kept();
    });

    each_damage(&founder.path("bern"), is_chosen, |damaged| {
        check_export(&founder, "bern", damaged, &weights);
        check_restart(&founder, damaged, &newest);
    });
}

/// Earlier weights must not pass for the model.
fn check_truncated_archive(founder: &Founder, newest: &[String]) {
    let paths = newest[..3].iter().map(|name| founder.path("archive").join(name));
    let removed = Vec::from_iter(paths.map(|path| (fs::read(&path).unwrap(), path)));
    removed.iter().for_each(|(_, path)| fs::remove_file(path).unwrap());
    let (exported, printed) = founder.export("archive");
    assert!(exported.is_none() && printed.contains("of the chain's"), "{printed}");
    assert!(founder.export("archive --unchecked").0.is_some());
    removed.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
}

/// The weights are the true ones, or the command says what is wrong.
fn check_export(founder: &Founder, dir: &str, damaged: &Damaged<'_>, weights: &[u8]) {
    let (exported, printed) = founder.export(dir);
    let is_in = |part: &str| damaged.path.iter().any(|name| name == part);
    match exported {
        Some(exported) => assert!(exported == weights, "other weights: {printed}"),
        // A changed setting shows only in that nothing else fits the file.
        None if damaged.name() == "genesis.toml" => {}
        None if is_in("bundles") || damaged.name() == "chain" => damaged.assert_named(&printed),
        None => panic!("no weights, although the other files have them: {printed}"),
    }
}

/// The node works and has kept its archive, or it fails and names the file.
fn check_restart(founder: &Founder, damaged: &Damaged<'_>, newest: &[String]) {
    let path = founder.path("bern").join(damaged.path);
    let bytes = fs::read(&path).ok();
    let has_copy = newest.iter().any(|name| damaged.path.ends_with(name))
        || damaged.path.starts_with("spool/history");
    let mut node = founder.start("--only node");
    let mut has_ended = || node.0.try_wait().unwrap().is_some();
    let is_repaired = || !has_copy || fs::read(&path).is_ok_and(|now| Some(now) != bytes);
    founder.wait("a verdict", || has_ended() || founder.is_finished() && is_repaired());
    if has_ended() {
        assert!(!has_copy, "{}", founder.log());
        if damaged.name() != "genesis.toml" {
            damaged.assert_named(&founder.log());
        }
    } else {
        stop(node);
    }
    assert!(!founder.log().contains("panicked"), "{}", founder.log());
    assert!(
        founder.history().round_path(0).exists() && founder.history().snapshot_path(2).exists()
    );
    let is_noticed = ["status.json", "blobs.json", "work.jsonl"].contains(&damaged.name());
    if has_copy && damaged.name() != "volunteers.json"
        || is_noticed && damaged.damage == Damage::Zeroed
    {
        damaged.assert_kept();
    }
}

const ONE_THREAD: &str = "--set device.threads=1";
/// A tiny model, with a snapshot after every second round of two steps.
const SETTINGS: &str = "model.width=8 model.layers=1 model.heads=2 model.kv_heads=1 model.ffn=8 \
    model.vocab=264 train.seq_len=16 train.batch_sequences=2 train.eval_sequences=2 \
    outer.inner_steps=2 federation.snapshot_rounds=2 federation.span_steps=4 \
    federation.draw_window_s=1";
