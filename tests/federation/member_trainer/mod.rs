//! A member's trainer as real processes, on any number of ranks. The test plays the node: it writes
//! orders and history to the spool, and reads updates and testimonies there.
//!
//! With `NEUROSHARD_TEST_DEVICE=cuda` the trainers use GPUs: in `cargo xtask check-emulator`, the
//! A100s of the stand-in driver.

mod audits;
mod checks;
mod faults;
mod heldout;
mod masks;
mod memory;
mod private;
mod real_node;
mod spans;
mod steps;

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{OuterModel, OuterSetup, SnapshotWriter};
use neuroshard_diloco::outer::{OuterState, RankPlace};
use neuroshard_diloco::spool::{self, Spool};
use neuroshard_protocol::participant::{AuditOrder, TrainingOrder, WorkAssignment};
use neuroshard_protocol::{
    AcceptedUpdate, AuditFinding, ClosedRound, DataShare, Grant, RoundPlan, SchedulePosition, Seat,
    SpanId, Testimony, UpdateReceipt, UpdateScale,
};
use rustix::process::Signal;

use crate::program::{Process, TIMEOUT, ok, program};

type SpooledUpdate = spool::SpooledUpdate<Vec<u8>>;

/// A model with a few thousand weights.
const SMALL: &[&str] = &[
    "model.width=24",
    "model.layers=2",
    "model.heads=3",
    "model.kv_heads=1",
    "model.ffn=32",
    "model.vocab=264",
    "train.steps=600000",
    "train.seq_len=16",
    "train.batch_sequences=8",
    "train.eval_sequences=2",
    "optim.schedule=constant",
    "outer.inner_steps=3",
    "federation.span_steps=12",
];

/// Training continues while an update travels.
const OVERLAP: &[&str] = &["outer.overlap_steps=2"];

/// Blocks have Muon. Embedding and norms have AdamW.
const MUON: &str = "optim.kind=muon";
const ADAMW: &str = "optim.kind=adamw";

/// The member may read up to three batches in an inner step.
const THREE_BATCHES: &str = "members.0.shares=3";

/// The model may grow once.
const GROWING: &str = "federation.max_growths=1";

/// The factor for time limits: a step takes about a second on the emulator.
fn slowdown() -> u32 {
    if std::env::var_os("NEUROSHARD_TEST_DEVICE").is_some() { 10 } else { 1 }
}

/// The directory of a member's node, and what the node knows.
struct Member {
    temp: tempfile::TempDir,
    key: PeerId,
    /// The grant that orders name.
    grant: Grant,
    genesis: Genesis,
    setup: OuterSetup,
    model: OuterModel,
    spool: Spool,
    /// Whether the federation has places.
    is_step_coded: bool,
    /// The snapshot that orders name.
    snapshot: u64,
    /// The rounds of the updates that have counted late.
    late: Vec<u64>,
    /// The member's accepted receipts.
    receipts: Vec<UpdateReceipt>,
}

impl Member {
    fn new(sets: &[&str]) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("member");
        let key = ok(&["key", dir.to_str().unwrap()]).trim().to_owned();
        let file = dir.join("genesis.toml");
        let member = format!("anna={key}");
        let mut args =
            vec!["federation", "create", "--out", file.to_str().unwrap(), "--member", &member];
        // A twin may outlive this directory, so the dataset is elsewhere.
        let beside = format!("{}/run", env!("CARGO_TARGET_TMPDIR"));
        let stories = neuroshard::job::prepare_stories(beside.as_ref(), 264, 16).unwrap();
        let data = format!("data.dir={}", stories.display());
        args.extend(["--set", &data]);
        // The emulator's run time is proportional to the number of kernel launches.
        let few_shards = (slowdown() > 1).then_some(&"parallel.shards=2");
        args.extend(SMALL.iter().chain(few_shards).chain(sets).flat_map(|set| ["--set", *set]));
        ok(&args);
        Self::open(temp)
    }

    /// The same member of the same federation, from the start.
    fn twin(&self) -> Self {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join("member")).unwrap();
        fs::copy(self.dir().join("genesis.toml"), temp.path().join("member/genesis.toml")).unwrap();
        Self::open(temp)
    }

    fn open(temp: tempfile::TempDir) -> Self {
        let file = GenesisFile::read(&temp.path().join("member/genesis.toml")).unwrap();
        let genesis = load_genesis(&file, &[]).unwrap();
        let spool = Spool::open(&temp.path().join("member/spool")).unwrap();
        let key = genesis.members[0].key;
        spool.write_member(key).unwrap();
        let setup = OuterSetup::new(&genesis, &genesis.member_plan(0).unwrap()).unwrap();
        let model = spool.history().load(&setup, 0..0).unwrap();
        let grant = genesis.members[0].grant();
        Self {
            temp,
            key,
            grant,
            genesis,
            setup,
            model,
            spool,
            is_step_coded: false,
            snapshot: 0,
            late: Vec::new(),
            receipts: Vec::new(),
        }
    }

    fn dir(&self) -> PathBuf {
        self.temp.path().join("member")
    }

    fn log(&self) -> PathBuf {
        self.temp.path().join("trainer.log")
    }

    fn command(&self, sets: &[&str]) -> Command {
        self.command_for("trainer", sets)
    }

    /// The command for one `part` of the member: the trainer or the auditor.
    fn command_for(&self, part: &str, sets: &[&str]) -> Command {
        let mut command = program(&["federation", "start", "--only", part]);
        command.arg(self.dir());
        command.args(["--set", "device.threads=1", "--set", "parallel.oversubscribe=true"]);
        if let Ok(kind) = std::env::var("NEUROSHARD_TEST_DEVICE") {
            command.args([
                "--set",
                &format!("device.kind={kind}"),
                "--set",
                "device.self_test=false",
            ]);
        }
        command.args(sets.iter().flat_map(|set| ["--set", *set]));
        command
    }

    /// Starts a process, with the current order in the spool.
    fn start(&self, command: Command) -> Process {
        if self.spool.training_order().unwrap().is_none() {
            self.order(|_| ());
        }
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
            let limit = TIMEOUT * slowdown();
            assert!(begun.elapsed() < limit, "not within {limit:?}: {what}\n{}", log());
            sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the trainer has printed `words`.
    #[track_caller]
    fn wait_for_words(&self, words: &str) {
        self.wait(words, || fs::read_to_string(self.log()).unwrap().contains(words).then_some(()));
    }

    /// How often the trainer has printed `words`.
    fn count_words(&self, words: &str) -> usize {
        fs::read_to_string(self.log()).unwrap_or_default().matches(words).count()
    }

    /// The member's work in a round: 1 to 3 of 5 slots.
    fn work(&self, round: u64) -> WorkAssignment {
        let steps = self.genesis.outer.inner_steps;
        let first_step = round * steps;
        let first = 5 * first_step;
        let size = self.model.size() as u8;
        let total_batches = 5 * self.genesis.train.steps;
        let schedule = SchedulePosition {
            batches_before: first,
            batches_per_step: 5,
            total_batches,
            lr: None,
        };
        let batches = (1 + round as u16 % 3).min(self.grant.shares);
        WorkAssignment {
            plan: RoundPlan {
                round,
                first_step,
                steps,
                size,
                schedule,
                sources: Vec::new(),
                is_step_coded: self.is_step_coded,
            },
            data: DataShare { slot: 1, batches, slots: 5, first },
        }
    }

    /// Writes the order for the open round, after a `change`.
    fn order(&self, change: impl FnOnce(&mut TrainingOrder)) {
        let open = self.model.next();
        let mut order = TrainingOrder {
            open,
            is_finished: false,
            snapshot: self.snapshot,
            supported_states: [self.model.hash()].into(),
            published: None,
            grant: self.grant,
            span_refusal: None,
            accepts_late: false,
            assignments: [open, open + 1].map(|round| (round, self.work(round))).into(),
        };
        change(&mut order);
        self.spool.write_training_order(Some(&order)).unwrap();
    }

    /// The trainer's update for the open round, if it is there.
    fn spooled(&self) -> Option<SpooledUpdate> {
        self.spooled_for(self.model.next())
    }

    fn spooled_for(&self, round: u64) -> Option<SpooledUpdate> {
        let spool::SpooledUpdate { receipt, work, bytes: mut file } =
            self.spool.open_update().unwrap()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        (receipt.round == round).then_some(SpooledUpdate { receipt, work, bytes })
    }

    /// Waits for the trainer's update for the open round.
    #[track_caller]
    fn update(&self) -> SpooledUpdate {
        self.wait("an update", || self.spooled())
    }

    /// Closes the open round, with the member's update or without any.
    fn close(&mut self, update: Option<SpooledUpdate>) {
        self.close_quietly(update);
        self.order(|_| ());
    }

    /// The same without a new order.
    fn close_quietly(&mut self, update: Option<SpooledUpdate>) {
        self.add_round(update, false);
    }

    /// Grows the model as an amendment does, once the trainer is through with the open round.
    #[track_caller]
    fn grow(&mut self) {
        self.update();
        self.add_round(None, true);
        self.order(|_| ());
    }

    /// Cancels the open round, and continues from an earlier state.
    fn roll_back(&mut self, to: &OuterModel) {
        self.snapshot = self.model.next() + 1;
        let history = self.spool.history();
        self.write_snapshot(to);
        history.add_snapshot(self.snapshot, &history.snapshot_path(to.next())).unwrap();
        self.model = history.load(&self.setup, self.snapshot..self.snapshot).unwrap();
        self.order(|_| ());
    }

    fn add_round(&mut self, update: Option<SpooledUpdate>, grows: bool) {
        let round = self.model.next();
        let file = self.temp.path().join("update");
        let plan = self.work(round).plan;
        let accept = |SpooledUpdate { receipt, bytes, .. }| {
            assert_eq!(receipt.outer_state, self.model.hash());
            let data = self.work(receipt.round).data;
            fs::write(&file, bytes).unwrap();
            self.receipts.push(receipt.clone());
            self.late.extend((receipt.round < round).then_some(receipt.round));
            let scale = UpdateScale::FULL;
            AcceptedUpdate {
                member: self.key,
                seat: Seat(0),
                place: None,
                code: None,
                pay: Default::default(),
                weight: 1,
                scale,
                data,
                receipt,
            }
        };
        let updates = Vec::from_iter(update.map(accept));
        let closed =
            ClosedRound { plan, grows, byzantine_weight: 0, updates, exempts_private: false };
        self.spool.history().add_round(&closed, |_| Some(file.clone())).unwrap();
        _ = fs::remove_file(&file);
        let mut slot = Some(self.model.clone());
        let rounds = self.snapshot..round + 1;
        let history = self.spool.history();
        history.catch_up(&self.setup, &mut slot, RankPlace::SINGLE, rounds, &|| true).unwrap();
        self.model = slot.unwrap();
    }

    /// Accepts the member's updates for this many rounds.
    #[track_caller]
    fn round(&mut self, rounds: u64) {
        for _ in 0..rounds {
            let update = self.update();
            self.close(Some(update));
        }
    }

    /// Takes a snapshot before the open round, which later orders name.
    fn take_snapshot(&mut self) {
        self.snapshot = self.model.next();
        self.write_snapshot(&self.model);
    }

    fn write_snapshot(&self, model: &OuterModel) {
        let next = model.next();
        let path = self.spool.history().snapshot_path(next);
        let mut writer = SnapshotWriter::create(&self.setup, &path, next, model.size()).unwrap();
        let state = model.slice();
        for (_, range) in model.partition().owned_slabs(RankPlace::SINGLE) {
            let momentum = state.momentum.get(range.clone()).unwrap_or_default().to_vec();
            writer.add(&OuterState { weights: state.weights[range].to_vec(), momentum }).unwrap();
        }
        writer.finish().unwrap();
    }

    /// The first round of the span of each accepted receipt.
    fn span_starts(&self) -> Vec<u64> {
        self.receipts.iter().map(|receipt| receipt.span_start).collect()
    }

    /// Orders an audit of every span so far, and returns the orders.
    fn order_audits(&self) -> Vec<AuditOrder> {
        let order = |span: &[UpdateReceipt]| AuditOrder {
            span: SpanId { first: span[0].span_start, author: self.key },
            end: span[span.len() - 1].round + 1 + u64::from(self.late.contains(&span[0].round)),
            snapshot: Some(self.snapshot).filter(|at| *at <= span[0].span_start).unwrap_or(0),
            dispute: None,
        };
        let orders: Vec<_> =
            self.receipts.chunk_by(|a, b| a.span_start == b.span_start).map(order).collect();
        self.spool.retain_audits(|_| false).unwrap();
        self.spool.write_audit_orders(&orders).unwrap();
        orders
    }

    /// What another member's auditor job with these arguments testifies about each span. No trainer
    /// may be running.
    fn audit(&self, args: &[&str]) -> Vec<Option<Testimony>> {
        let orders = self.order_audits();
        let mut command = self.command_for("auditor", &[]);
        self.spool.write_member(PeerId::from_index(7)).unwrap();
        command.args(args);
        let mut job = self.start(command);
        self.wait("the end of the auditor job", || job.0.try_wait().unwrap());
        self.spool.write_member(self.key).unwrap();
        let all = orders.iter().map(|order| self.spool.testimony(&order.span).unwrap()).collect();
        self.spool.write_audit_orders(&[]).unwrap();
        all
    }

    /// Checks that an audit confirms every span, with the execution key of its last receipt.
    #[track_caller]
    fn assert_correct(&self, args: &[&str]) {
        let spans = self.receipts.chunk_by(|a, b| a.span_start == b.span_start);
        for (span, testimony) in spans.zip(self.audit(args)) {
            let Some(Testimony { finding, proof, .. }) = testimony else {
                panic!("no testimony:\n{}", fs::read_to_string(self.log()).unwrap())
            };
            assert_eq!(finding, AuditFinding::Correct, "from {}", span[0].round);
            assert_eq!(Some(proof.signer), span[span.len() - 1].result.execution_key);
        }
    }
}

/// Sends a signal to all ranks, and returns their exit codes.
fn stop(mut ranks: Vec<Process>, signal: Signal) -> Vec<Option<i32>> {
    for rank in ranks.iter() {
        rank.signal(signal);
    }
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
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_gpu_member_trains_restarts_grows_and_audits_bitwise_like_a_cpu() {
    let sets =
        [GROWING, THREE_BATCHES, "outer.inner_steps=1", "parallel.shards=2", "model.layers=1"];
    let sets = [&sets[..], &["model.heads=1", "model.head_dim=32"]].concat();
    let mut gpu = Member::new(&sets);
    let mut cpu = gpu.twin();
    let trainer = gpu.start_ranks(1, &[]);
    let first = gpu.update();
    stop(trainer, Signal::KILL);
    gpu.close(Some(first));
    let trainer = gpu.start_processes(2, &["parallel.zero=3", "parallel.device_link=nccl"]);
    gpu.round(1);
    gpu.grow();
    gpu.round(2);
    drop(trainer);
    assert_eq!(gpu.span_starts(), [0, 1, 3, 3]);
    gpu.assert_correct(&["--set", "device.kind=cpu"]);
    let trainer = cpu.start_ranks(1, &["device.kind=cpu"]);
    cpu.round(1);
    drop(trainer);
    assert_eq!(cpu.receipts[0].result, gpu.receipts[0].result);
    cpu.assert_correct(&[]);
}

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_gpu_member_without_kernels_for_the_heads_neither_trains_nor_audits() {
    let member = Member::new(&["model.head_dim=130"]);
    member.order(|_| ());
    refused(member.command(&[]), "model.head_dim: 130");
    refused(member.command_for("auditor", &[]), "model.head_dim: 130");
    assert_eq!(member.spool.receipt().unwrap(), None);
}
