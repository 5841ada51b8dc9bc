//! Disputes: the program against the trainer, whole games, and forged proofs.

mod games;
mod program;
mod proofs;

use std::fs;
use std::sync::Arc;
use std::thread;

use neuroshard::backend::cpu::{Cpu, SimdLevel};
use neuroshard::config::{ScenarioFile, load_genesis};
use neuroshard::crypto::{Hash, PeerId, SigningKey};
use neuroshard::data::{Dataset, Loader};
use neuroshard::diloco::{Cluster, ClusterSetup, StepAssignment};
use neuroshard::dispute::{
    self, Interpreter, InterpreterSetup, Need, NextMove, OperationId, Replayed, TraceProgram,
    TraceState, Turn,
};
use neuroshard::genesis::Genesis;
use neuroshard::history::{History, OuterSetup};
use neuroshard::member::{
    EngineSetup, JobFailure, JobSource, JobSpec, MemberJob, MoveOutcome, SpanEngine,
};
use neuroshard::ops::Kernels;
use neuroshard::parallel::{Mesh, Zero};
use neuroshard::protocol::participant::AuditOrder;
use neuroshard::protocol::{
    AcceptedUpdate, Action, ArithmeticId, BlobRef, ClaimedRound, ClosedRound, DataShare, DisputeId,
    LearningRate, Move, Payload, Receipt, RoundPlan, SchedulePosition, SpanId, Transaction,
    Transcript, UpdateScale, WorkResult,
};
use neuroshard::tensor::Tensor;
use neuroshard::train::{StopReasons, StopSignal, Timeouts, Trainer};
use neuroshard::{collective, diloco};

/// Heads, sequences and widths straddle the tiles of 16.
const RAGGED: &[&str] = &[
    "model.width=24",
    "model.layers=2",
    "model.heads=4",
    "model.kv_heads=2",
    "model.head_dim=6",
    "model.ffn=20",
    "model.vocab=256",
    "train.steps=600",
    "train.seq_len=10",
    "train.batch_sequences=8",
    "train.micro_batch_sequences=2",
    "parallel.shards=2",
    "optim.schedule=constant",
    "outer.inner_steps=2",
    // Its error feedback adds operations and state to the program.
    "codec.kind=top_k",
];
/// They are multiples of it.
const ALIGNED: &[&str] = &["model.head_dim=16", "model.ffn=32", "train.seq_len=32"];

/// A smaller batch for whole games: the emulator of tensor cores pads each head to 128 tokens.
const FEW_HEADS: &[&str] = &[
    "model.heads=2",
    "model.kv_heads=1",
    "train.batch_sequences=2",
    "train.micro_batch_sequences=1",
];

/// A whole group of a cut, and a ragged one.
const CUTS: &[&str] = &["model.cut_every=1", "model.width=40"];

/// With [`RAGGED`] and [`CUTS`], these cover every branch of the program.
const VARIANTS: [&[&str]; 4] = [
    &["optim.kind=muon", "model.tied=true", "model.qk_norm=true", "codec.kind=sign"],
    &["optim.kind=adamw", "model.tied=false", "model.qkv_bias=true", "codec.kind=top_k"],
    &[
        "outer.inner_steps=2",
        "outer.overlap_steps=1",
        "codec.kind=int8",
        "optim.kind=muon",
        "optim.newton_schulz_steps=2",
    ],
    ALIGNED,
];

const ARITHMETICS: [ArithmeticId; 5] =
    [ArithmeticId(0), ArithmeticId(1), ArithmeticId(2), ArithmeticId(3), ArithmeticId(4)];

fn cpu() -> Arc<dyn Kernels> {
    Arc::new(Cpu::new(SimdLevel::best(), 1).unwrap())
}

/// How a party's trainer is spread.
#[derive(Clone, Copy, Debug)]
struct Ranks {
    count: usize,
    stages: usize,
    zero: Zero,
}

const LAYOUTS: [Ranks; 5] = [
    Ranks { count: 1, stages: 1, zero: Zero::Nothing },
    Ranks { count: 2, stages: 1, zero: Zero::Moments },
    Ranks { count: 2, stages: 2, zero: Zero::Nothing },
    Ranks { count: 4, stages: 2, zero: Zero::Gradients },
    Ranks { count: 4, stages: 2, zero: Zero::Weights },
];

/// A federation in which one member has honestly trained some rounds.
struct Span {
    _temp: tempfile::TempDir,
    genesis: Genesis,
    setup: OuterSetup,
    history: History,
    loader: Loader,
    key: SigningKey,
    /// A dispute about its last span that has just begun.
    transcript: Transcript,
}

struct Jobs<'a> {
    span: &'a Span,
    mesh: Mesh,
    zero: Zero,
    kernels: Arc<dyn Kernels>,
}

impl JobSource for Jobs<'_> {
    fn open(
        &self,
        spec: JobSpec,
        _: &[neuroshard::protocol::DataSource],
    ) -> Result<MemberJob<'_>, JobFailure> {
        let mut plan = self.span.genesis.member_plan(spec.arithmetic, spec.size)?;
        (plan.parallel.zero, plan.parallel.stages) = (self.zero, self.mesh.stages());
        let (each, stage) = (plan.dims.layers / self.mesh.stages(), self.mesh.stage());
        let layers = stage * each..(stage + 1) * each;
        let trainer = Trainer::with_zero_weights(self.kernels.clone(), &plan, &self.mesh, layers)?;
        Ok(MemberJob { trainer, loader: self.span.loader.clone(), private: None })
    }

    fn public_data(&self) -> &Loader {
        &self.span.loader
    }
}

impl Span {
    /// A span of `length` rounds from round `first` on. Round 1 has two batches per step.
    fn new(sets: &[&str], arithmetic: ArithmeticId, first: u64, length: u64) -> Self {
        let (temp, key) = (tempfile::tempdir().unwrap(), SigningKey::from_secret(&[5; 32]));
        let text = format!("[[members]]\nname = 'anna'\nkey = '{}'\n", key.public_key());
        let sets = Vec::from_iter(sets.iter().map(|set| set.to_string()));
        let genesis = load_genesis(&ScenarioFile::from_text("test", &text), &sets).unwrap();
        let plan = genesis.member_plan(arithmetic, 0).unwrap();
        let dataset = Arc::new(Dataset::open(&genesis.data, plan.dims.vocab).unwrap());
        let span = SpanId { first, author: key.public_key() };
        let mut this = Self {
            setup: OuterSetup::new(&genesis, &plan).unwrap(),
            history: History::create(&temp.path().join("history")).unwrap(),
            loader: plan.loader(dataset).unwrap(),
            transcript: Transcript {
                id: DisputeId { span, challenger: PeerId::from_index(2) },
                rounds: Vec::new(),
                answers: Vec::new(),
                selections: Vec::new(),
                signature: None,
            },
            _temp: temp,
            genesis,
            key,
        };
        this.train(0..first, arithmetic);
        this.transcript.rounds = this.train(first..first + length, arithmetic);
        this
    }

    fn small(variant: &[&str], arithmetic: ArithmeticId, first: u64) -> Self {
        Self::new(&[RAGGED, variant, FEW_HEADS].concat(), arithmetic, first, 2)
    }

    /// Trains a span with a [`Cluster`], and closes its rounds.
    fn train(&self, rounds: std::ops::Range<u64>, arithmetic: ArithmeticId) -> Vec<ClaimedRound> {
        let (plan, settings) = (
            self.genesis.member_plan(arithmetic, 0).unwrap(),
            self.genesis.outer_settings().unwrap(),
        );
        let mesh =
            Mesh::new(collective::thread_ranks(1).remove(0), 1, plan.parallel.shards).unwrap();
        let trainer = Trainer::with_zero_weights(cpu(), &plan, &mesh, 0..plan.dims.layers).unwrap();
        let (codec, job) = (self.genesis.codec.codec().unwrap().into(), self.genesis.hash());
        let mut cluster =
            Cluster::new(ClusterSetup { trainer, settings: settings.clone(), codec, job });
        let span = SpanId { first: rounds.start, author: self.key.public_key() };
        let train = |round| {
            let (outer, plan) =
                (self.history.load(&self.setup, 0..round).unwrap(), plan_of(&settings, round));
            let batches = if round == 1 { 2 } else { 1 };
            let data = DataShare { slot: 1, batches, slots: 3, first: 3 * plan.first_step };
            if round == span.first {
                cluster.restart(span, plan.first_step, outer.slice()).unwrap();
            }
            cluster.assign(StepAssignment::new(&plan, &data, batches), plan.schedule);
            let step = |step| {
                if round > span.first && step == settings.overlap_steps {
                    cluster.follow(outer.slice()).unwrap();
                }
                (cluster.step(&self.loader, StopReasons::NONE).unwrap().loss as f32).to_bits()
            };
            let losses = (0..plan.steps).map(step).collect();
            let bytes = cluster.contribute(round, outer.slice()).unwrap();
            let update =
                BlobRef { hash: Hash(blake3::hash(&bytes).into()), size_bytes: bytes.len() as u64 };
            let execution_key = Some(cluster.execution_key().public_key());
            let receipt = Receipt {
                round,
                span_start: span.first,
                outer_state: outer.hash(),
                arithmetic,
                batches,
                requested_batches: 1,
                largest_size: 0,
                result: WorkResult { update, losses, execution_key, epsilon_millionths: None },
            };
            let claimed = ClaimedRound { plan, data, receipt };
            self.close(claimed.clone(), &bytes);
            claimed
        };
        rounds.map(train).collect()
    }

    fn close(&self, ClaimedRound { plan, data, receipt }: ClaimedRound, bytes: &[u8]) {
        let (file, member) = (self._temp.path().join("update"), self.key.public_key());
        fs::write(&file, bytes).unwrap();
        let updates =
            vec![AcceptedUpdate { member, weight: 1, scale: UpdateScale::FULL, data, receipt }];
        let closed = ClosedRound { plan, grows: false, byzantine_weight: 0, updates };
        self.history.add_round(&closed, |_| Some(file.clone())).unwrap();
        _ = fs::remove_file(&file);
    }

    fn program(&self) -> TraceProgram {
        TraceProgram::new(&self.genesis, &self.transcript).unwrap()
    }

    /// The move of a party with a real trainer.
    fn play(&self, transcript: &Transcript, ranks: Ranks) -> MoveOutcome {
        self.play_on(transcript, ranks, &cpu)
    }

    fn play_on(
        &self,
        transcript: &Transcript,
        ranks: Ranks,
        kernels: &(dyn Fn() -> Arc<dyn Kernels> + Sync),
    ) -> MoveOutcome {
        let last = &transcript.rounds.last().unwrap().receipt;
        let (span, end, arithmetic) = (transcript.id.span, last.round + 1, last.arithmetic);
        let order = AuditOrder { span, end, snapshot: 0, arithmetic, dispute: None };
        let shards = self.genesis.member_plan(arithmetic, 0).unwrap().parallel.shards;
        let rank = |world: Arc<dyn collective::Communicator>| {
            let mesh = Mesh::new(world.clone(), ranks.stages, shards).unwrap();
            let jobs = &Jobs { span: self, mesh, zero: ranks.zero, kernels: kernels() };
            let (outer, history, genesis) =
                (self.setup.clone(), self.history.clone(), &self.genesis);
            let (stop, timeouts) = (&StopSignal::new(), Timeouts::new(None));
            let setup = EngineSetup { genesis, outer, history, jobs, world, stop, timeouts };
            SpanEngine::new(setup).unwrap().play(&order, transcript, &mut || true).unwrap()
        };
        thread::scope(|scope| {
            let spawn = |world| scope.spawn(|| rank(world));
            let all: Vec<_> =
                collective::thread_ranks(ranks.count).into_iter().map(spawn).collect();
            Vec::from_iter(all.into_iter().map(|rank| rank.join().unwrap())).swap_remove(0)
        })
    }

    /// Interprets the first `stages` of a program, and passes on the interpreter and their hashes.
    fn interpret<T>(
        &self,
        program: &TraceProgram,
        stages: usize,
        inspect: &mut dyn FnMut(OperationId, &mut Tensor),
        then: impl FnOnce(Interpreter<'_>, Vec<Hash>) -> Result<T, dispute::Error>,
    ) -> Result<T, dispute::Error> {
        let inspect = &mut |id, output: &mut Tensor| {
            inspect(id, output);
            Ok(())
        };
        let (loader, history) = (&self.loader, &self.history);
        let setup =
            InterpreterSetup { program, kernels: cpu(), loader, history, snapshot: 0, inspect };
        let state = TraceState::new(program, Some(self._temp.path().join("scratch")))?;
        let mut interpreter = Interpreter::new(setup, state);
        let hashes =
            (0..stages).map(|stage| interpreter.run_stage(stage)).collect::<Result<_, _>>()?;
        then(interpreter, hashes)
    }

    /// The move of a party that runs `program` on the interpreter alone, altered by `inspect`.
    fn play_altered(
        &self,
        program: &TraceProgram,
        transcript: &Transcript,
        inspect: &mut dyn FnMut(OperationId, &mut Tensor),
    ) -> Result<NextMove, dispute::Error> {
        let turn = Turn::new(program, transcript)?;
        match turn.need() {
            Need::Nothing => turn.play(&self.genesis, Replayed::Nothing),
            Need::State(stages) => self.interpret(program, stages, inspect, |interpreter, _| {
                turn.play(&self.genesis, Replayed::State(interpreter))
            }),
            Need::Hashes(all) => {
                self.interpret(program, all[all.len() - 1], inspect, |_, hashes| {
                    turn.play(
                        &self.genesis,
                        Replayed::Hashes(all.iter().map(|n| hashes[n - 1]).collect()),
                    )
                })
            }
        }
    }

    /// Appends the author's signed answer.
    fn answer(&self, transcript: &mut Transcript, hashes: Vec<Hash>) {
        let action = Action::Answer(hashes.clone());
        let payload =
            Payload::Move(Move { dispute: transcript.id, after: transcript.hash(), action });
        transcript.signature =
            Some(Transaction::new(&self.key, self.genesis.hash(), payload).signature);
        transcript.answers.push(hashes);
    }
}

fn plan_of(settings: &diloco::Settings, round: u64) -> RoundPlan {
    let first_step = round * settings.inner_steps;
    let (batches_before, total_batches) = (3 * first_step, 1800);
    RoundPlan {
        round,
        first_step,
        steps: settings.inner_steps,
        size: 0,
        schedule: SchedulePosition { batches_before, batches_per_step: 3, total_batches, lr: None },
        sources: Vec::new(),
    }
}

#[track_caller]
fn answered(outcome: MoveOutcome) -> Vec<Hash> {
    match outcome {
        MoveOutcome::Played(Action::Answer(hashes), _) => hashes,
        other => panic!("the author does not answer: {other:?}"),
    }
}

/// A counter-based generator, enough for choosing cases.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 += 1;
        let hash = blake3::hash(&self.0.to_le_bytes());
        (u64::from_le_bytes(*hash.as_bytes().first_chunk().unwrap()) % n as u64) as usize
    }
}
