//! A member's trainer as real processes, on any number of ranks. The test plays the node: it reads
//! updates from the spool and writes the results there.

mod audits;
mod private;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::program::{Process, TIMEOUT, ok, program};
use neuroshard::backend;
use neuroshard::config::{ScenarioFile, load_genesis};
use neuroshard::crypto::{Hash, PeerId};
use neuroshard::data::Dataset;
use neuroshard::diloco::{OuterStepStats, Received, Settings, StepAssignment};
use neuroshard::genesis::Genesis;
use neuroshard::node::{NodeStatus, OuterModel};
use neuroshard::spool::{ExchangeResult, Spool, UpdateFate};
use rustix::process::Signal;

/// A model with some thousand weights.
const SMALL: &[&str] = &[
    "model.width=24",
    "model.layers=2",
    "model.heads=3",
    "model.kv_heads=1",
    "model.ffn=32",
    "model.vocab=256",
    "train.steps=600000",
    "train.seq_len=16",
    "train.batch_sequences=8",
    "train.checkpoint_every=7",
    "optim.schedule=constant",
    "aggregate.faulty=0",
];

/// Two fragments, exchanged while training continues.
const STREAMING: &[&str] = &["outer.inner_steps=6", "outer.fragments=2", "outer.overlap_steps=2"];

/// Blocks have Muon. Embedding and norms have AdamW.
const MUON: &str = "optim.kind=muon";
const ADAMW: &str = "optim.kind=adamw";

/// A published update: inner steps, batches, loss, bytes, and the state roots of its segments.
type Published = (u64, u64, u64, Vec<u8>, Vec<Hash>);

/// Members may read several batches in an inner step.
const BY_SPEED: &str = "federation.round_s=1";

/// The model may grow once, from two layers to four.
const GROWING: &str = "federation.max_growths=1";

/// How many batches the node gives to the trainer in the steps of a round.
fn batches(round: u64) -> u64 {
    1 + round % 3
}

/// The directory of a member's node, and what the node knows.
struct Member {
    temp: tempfile::TempDir,
    key: PeerId,
    outer: Settings,
    model: OuterModel,
    spool: Spool,
    next: u64,
    /// The model grows with the result of this exchange.
    grows_with: Option<u64>,
}

impl Member {
    fn new(sets: &[&str]) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("member");
        let key = ok(&["node", "key", "--dir", dir.to_str().unwrap()]).trim().to_owned();
        let (file, member) = (dir.join("genesis.toml"), format!("anna={key}@127.0.0.1:0"));
        let mut args = vec!["genesis", "new", file.to_str().unwrap(), "--member", &member];
        args.extend(SMALL.iter().chain(sets).flat_map(|set| ["--set", *set]));
        ok(&args);
        let genesis = load_genesis(&ScenarioFile::read(&file).unwrap(), &[]).unwrap();
        let (key, spool) = (key.parse().unwrap(), Spool::open(&dir.join("spool")).unwrap());
        spool.write_member(key).unwrap();
        // The node has the data of the next rounds there. The only member reads all.
        let assignment = |round| {
            let first = (0..round).map(batches).sum::<u64>() * genesis.outer.inner_steps;
            let (peers, batches) = (batches(round), batches(round));
            (round, StepAssignment { peer: 0, peers, since: 0, first, batches })
        };
        spool.write_assignments(&(0..20).map(assignment).collect()).unwrap();
        let (outer, model) = (genesis.outer_settings().unwrap(), first_model(&genesis));
        Self { temp, key, outer, model, spool, next: 0, grows_with: None }
    }

    fn dir(&self) -> PathBuf {
        self.temp.path().join("member")
    }

    fn log(&self) -> PathBuf {
        self.temp.path().join("trainer.log")
    }

    fn command(&self, sets: &[&str]) -> Command {
        let mut command = program(&["train", "--node"]);
        command.arg(self.dir());
        command.args(["--set", "device.threads=1", "--set", "parallel.oversubscribe=true"]);
        command.args(sets.iter().flat_map(|set| ["--set", *set]));
        command
    }

    fn start(&self, command: Command) -> Process {
        Process::start(&self.log(), command)
    }

    /// Starts a trainer whose ranks are threads.
    fn start_ranks(&self, ranks: usize, sets: &[&str]) -> Vec<Process> {
        let mut command = self.command(sets);
        command.args(["--ranks", &ranks.to_string()]);
        vec![self.start(command)]
    }

    /// Starts a trainer whose ranks are processes.
    fn start_processes(&self, ranks: usize, sets: &[&str]) -> Vec<Process> {
        let meet = format!("file://{}", self.temp.path().join("meet").display());
        let start = |rank: usize| {
            let mut command = self.command(sets);
            command.env("NEUROSHARD_RENDEZVOUS", &meet);
            command.env("NEUROSHARD_RANKS", ranks.to_string());
            command.env("NEUROSHARD_RANK", rank.to_string());
            self.start(command)
        };
        (0..ranks).map(start).collect()
    }

    /// Waits for a value.
    #[track_caller]
    fn wait<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = look() {
                return found;
            }
            let log = || fs::read_to_string(self.log()).unwrap_or_default();
            assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}\n{}", log());
            sleep(Duration::from_millis(5));
        }
    }

    /// Waits for the update of the next exchange.
    #[track_caller]
    fn update(&self) -> Published {
        let max_bytes = self.model.format().max_update_bytes()[self.model.size()];
        let look = || self.spool.read_update(self.next, max_bytes).unwrap();
        let (work, bytes) = self.wait("an update", look);
        (work.steps, work.batches, work.loss_micronats, bytes, work.states)
    }

    /// Ends the next exchange as a node does.
    fn respond(&mut self, bytes: &[u8]) {
        let step = self
            .model
            .step(self.next, &[Received { peer: self.key, weight: 1, bytes: bytes.into() }], 0)
            .unwrap();
        if self.grows_with == Some(self.next) {
            self.model.grow(self.next).unwrap();
            self.spool.write_growths(&[self.next]).unwrap();
        }
        self.write_result(step.moved, UpdateFate::Counted);
    }

    /// Ends the next exchange without this member.
    fn pass(&mut self) {
        self.model.pass(self.next);
        self.write_result(OuterStepStats::NONE, UpdateFate::NotCounted);
    }

    fn write_result(&mut self, moved: OuterStepStats, fate: UpdateFate) {
        let outer = self.model.outer(self.next).clone();
        self.spool.write_result(self.next, &ExchangeResult { outer, moved, fate }).unwrap();
        self.next += 1;
    }

    /// Plays the node for some exchanges.
    #[track_caller]
    fn exchange(&mut self, exchanges: u64) -> Vec<Published> {
        let one = |_| {
            let update = self.update();
            self.respond(&update.3);
            update
        };
        (0..exchanges).map(one).collect()
    }
}

fn first_model(genesis: &Genesis) -> OuterModel {
    let vocab = genesis.model.dims().unwrap().vocab;
    let dataset = Dataset::open(&genesis.data, vocab).unwrap();
    let kernels = backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() });
    OuterModel::new(genesis, &genesis.plan(dataset.hash()).unwrap(), kernels.unwrap()).unwrap()
}

/// Sends a signal to all ranks, and returns their exit codes.
fn stop(mut ranks: Vec<Process>, signal: Signal) -> Vec<Option<i32>> {
    ranks.iter().for_each(|rank| rank.signal(signal));
    ranks.iter_mut().map(|rank| rank.0.wait().unwrap().code()).collect()
}

/// Checks that the trainer rejects these arguments and prints `words`.
#[track_caller]
fn refused(mut command: Command, words: &str) {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains(words), "no `{words}` in: {errors}");
}

#[test]
fn updates_have_the_same_bytes_on_any_ranks_and_across_restarts() {
    let growing = &["outer.inner_steps=3", GROWING, ADAMW];
    let streaming = &[STREAMING, &[MUON]].concat();
    for (sets, fragments, grows_with) in [(&growing[..], 1, Some(4)), (streaming, 2, None)] {
        let sets = [sets, &[BY_SPEED]].concat();
        let mut alone = Member::new(&sets);
        alone.grows_with = grows_with;
        let trainer = alone.start_ranks(1, &[]);
        let expected = alone.exchange(8);
        drop(trainer);
        let bytes: Vec<usize> = expected.iter().map(|update| update.3.len()).collect();
        assert!(grows_with.is_none() || 4 * bytes[5] > 5 * bytes[4], "it has not grown: {bytes:?}");
        for (exchange, (steps, read, _, _, states)) in (0..).zip(&expected) {
            assert_eq!((*steps, *read), (3, 3 * batches(exchange / fragments)));
            assert!(states.len() <= 1, "a short round has one segment");
        }
        let states: BTreeSet<_> = expected.iter().flat_map(|update| &update.4).collect();
        assert!(states.len() as u64 >= 8 / fragments, "a state for each round");

        let mut many = Member::new(&sets);
        many.grows_with = grows_with;
        // The federation's identity, and so its updates, depend on the key.
        let copy = |name: &str| {
            fs::copy(alone.dir().join(name), many.dir().join(name)).unwrap();
        };
        copy("genesis.toml");
        many.spool.write_member(alone.key).unwrap();
        (many.key, many.model) = (alone.key, first_model_of(&alone.dir()));
        let mut found = Vec::new();
        let trainer = many.start_processes(2, &["parallel.stages=2"]);
        found.extend(many.exchange(3));
        assert_eq!(stop(trainer, Signal::TERM), [Some(85); 2]);
        let trainer = many.start_ranks(4, &["parallel.zero=3"]);
        found.extend(many.exchange(3));
        assert_eq!(stop(trainer, Signal::USR1), [Some(85)]);
        let _trainer = many.start_ranks(1, &[]);
        found.extend(many.exchange(2));
        let same = expected.iter().zip(&found).map(|(a, b)| a == b).collect::<Vec<_>>();
        assert_eq!(same, [true; 8], "{sets:?}");
    }
}

fn first_model_of(dir: &Path) -> OuterModel {
    let file = ScenarioFile::read(&dir.join("genesis.toml")).unwrap();
    first_model(&load_genesis(&file, &[]).unwrap())
}

#[test]
fn a_trainer_goes_on_from_the_newest_agreed_state() {
    let mut member = Member::new(&["outer.inner_steps=3"]);
    (0..4).for_each(|_| member.pass());
    let trainer = member.start_ranks(1, &[]);
    let (steps, read, _, update, _) = member.update();
    // This federation gives everybody one batch.
    assert_eq!((steps, read), (3, 3));
    // It was late in one exchange, and the others have done three more.
    member.respond(&update);
    (0..3).for_each(|_| member.pass());
    member.update();
    // As after a crash in the middle of a round.
    stop(trainer, Signal::KILL);
    (0..5).for_each(|_| member.pass());
    let _trainer = member.start_ranks(1, &[]);
    let update = member.update().3;
    member.respond(&update);
    member.update();
}

/// With overlap, the next round has already begun when the trainer learns that it must restart. If
/// it then read other data than assigned, an audit would convict it.
#[test]
fn a_restart_within_a_round_keeps_the_assignment() {
    let overlap = ["outer.inner_steps=4", "outer.overlap_steps=2", "federation.audit_percent=9"];
    let mut member = Member::new(&[&overlap[..], &[BY_SPEED]].concat());
    let _trainer = member.start_ranks(1, &[]);
    member.update();
    member.model.pass(0);
    member.write_result(OuterStepStats::NONE, UpdateFate::Unknown);
    let (steps, batches_read, ..) = member.update();
    assert_eq!((steps, batches_read), (4, 4 * batches(1)));
}

#[test]
fn a_member_decides_only_what_changes_no_result() {
    let member = Member::new(&[]);
    refused(member.command(&["optim.lr=0.5"]), "optim.lr was");
    let _trainer = member.start_ranks(1, &[]);
    member.wait("the first trainer", || {
        fs::read_to_string(member.log()).unwrap().contains("training for").then_some(())
    });
    refused(member.command(&[]), "is its trainer; stop that one first");
}

#[test]
fn a_trainer_waits_until_its_node_starts_for_the_first_time() {
    let member = Member::new(&["outer.inner_steps=3"]);
    let (file, away) = (member.dir().join("genesis.toml"), member.dir().join("later.toml"));
    fs::rename(&file, &away).unwrap();
    let count = || {
        let log = fs::read_to_string(member.log()).unwrap_or_default();
        log.matches("waiting for the node").count()
    };
    let trainer = member.start_ranks(1, &[]);
    member.wait("a line", || (count() == 1).then_some(()));
    assert_eq!(stop(trainer, Signal::TERM), [Some(85)]);
    // Only one of the processes prints it.
    let _trainer = member.start_processes(2, &[]);
    member.wait("another line", || (count() == 2).then_some(()));
    fs::rename(&away, &file).unwrap();
    member.update();
    assert_eq!(count(), 2);
}

#[test]
fn fragments_overlap_with_training_through_a_real_node() {
    let member = Member::new(&[STREAMING, &["federation.round_s=4"]].concat());
    let mut command = program(&[]);
    command.args(["node", "--listen", "127.0.0.1:0", "--dir"]).arg(member.dir());
    let _node = member.start(command);
    let _trainer = member.start_ranks(2, &[]);
    member.wait("six exchanges, and several batches a step", || {
        let done = NodeStatus::read(&member.dir())?.exchanges;
        let counted = done.iter().filter(|done| done.counted == [member.key]);
        // A round takes far less, even on a busy machine, so the trainer requests ever more
        // batches.
        let most = done.iter().filter_map(|done| done.own).map(|own| own.batches_per_step).max();
        (counted.count() >= 6 && most > Some(1)).then_some(())
    });
}

#[test]
fn who_was_away_takes_over_a_model_that_has_grown() {
    let mut member = Member::new(&["outer.inner_steps=3", BY_SPEED, GROWING]);
    let mut away = member.model.clone();
    let update = {
        let _trainer = member.start_ranks(1, &[]);
        member.update().3
    };
    let before = member.model.hash();
    member.grows_with = Some(0);
    member.respond(&update);
    let (bytes, agreed) = (member.model.to_bytes(1), member.model.hash());
    assert!(away.restore_agreed(&bytes, 1, Some(before)).is_err());
    assert_eq!((away.size(), away.hash()), (0, before));
    away.restore_agreed(&bytes, 1, Some(agreed)).unwrap();
    assert_eq!((away.size(), away.hash()), (1, agreed));
    assert!(away.dims().parameters() > away.format().dims(0).parameters());
}

#[test]
fn the_model_of_a_real_node_grows_and_both_go_on_after_a_restart() {
    let sets = ["outer.inner_steps=2", "federation.round_s=2", "federation.growth_rounds=1"];
    let member = Member::new(&[&sets[..], &["federation.max_growths=2"]].concat());
    let start = || {
        let mut command = program(&[]);
        command.args(["node", "--listen", "127.0.0.1:0", "--dir"]).arg(member.dir());
        (member.start(command), member.start_ranks(1, &[]))
    };
    let grown = |times: usize| {
        let done = NodeStatus::read(&member.dir())?.exchanges;
        let growths: Vec<_> = done.iter().filter(|done| done.grown_to.is_some()).collect();
        let last = growths.get(times - 1)?.exchange;
        // The trainer has an update of the larger model.
        done.iter().any(|done| done.exchange > last && !done.counted.is_empty()).then_some(last)
    };
    let (node, trainer) = start();
    let first = member.wait("the first growth", || grown(1));
    stop(trainer, Signal::TERM);
    stop(vec![node], Signal::KILL);
    let (_node, _trainer) = start();
    assert!(member.wait("the second growth", || grown(2)) > first);
}
