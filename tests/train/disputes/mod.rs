//! Disputes: the program against the trainer, whole games, and forged proofs.

mod games;
mod gpu;
mod lora;
mod program;
mod proofs;
mod random_settings;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, thread};

use lora::BaseWeights;
use neuroshard::config;
use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_collective as collective;
use neuroshard_data::{Dataset, Loader, Options, prepare};
use neuroshard_diloco::dispute::{
    self, Interpreter, InterpreterSetup, Need, NextMove, OperationId, Replayed, TraceProgram,
    TraceState, Turn,
};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterSetup};
use neuroshard_diloco::member::{
    Behavior, Byzantine, EngineSetup, Honest, JobFailure, JobSource, JobSpec, MemberAttack,
    MemberJob, MoveOutcome, SpanEngine,
};
use neuroshard_diloco::outer;
use neuroshard_diloco::outer::{Cluster, StepAssignment};
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{
    AcceptedUpdate, Action, BlobRef, ClaimedRound, ClosedRound, DataShare, DisputeId, LearningRate,
    Move, Payload, RoundPlan, SchedulePosition, Seat, SpanId, Transaction, Transcript,
    UpdateReceipt, UpdateScale, WorkResult,
};
use neuroshard_train::parallel::{Mesh, Zero};
use neuroshard_train::{StopReasons, StopSignal, Timeouts, Trainer};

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
    "codec.kind=int2",
];
/// Heads, sequences and widths are multiples of the tile size.
const ALIGNED: &[&str] = &["model.head_dim=16", "model.ffn=32", "train.seq_len=32"];

/// A smaller batch for whole games.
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
    &["optim.kind=adamw", "model.tied=false", "model.qkv_bias=true", "codec.kind=int2"],
    &[
        "outer.inner_steps=2",
        "outer.overlap_steps=1",
        "outer.momentum=0",
        "codec.kind=f32",
        "optim.kind=muon",
        "optim.newton_schulz_steps=2",
    ],
    ALIGNED,
];

fn cpu() -> Arc<dyn Kernels> {
    Arc::new(Cpu::new(SimdLevel::best(), 1).unwrap())
}

/// How a party's trainer is distributed over ranks.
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

/// A party with a real trainer.
#[derive(Clone, Copy)]
struct Party {
    ranks: Ranks,
    kernels: fn() -> Arc<dyn Kernels>,
    attack: Option<MemberAttack>,
    /// The number, from 0, of a job in which its machine computes wrongly.
    faulty_job: Option<usize>,
}

const HONEST: Party = Party { ranks: LAYOUTS[0], kernels: cpu, attack: None, faulty_job: None };

struct Jobs<'a> {
    span: &'a Span,
    mesh: Mesh,
    party: Party,
    opened: Cell<usize>,
}

impl JobSource for Jobs<'_> {
    fn open(
        &self,
        spec: JobSpec,
        _: &[neuroshard_protocol::DataSource],
    ) -> Result<MemberJob<'_>, JobFailure> {
        let mut plan = self.span.genesis.member_plan(spec.size)?;
        if self.party.faulty_job == Some(self.opened.replace(self.opened.get() + 1)) {
            plan.optim.lr *= 2.0;
        }
        plan.parallel.zero = self.party.ranks.zero;
        plan.parallel.stages = self.mesh.stages();
        let each = plan.dims.layers / self.mesh.stages();
        let stage = self.mesh.stage();
        let layers = stage * each..(stage + 1) * each;
        let trainer =
            Trainer::with_zero_weights((self.party.kernels)(), &plan, &self.mesh, layers)?;
        Ok(MemberJob { trainer, loader: self.span.loader.clone(), private: None })
    }

    fn check_memory(&self, _: JobSpec, _: u16) -> Result<(), JobFailure> {
        Ok(())
    }

    fn public_data(&self, _: &[neuroshard_protocol::DataSource]) -> Result<Loader, JobFailure> {
        Ok(self.span.loader.clone())
    }
}

/// What the ledger has decided about one round of the member.
struct RoundSpec {
    plan: RoundPlan,
    data: DataShare,
    /// Batches per step, or 0 if an amendment closes the round without updates.
    batches: u16,
    /// Whether that amendment grows the model.
    grows: bool,
}

fn author_key() -> SigningKey {
    SigningKey::from_secret(&[5; 32])
}

/// A federation whose only member has [`author_key`]. It gets a dataset unless `sets` name one.
fn genesis_with(sets: &[String]) -> Result<Genesis, config::Error> {
    let text = format!("[[members]]\nname = 'anna'\nkey = '{}'\n", author_key().public_key());
    let mut genesis = load_genesis(&GenesisFile::from_text("test", &text), sets)?;
    if genesis.data.dir.is_none() {
        let dataset = crate::datasets::frozen(genesis.model.dims().unwrap().vocab);
        genesis.data.dir = Some(dataset.corpus().dir().to_owned());
        genesis.federation.dataset = Some(dataset.hash());
    }
    Ok(genesis)
}

/// A tokenizer of 512 tokens.
const TOKENIZER: &str = "tests/golden/chat/tokenizer.json";

/// Prepares chats under `temp`, mostly two in a sequence, and returns their directory.
pub fn prepare_chats(temp: &Path) -> PathBuf {
    let [input, template, dir] = ["chats.jsonl", "template", "chats"].map(|name| temp.join(name));
    let chat = |i: u8| {
        let turn = |role, text| format!(r#"{{"role": "{role}", "content": "{text}"}}"#);
        let question = char::from(b'A' + i % 26).to_string();
        let answer = (i / 13).to_string();
        format!("{{\"messages\": [{}, {}]}}\n", turn("user", question), turn("assistant", answer))
    };
    fs::write(&input, (0..255).map(chat).collect::<String>()).unwrap();
    fs::write(&template, "{% for m in messages %}{{ m.content }}<|eos|>{% endfor %}").unwrap();
    let tokenizer = Some(TOKENIZER.into());
    let options =
        Options { tokenizer, chat_template: Some(template), seq_len: 10, ..Options::default() };
    prepare(&[input], &dir, &options, &|_| {}).unwrap();
    dir
}

impl Span {
    /// A span of `length` rounds from round `first` on. Round 1 has two batches per step.
    fn new(sets: &[&str], first: u64, length: u64) -> Self {
        let sets = Vec::from_iter(sets.iter().map(|set| set.to_string()));
        let mut this = Self::without_rounds(genesis_with(&sets).unwrap());
        let settings = this.genesis.outer_settings().unwrap();
        let spec = |round| {
            let plan = plan_of(&settings, round);
            let batches = if round == 1 { 2 } else { 1 };
            let data = DataShare { slot: 1, batches, slots: 3, first: 3 * plan.first_step };
            RoundSpec { plan, data, batches, grows: false }
        };
        let rounds: Vec<_> = (0..first + length).map(spec).collect();
        let (earlier, disputed) = rounds.split_at(first as usize);
        this.train(earlier).unwrap();
        this.transcript.id.span.first = first;
        this.transcript.rounds = this.train(disputed).unwrap();
        this
    }

    fn without_rounds(genesis: Genesis) -> Self {
        Self::on_base(genesis, BaseWeights::Random)
    }

    /// A federation without rounds. `base` only matters with LoRA.
    fn on_base(mut genesis: Genesis, base: BaseWeights) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let history = History::create(&temp.path().join("history")).unwrap();
        if genesis.model.lora_rank.is_some() {
            genesis.federation.initial_weights = Some(lora::add_base(&genesis, &history, base));
        }
        let key = author_key();
        let plan = genesis.member_plan(0).unwrap();
        let dataset = Arc::new(Dataset::open(&genesis.data).unwrap());
        let span = SpanId { first: 0, author: key.public_key() };
        Self {
            setup: OuterSetup::new(&genesis, &plan).unwrap(),
            history,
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
        }
    }

    fn small(variant: &[&str], first: u64) -> Self {
        Self::new(&[RAGGED, variant, FEW_HEADS].concat(), first, 2)
    }

    /// Trains `rounds` as one span with a [`Cluster`], and closes them.
    fn train(&self, rounds: &[RoundSpec]) -> Result<Vec<ClaimedRound>, outer::Error> {
        let Some(first) = rounds.first() else { return Ok(Vec::new()) };
        let span = SpanId { first: first.plan.round, author: self.key.public_key() };
        let settings = self.genesis.outer_settings().unwrap();
        let mut cluster = self.cluster(first.plan.size);
        let mut claimed = Vec::new();
        for spec in rounds {
            let RoundSpec { ref plan, data, batches, .. } = *spec;
            if batches == 0 {
                self.close(spec, None, &[]);
                continue;
            }
            let outer = self.history.load(&self.setup, 0..plan.round).unwrap();
            if plan.round == span.first {
                cluster.restart(span, plan.first_step, outer.slice())?;
            }
            cluster.assign(StepAssignment::new(plan, &data, batches), plan.schedule);
            let mut losses = Vec::new();
            for step in 0..plan.steps {
                if plan.round > span.first && step == settings.follow_step(plan.steps) {
                    cluster.follow(outer.slice())?;
                }
                let outcome = cluster.step(&self.loader, StopReasons::NONE)?;
                losses.push((outcome.loss as f32).to_bits());
            }
            let bytes = cluster.contribute(plan.round, outer.slice())?;
            let update =
                BlobRef { hash: Hash(blake3::hash(&bytes).into()), size_bytes: bytes.len() as u64 };
            let execution_key = Some(cluster.execution_key().public_key());
            let receipt = UpdateReceipt {
                round: plan.round,
                span_start: span.first,
                outer_state: outer.hash(),
                batches,
                requested_batches: 1,
                largest_size: 0,
                result: WorkResult { update, losses, execution_key, epsilon_millionths: None },
            };
            self.close(spec, Some(receipt.clone()), &bytes);
            claimed.push(ClaimedRound { plan: plan.clone(), data, receipt });
        }
        Ok(claimed)
    }

    /// A cluster of one rank, for the model after `size` growths.
    fn cluster(&self, size: u8) -> Cluster {
        let plan = self.genesis.member_plan(size).unwrap();
        let world = collective::thread_ranks(1).remove(0);
        let mesh = Mesh::new(world, 1, plan.parallel.shards).unwrap();
        let mut trainer = Trainer::new(cpu(), &plan, &mesh, 0..plan.dims.layers).unwrap();
        if let Ok(base) = self.history.frozen_weights(&self.setup) {
            let read = |name: &str, first, values: &mut [f32]| {
                base.read(name, first, values).unwrap();
                Ok::<_, neuroshard_train::Error>(())
            };
            trainer.load_base(read).unwrap();
        }
        Cluster::new(trainer, self.genesis.codec.codec().into(), self.genesis.hash())
    }

    fn close(&self, spec: &RoundSpec, receipt: Option<UpdateReceipt>, bytes: &[u8]) {
        let RoundSpec { ref plan, data, grows, .. } = *spec;
        let file = self._temp.path().join("update");
        fs::write(&file, bytes).unwrap();
        let member = self.key.public_key();
        let scale = UpdateScale::FULL;
        let accept = |receipt| AcceptedUpdate {
            place: None,
            code: None,
            pay: Default::default(),
            member,
            seat: Seat(0),
            weight: 1,
            scale,
            data,
            receipt,
        };
        let updates = Vec::from_iter(receipt.map(accept));
        let closed = ClosedRound {
            plan: plan.clone(),
            grows,
            byzantine_weight: 0,
            updates,
            exempts_private: false,
        };
        self.history.add_round(&closed, |_| Some(file.clone())).unwrap();
        _ = fs::remove_file(&file);
    }

    fn program(&self) -> TraceProgram {
        TraceProgram::new(&self.genesis, &self.transcript).unwrap()
    }

    /// The move of an honest party.
    fn play(&self, transcript: &Transcript, ranks: Ranks) -> MoveOutcome {
        self.play_as(transcript, Party { ranks, ..HONEST })
    }

    /// The answer of an author that defends a false receipt.
    fn bluff(&self, transcript: &Transcript) -> Vec<Hash> {
        let attack = Some("false_step".parse().unwrap());
        answered(self.play_as(transcript, Party { attack, ..HONEST }))
    }

    fn play_as(&self, transcript: &Transcript, party: Party) -> MoveOutcome {
        let last = &transcript.rounds.last().unwrap().receipt;
        let span = transcript.id.span;
        let end = last.round + 1;
        let order = AuditOrder { span, end, snapshot: 0, dispute: None };
        let shards = self.genesis.member_plan(0).unwrap().parallel.shards;
        let rank = |world: Arc<dyn collective::Communicator>| {
            let mesh = Mesh::new(world.clone(), party.ranks.stages, shards).unwrap();
            let jobs = &Jobs { span: self, mesh, party, opened: Cell::new(0) };
            let outer = self.setup.clone();
            let history = self.history.clone();
            let genesis = &self.genesis;
            let stop = &StopSignal::new();
            let timeouts = Timeouts::new(None);
            let setup = EngineSetup { genesis, outer, history, jobs, world, stop, timeouts };
            let cheater =
                party.attack.map(|it| Byzantine::new(it, genesis, span.author, "".into()));
            let behavior = cheater.as_ref().map_or::<&dyn Behavior, _>(&Honest, |it| it);
            SpanEngine::new(setup)
                .unwrap()
                .play(&order, transcript, behavior, &mut || true)
                .unwrap()
        };
        thread::scope(|scope| {
            let spawn = |world| scope.spawn(|| rank(world));
            let all: Vec<_> =
                collective::thread_ranks(party.ranks.count).into_iter().map(spawn).collect();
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
        let loader = &self.loader;
        let history = &self.history;
        let setup =
            InterpreterSetup { program, kernels: cpu(), loader, history, snapshot: 0, inspect };
        let state = TraceState::new(program, Some(self._temp.path().to_owned()))?;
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

fn plan_of(settings: &outer::Settings, round: u64) -> RoundPlan {
    let first_step = round * settings.inner_steps;
    let batches_before = 3 * first_step;
    let total_batches = 1800;
    RoundPlan {
        round,
        first_step,
        steps: settings.inner_steps,
        size: 0,
        schedule: SchedulePosition { batches_before, batches_per_step: 3, total_batches, lr: None },
        sources: Vec::new(),
        is_step_coded: false,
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
