//! Federations of real processes on this machine: members that are killed, frozen or stopped lose
//! nothing and resume together.
//!
//! Nothing depends on speed: each test waits for a condition, up to [`TIMEOUT`].

mod checks;
mod damage;
mod dashboard;
mod data;
mod export_audit;
mod jobs;
mod joining;
mod live_terminal;
mod mixed_devices;
mod monitoring;
mod penalties;
mod picture;
mod places;
mod pool;
mod rewards;
mod site;
mod statement;
mod steering;
mod steps;
mod supervision;
mod two_labs;
mod volunteering;
mod volunteers;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_node::{NodeStatus, RoundWait, read_ledger};
use rustix::process::Signal;

use crate::program::{Process, TIMEOUT, join_and_run_node, ok, program};

/// A model with a few thousand weights, and rounds below a second.
pub const SMALL: &[&str] = &[
    "model.width=24",
    "model.layers=1",
    "model.heads=3",
    "model.kv_heads=1",
    "model.ffn=32",
    "model.vocab=264",
    "model.tied=true",
    "train.steps=1000000",
    "train.seq_len=16",
    "train.batch_sequences=2",
    "train.eval_sequences=2",
    "optim.schedule=constant",
    "outer.inner_steps=2",
];

/// Spans, snapshots and windows that end within seconds.
const SHORT: &[&str] =
    &["federation.span_steps=8", "federation.snapshot_rounds=4", "federation.draw_window_s=1"];

/// Writes an invitation to a new file in `dir`. Returns its absolute path.
pub fn save_invitation(dir: &Path, text: &str) -> String {
    let path = tempfile::NamedTempFile::new_in(dir).unwrap().keep().unwrap().1;
    fs::write(&path, text).unwrap();
    path.canonicalize().unwrap().display().to_string()
}

/// The processes are dropped before the directory.
struct Federation {
    nodes: Vec<Option<Process>>,
    trainers: Vec<Option<Process>>,
    keys: Vec<PeerId>,
    temp: tempfile::TempDir,
    number: usize,
}

impl Federation {
    /// Creates keys and a genesis file. Each member has its own address, to avoid port conflicts.
    /// `number` must be unique per test.
    fn new(number: usize, members: usize) -> Self {
        Self::with(number, members, &[])
    }

    /// As [`Self::new`], with further settings.
    fn with(number: usize, members: usize, sets: &[&str]) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let (nodes, trainers, keys) = Default::default();
        let mut this = Self { nodes, trainers, keys, temp, number };
        let file = this.genesis();
        let mut args = vec!["federation".to_owned(), "create".into(), "--out".into(), file];
        args.extend(
            SMALL
                .iter()
                .chain(SHORT)
                .chain(sets)
                .flat_map(|set| ["--set".to_owned(), (*set).to_owned()]),
        );
        for index in 0..members {
            let key = ok(&["key", &this.dir(index)]);
            let address = this.address(index);
            args.extend(["--member".to_owned(), format!("m{index}={}@{address}", key.trim())]);
            this.keys.push(key.trim().parse().unwrap());
            this.nodes.push(None);
            this.trainers.push(None);
        }
        ok(&args.iter().map(String::as_str).collect::<Vec<_>>());
        this
    }

    /// As [`Self::with`], with one member for each of the `grants`, such as `shares = 2`.
    fn with_grants(number: usize, sets: &[&str], grants: &[&str]) -> Self {
        let this = Self::with(number, grants.len(), sets);
        let mut file: toml::Table = fs::read_to_string(this.genesis()).unwrap().parse().unwrap();
        for (member, grant) in file["members"].as_array_mut().unwrap().iter_mut().zip(grants) {
            member.as_table_mut().unwrap().extend(grant.parse::<toml::Table>().unwrap());
        }
        fs::write(this.genesis(), file.to_string()).unwrap();
        this
    }

    fn address(&self, index: usize) -> String {
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let host = 10 * (self.number % 25) + index + 1;
        let port = 4918 - self.number / 25;
        format!("127.{high}.{low}.{host}:{port}")
    }

    fn genesis(&self) -> String {
        self.temp.path().join("federation.toml").display().to_string()
    }

    fn dir(&self, index: usize) -> String {
        self.temp.path().join(format!("m{index}")).display().to_string()
    }

    fn path(&self, index: usize) -> PathBuf {
        self.dir(index).into()
    }

    fn start_node(&mut self, index: usize) {
        self.start_node_with(index, &[]);
    }

    fn start_node_with(&mut self, index: usize, flags: &[&str]) {
        self.start_founder(index, &[], flags);
    }

    /// Starts a node with further arguments for `join` and for `federation start`.
    fn start_founder(&mut self, index: usize, join: &[&str], flags: &[&str]) {
        let address = self.address(index);
        let dir = self.dir(index);
        let genesis = self.genesis();
        let flags = [&["--listen", &address], flags].concat();
        let command = if self.path(index).join("genesis.toml").exists() && join.is_empty() {
            program(&[&["federation", "start", &dir, "--only=node"], &flags[..]].concat())
        } else {
            // Most members of a real federation are invited, and keep only recent rounds.
            let prunes = Vec::from_iter((!flags.contains(&"--archive")).then_some("--no-archive"));
            join_and_run_node(
                &dir,
                &[&[genesis.as_str()], join].concat(),
                &[flags, prunes].concat(),
            )
        };
        self.nodes[index] = Some(Process::start(&self.path(index).join("node.log"), command));
        self.wait("the node starts", |this| this.path(index).join("genesis.toml").exists());
    }

    fn start_trainer(&mut self, index: usize) {
        self.start_cheater(index, &[]);
    }

    fn start_cheater(&mut self, index: usize, attack: &[&str]) {
        let dir = self.dir(index);
        let args =
            [&["federation", "start", &dir, "--only=trainer", "--set=device.threads=1"], attack]
                .concat();
        self.trainers[index] =
            Some(Process::start(&self.path(index).join("trainer.log"), program(&args)));
    }

    fn start_all(&mut self) {
        for index in 0..self.keys.len() {
            self.start_node(index);
            self.start_trainer(index);
        }
    }

    fn stop_all(&mut self) {
        let all = || self.nodes.iter().chain(&self.trainers).flatten();
        for process in all() {
            process.signal(Signal::TERM);
        }
        for process in self.nodes.iter_mut().chain(&mut self.trainers) {
            let mut process = process.take().unwrap();
            let status = process.0.wait().unwrap();
            // An interrupted trainer exits with its own code.
            assert!([Some(0), Some(85)].contains(&status.code()), "{status}");
        }
    }

    /// Whether a node has a status, and it satisfies `is_so`.
    fn shows(&self, index: usize, is_so: impl FnOnce(NodeStatus) -> bool) -> bool {
        NodeStatus::read(&self.path(index)).is_some_and(is_so)
    }

    /// The first round that a node has not completed.
    fn next(&self, index: usize) -> u64 {
        NodeStatus::read(&self.path(index)).map_or(0, |status| status.next_round)
    }

    /// Waits for a condition.
    #[track_caller]
    fn wait(&self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !is_so(self) {
            assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}\n{}", self.logs());
            sleep(Duration::from_millis(50));
        }
    }

    /// Waits until a node has completed `more` further rounds.
    #[track_caller]
    fn wait_for_rounds(&self, index: usize, more: u64) {
        let end = self.next(index) + more;
        self.wait("further rounds", |this| this.next(index) >= end);
    }

    /// Waits until the updates of a member count again, as it sees itself.
    #[track_caller]
    fn wait_until_counted(&self, index: usize) {
        let others = (0..self.keys.len()).map(|other| self.next(other));
        let begin = others.max().unwrap_or(0);
        let key = self.keys[index];
        self.wait("the member counts", |this| {
            let status = NodeStatus::read(&this.path(index));
            let done = status.into_iter().flat_map(|status| status.rounds);
            done.filter(|done| done.round >= begin).any(|done| done.counted.contains(&key))
        });
    }

    /// Checks that all members have the same outer states and that none has equivocated. Returns
    /// them.
    #[track_caller]
    fn check_agreement(&self) -> BTreeMap<u64, String> {
        let mut states = BTreeMap::new();
        for index in 0..self.keys.len() {
            for done in NodeStatus::read(&self.path(index)).unwrap().rounds {
                let Some(state) = done.outer_state.map(|hash| hash.to_string()) else { continue };
                let first = states.entry(done.round).or_insert_with(|| state.clone());
                assert_eq!(*first, state, "m{index} after round {}", done.round);
            }
        }
        assert!(!states.is_empty());
        let logs = self.logs();
        assert!(!logs.contains("equivocat") && !logs.contains("panicked"), "{logs}");
        states
    }

    fn logs(&self) -> String {
        let mut logs = String::new();
        for index in 0..self.keys.len() {
            for name in ["node.log", "trainer.log"] {
                let text = fs::read_to_string(self.path(index).join(name)).unwrap_or_default();
                let last: Vec<&str> = text.lines().rev().take(20).collect();
                logs.extend([format!("-- m{index} {name}\n")]);
                logs.extend(last.iter().rev().map(|line| format!("{line}\n")));
            }
        }
        logs
    }
}

/// Runs the program, which must fail and print `words`.
#[track_caller]
fn refused(args: &[&str], words: &str) {
    let output = program(args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {errors}");
    assert!(errors.contains(words), "no `{words}` in: {errors}");
    // A library prints this if its connections are not closed.
    assert!(!errors.contains("ungracefully"), "{errors}");
}

#[test]
fn killed_frozen_and_stopped_members_recover() {
    // Audit every span, to notice a crash that makes a member look Byzantine.
    let sets = ["federation.audit_percent=100", "optim.kind=muon", "codec.kind=sign"];
    let mut federation = Federation::with(0, 4, &sets);
    federation.start_all();
    for index in 0..4 {
        federation.wait_for_rounds(index, 1);
    }

    // The others continue without a node that was killed, and it catches up.
    federation.nodes[0] = None;
    federation.wait_for_rounds(1, 2);
    federation.start_node(0);
    federation.wait_until_counted(0);

    // With one trainer missing and one node hung, half the weight is not a quorum.
    federation.trainers[1] = None;
    federation.nodes[2].as_ref().unwrap().signal(Signal::STOP);
    federation.wait("the round waits", |this| {
        this.shows(3, |status| {
            let has_lost_trainer = status.members.iter().any(|m| m.name == "m1" && !m.is_training);
            has_lost_trainer && matches!(status.wait, RoundWait::Quorum { ready: 0.5, .. })
        })
    });
    federation.start_trainer(1);
    federation.nodes[2].as_ref().unwrap().signal(Signal::CONT);
    federation.wait_until_counted(1);
    federation.wait_until_counted(2);

    // All nodes lose power at once.
    federation.nodes.fill_with(|| None);
    for index in 0..4 {
        federation.start_node(index);
    }
    for index in 0..4 {
        federation.wait_for_rounds(index, 3);
    }

    // After a full shutdown, all members resume from the same state.
    federation.stop_all();
    let before = federation.check_agreement();
    federation.start_all();
    for index in 0..4 {
        federation.wait_until_counted(index);
    }
    let after = federation.check_agreement();
    assert!(before.iter().all(|(round, state)| after.get(round) == Some(state)));
    let status = NodeStatus::read(&federation.path(0)).unwrap();
    assert!(status.convictions.is_empty(), "{:?}\n{}", status.convictions, federation.logs());
    assert!(status.audits.attestations > 0, "{}", federation.logs());
}

#[test]
fn without_half_of_the_members_nothing_is_decided() {
    let mut federation = Federation::new(1, 4);
    federation.start_all();
    federation.wait_for_rounds(0, 1);
    federation.nodes[2] = None;
    federation.nodes[3] = None;
    // The status file may predate their end.
    let begin = read_ledger(&federation.path(0)).unwrap().open_round();
    let height = |this: &Federation| {
        let status = NodeStatus::read(&this.path(0)).unwrap();
        (status.time, status.height)
    };
    let (time, _) = height(&federation);
    // Blocks that were decided before they stopped may still arrive.
    federation.wait("a newer status", |this| height(this).0 >= time + 4);
    assert!(federation.next(0) <= begin + 1, "two of four members decided without the others");

    federation.start_node(2);
    federation.start_node(3);
    for index in 0..4 {
        federation.wait_for_rounds(index, 3);
    }
    federation.wait_until_counted(0);
    federation.check_agreement();
}

#[test]
fn a_node_refuses_foreign_directories_and_genesis_files() {
    let mut federation = Federation::new(2, 1);
    let dir = federation.dir(0);
    let genesis = federation.genesis();
    let empty = federation.temp.path().join("empty").display().to_string();
    refused(
        &["federation", "start", &empty, "--only=trainer"],
        "has no node; found a federation with",
    );
    let stranger = federation.path(1).display().to_string();
    refused(&["join", &genesis, "--dir", &stranger], "has no member with the key");
    let continued = ["join", &genesis, "--dir", &stranger, "--continue", &dir];
    refused(&continued, "has another key already");

    // A single member is a valid federation.
    federation.start_node(0);
    federation.wait("the node runs", |this| this.path(0).join("status.json").exists());
    federation.start_trainer(0);
    federation.wait_for_rounds(0, 2);
    let listen = ["--listen", "127.0.0.1:0"];
    refused(
        &["federation", "start", &dir, "--only=node", listen[0], listen[1]],
        "another node is running in this directory",
    );
    federation.nodes[0] = None;
    let text = fs::read_to_string(&genesis).unwrap();
    let other = federation.temp.path().join("other.toml").display().to_string();
    fs::write(&other, text.replace("seed = 1", "seed = 2")).unwrap();
    refused(&["join", &other, "--dir", &dir], "belongs to another federation");

    let mut unnamed: toml::Table = text.parse().unwrap();
    unnamed["federation"].as_table_mut().unwrap().remove("dataset").unwrap();
    unnamed["data"].as_table_mut().unwrap().insert("dir".into(), "books".into());
    fs::write(&other, unnamed.to_string()).unwrap();
    refused(&["join", &other, "--dir", &dir], "no fraud proof about the text");
}

#[test]
fn a_wait_is_shown_for_the_round_that_caused_it() {
    let mut federation = Federation::with(24, 2, &["federation.slowest_round_s=100"]);
    for index in 0..2 {
        federation.start_node(index);
    }
    federation.start_trainer(0);
    federation.wait("the round waits", |this| this.shows(0, |it| it.wait == RoundWait::Stragglers));
    sleep(Duration::from_secs(2));
    federation.start_trainer(1);
    federation.wait_for_rounds(0, 3);
    let status = NodeStatus::read(&federation.path(0)).unwrap();
    let waited = |round: usize| status.rounds[round].own.unwrap().waited_seconds;
    assert!(waited(0) >= 2.0, "{} s, then {} s", waited(0), waited(1));
}
