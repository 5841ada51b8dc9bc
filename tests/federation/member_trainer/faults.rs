//! Bit flips and preemptions, injected into a trainer that runs in this process.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_collective::{Communicator, thread_ranks};
use neuroshard_data::{Dataset, Loader};
use neuroshard_diloco::member::{
    Behavior, EngineSetup, Error, JobFailure, JobSource, JobSpec, MemberEnding, MemberJob,
    MemberSetup, MemberTrainer, SpanEngine, TrainerRole, TrainingEvent,
};
use neuroshard_diloco::outer::Cluster;
use neuroshard_diloco::spool::IncidentKind;
use neuroshard_formats::checkpoint;
use neuroshard_kernels::backend;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{
    Action, AuditFinding, ClaimedRound, DataSource, DisputeId, RoundPlan, Transcript,
};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, StopSignal, Timeouts, Trainer};

use super::{ADAMW, MUON, Member, OVERLAP};

/// One job of a member, and its faults.
#[derive(Clone, Copy)]
struct FaultyJob {
    role: TrainerRole,
    ranks: usize,
    can_replace_machines: bool,
    /// How often a bit of `target` flips on the last rank, before the second step of round 1.
    flips: u32,
    target: fn(&mut Cluster) -> &mut Tensor,
    /// When a signal ends it. With `None` it saves after every step.
    signal_after: Option<Duration>,
    /// Whether the first trainer that it builds computes other bits.
    miscomputes: bool,
}

const TRAINER: FaultyJob = FaultyJob {
    role: TrainerRole::Trainer,
    ranks: 2,
    can_replace_machines: false,
    flips: 1,
    target: |cluster| cluster.inner_mut().resident_tensors().swap_remove(0).1,
    signal_after: None,
    miscomputes: false,
};
const AUDITOR: FaultyJob = FaultyJob { role: TrainerRole::Auditor, ranks: 1, ..TRAINER };

struct FaultyRank {
    job: Cell<FaultyJob>,
    plan: Plan,
    mesh: Mesh,
    loader: Loader,
}

impl JobSource for FaultyRank {
    fn open(&self, _: JobSpec, _: &[DataSource]) -> Result<MemberJob<'_>, JobFailure> {
        let mut plan = self.plan.clone();
        if self.job.replace(FaultyJob { miscomputes: false, ..self.job.get() }).miscomputes {
            plan.optim.lr *= 2.0;
        }
        let kernels = backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
        let trainer = Trainer::with_zero_weights(kernels, &plan, &self.mesh, 0..plan.dims.layers)?;
        Ok(MemberJob { trainer, loader: self.loader.clone(), private: None })
    }

    fn check_memory(&self, _: JobSpec, _: u16) -> Result<(), JobFailure> {
        Ok(())
    }

    fn public_data(&self, _: &[DataSource]) -> Result<Loader, JobFailure> {
        Ok(self.loader.clone())
    }
}

impl Behavior for FaultyRank {
    fn before_step(&self, cluster: &mut Cluster, _: &RoundPlan) -> Result<(), Error> {
        let job = self.job.get();
        if job.flips > 0 && cluster.steps_done() == 4 && self.mesh.world().rank() + 1 == job.ranks {
            self.job.set(FaultyJob { flips: job.flips - 1, ..job });
            let value = (job.target)(cluster).host_mut::<f32>().last_mut().unwrap();
            *value = f32::from_bits(value.to_bits() ^ 1);
        }
        Ok(())
    }
}

/// How rank 0 has ended, and its events.
type JobOutcome = (Result<MemberEnding, Error>, Vec<TrainingEvent>);

impl FaultyJob {
    /// Runs until it ends, or until `should_stop`, which plays the node, says so.
    fn run(
        self,
        member: &mut Member,
        mut should_stop: impl FnMut(&mut Member) -> bool,
    ) -> JobOutcome {
        let view = Member { spool: member.spool.clone(), ..member.twin() };
        let stop = StopSignal::new();
        member.order(|_| ());
        thread::scope(|scope| {
            let spawn = |world| scope.spawn(|| self.run_rank(&view, world, &stop));
            let mut ranks = Vec::from_iter(thread_ranks(self.ranks).into_iter().map(spawn));
            if let Some(time) = self.signal_after {
                thread::sleep(time);
                stop.interrupt();
            }
            while !ranks[0].is_finished() && !should_stop(member) {
                thread::sleep(Duration::from_micros(200));
            }
            stop.request();
            ranks.swap_remove(0).join().unwrap()
        })
    }

    fn run_rank(
        self,
        member: &Member,
        world: Arc<dyn Communicator>,
        stop: &StopSignal,
    ) -> JobOutcome {
        let Member { genesis, spool, .. } = member;
        let plan = genesis.member_plan(0).unwrap();
        let dataset = Dataset::open(&genesis.data).unwrap();
        let loader = plan.loader(Arc::new(dataset)).unwrap();
        let mesh = Mesh::new(world.clone(), 1, plan.parallel.shards).unwrap();
        let rank = FaultyRank { job: Cell::new(self), plan, mesh, loader };
        let engine = SpanEngine::new(EngineSetup {
            genesis,
            outer: member.setup.clone(),
            history: spool.history().clone(),
            jobs: &rank,
            world,
            stop,
            timeouts: Timeouts::new(None),
        });
        let setup = MemberSetup {
            spool,
            peer: member.key,
            is_private: false,
            role: self.role,
            max_batches: &[1],
            idle: Some(crate::program::TIMEOUT),
            checkpoint_period: self.signal_after.is_none().then_some(Duration::ZERO),
            can_replace_machines: self.can_replace_machines,
            begun_rounds: None,
            behavior: &rank,
        };
        let mut events = Vec::new();
        let ending =
            MemberTrainer::new(engine.unwrap(), setup).run(&mut |it| events.push(it.clone()));
        (ending, events)
    }
}

fn accept_two_rounds(member: &mut Member) -> bool {
    if let Some(update) = member.spooled() {
        member.close(Some(update));
    }
    member.receipts.len() == 2
}

fn count_faults(events: &[TrainingEvent]) -> usize {
    events.iter().filter(|event| matches!(event, TrainingEvent::HardwareFault(_))).count()
}

/// A member with a span of two rounds.
fn trained(optimizer: &str) -> Member {
    let mut member = Member::new(&[optimizer, OVERLAP[0], "codec.kind=int2"]);
    FaultyJob { flips: 0, ranks: 1, ..TRAINER }.run(&mut member, accept_two_rounds).0.unwrap();
    member
}

/// Runs an auditor job until just after its first checkpoint.
fn preempt(member: &mut Member, order: &AuditOrder, ranks: usize) {
    let path = member.spool.order_dir(order).join("replay/progress");
    let before = fs::read(&path).ok();
    let (ending, events) =
        FaultyJob { ranks, ..AUDITOR }.run(member, |_| fs::read(&path).ok() != before);
    assert!(ending.is_ok() && count_faults(&events) == 0, "{ending:?} {events:?}");
}

/// Completes an order in such jobs, on one and two ranks in turn.
fn complete_in_short_jobs(member: &mut Member, order: &AuditOrder) {
    member.spool.write_audit_orders(std::slice::from_ref(order)).unwrap();
    // Two replays of six steps, if no job loses any.
    for job in 0..16 {
        preempt(member, order, 1 + job % 2);
        if member.spool.pending_audits().unwrap().is_empty() {
            return assert!(!member.spool.order_dir(order).join("replay").exists());
        }
    }
    panic!("the jobs make no progress");
}

#[test]
fn an_update_is_withheld_after_a_bit_flip() {
    for target in [TRAINER.target, Cluster::resident_anchor] {
        let mut member = Member::new(OVERLAP);
        let (ending, events) = FaultyJob { target, ..TRAINER }.run(&mut member, accept_two_rounds);
        assert!(ending.is_ok() && count_faults(&events) == 1, "{ending:?} {events:?}");
        assert!(member.spool.incident().unwrap().text.contains("on rank 1 (host"));
        assert_eq!(member.span_starts(), [0, 1]);
        member.assert_correct(&[]);
    }
}

#[test]
fn a_fault_ends_the_trainer_if_it_persists_or_the_machine_can_be_replaced() {
    for (job, retries, kind) in [
        (FaultyJob { flips: 99, ..TRAINER }, 5, IncidentKind::RecurringFault),
        (FaultyJob { can_replace_machines: true, ..TRAINER }, 0, IncidentKind::Fault),
    ] {
        let mut member = Member::new(&[]);
        let (ending, events) = job.run(&mut member, accept_two_rounds);
        assert!(ending.unwrap_err().to_string().starts_with("hardware fault after step"));
        assert_eq!((count_faults(&events), member.receipts.len()), (retries, 1));
        assert_eq!(member.spool.incident().unwrap().kind, kind);
    }
}

#[test]
fn a_flip_in_the_outer_state_is_found_even_after_an_outer_step() {
    let mut member = Member::new(&[]);
    let value = &member.model.slice().momentum[5];
    assert!(member.model.is_intact());
    let memory = File::options().write(true).open("/proc/self/mem").unwrap();
    memory.write_all_at(&[1], std::ptr::from_ref(value) as u64).unwrap();
    let _trainer = member.start_ranks(1, &[]);
    member.round(1);
    assert!(!member.model.is_intact());
}

#[test]
fn a_miscomputed_replay_is_repeated_instead_of_challenging() {
    let mut member = trained(ADAMW);
    let span = member.order_audits()[0].span;
    let (_, events) = FaultyJob { miscomputes: true, ..AUDITOR }.run(&mut member, |_| false);
    assert_eq!(count_faults(&events), 1);
    assert_eq!(member.spool.testimony(&span).unwrap().unwrap().finding, AuditFinding::Correct);
}

#[test]
fn an_audit_resumes_on_other_ranks_and_survives_a_damaged_checkpoint() {
    let mut member = trained(MUON);
    for damaged in ["weights.safetensors", "../progress"] {
        let (order, dir) = loop {
            let order = member.order_audits().remove(0);
            preempt(&mut member, &order, 2);
            let dir = member.spool.order_dir(&order).join("replay");
            // On a busy machine, the job may finish before it is stopped.
            if !member.spool.pending_audits().unwrap().is_empty() {
                break (order, dir);
            }
        };
        let [step] = checkpoint::list_steps(&dir).unwrap()[..] else { panic!("one checkpoint") };
        let path = checkpoint::path_for_step(&dir, step).join(damaged);
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
        complete_in_short_jobs(&mut member, &order);
        let testimony = member.spool.testimony(&order.span).unwrap().unwrap();
        assert_eq!(testimony.finding, AuditFinding::Correct);
        assert_eq!(Some(testimony.proof.signer), member.receipts[1].result.execution_key);
    }
}

#[test]
fn a_resumed_move_equals_an_uninterrupted_one() {
    let mut member = trained(ADAMW);
    let audit = member.order_audits().remove(0);
    let rounds = member.receipts.iter().map(|receipt| {
        let work = member.work(receipt.round);
        ClaimedRound { plan: work.plan, data: work.data, receipt: receipt.clone() }
    });
    let id = DisputeId { span: audit.span, challenger: PeerId::from_index(1) };
    let (answers, selections, signature) = Default::default();
    let mut turn = Transcript { id, rounds: rounds.collect(), answers, selections, signature };
    // All stages; then the first step of the second round, and its update.
    for selections in [vec![], vec![5], vec![8]] {
        turn.selections = selections;
        let order = AuditOrder { dispute: Some(turn.clone()), ..audit.clone() };
        complete_in_short_jobs(&mut member, &order);
        let resumed = member.spool.last_move(&id).unwrap().unwrap();
        member.spool.discard_move(&id);
        AUDITOR.run(&mut member, |_| false).0.unwrap();
        assert_eq!(member.spool.last_move(&id).unwrap().unwrap(), resumed);
        member.spool.discard_move(&id);
        // Signals abandon steps, wherever they happen to arrive.
        let mut time = Duration::from_millis(4);
        while member.spool.last_move(&id).unwrap().is_none() {
            let job = FaultyJob { signal_after: Some(time), ..AUDITOR };
            let (ending, events) = job.run(&mut member, |_| false);
            assert!(ending.is_ok() && count_faults(&events) == 0, "{ending:?} {events:?}");
            time = time.mul_f64(1.25);
            assert!(time < Duration::from_secs(20), "no move: {events:?}");
        }
        assert_eq!(member.spool.last_move(&id).unwrap().unwrap(), resumed);
        let Action::Answer(hashes) = resumed.action else { panic!("{resumed:?}") };
        if turn.answers.is_empty() {
            turn.answers.push(hashes);
        }
    }
}
