//! A trainer: a batch job that follows its node's orders, and saves nothing.

use std::collections::BTreeSet;

use neuroshard_protocol::participant::{
    AuditOrder, StoredUpdate, TrainingOrder, UpdateKey, WorkAssignment,
};
use neuroshard_protocol::{Action, BlobRef, Move, SpanId, UpdateReceipt, WorkResult};

use super::adversary::Cheat;
use super::node::{Context, Node};
use super::scenario::{Millis, exponential};
use super::work::{InnerState, digest};
use crate::bisection;

#[derive(Default)]
pub struct Trainer {
    /// When its next job starts. `None` while one runs, and while it waits until it is needed.
    pub starts_at: Option<Millis>,
    job: Option<Job>,
    /// The spans that it has replayed without a testimony.
    given_up: BTreeSet<SpanId>,
    /// The hardware fault that corrupts its next update.
    pub fault: Option<Cheat>,
    pub usage: Usage,
}

/// How a trainer has spent its time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub jobs: u64,
    pub allocated: Millis,
    pub auditing: Millis,
}

struct Job {
    /// Until when [`Usage::allocated`] covers it.
    counted_until: Millis,
    ends_at: Option<Millis>,
    /// The round before which it has the outer state.
    loaded: Option<u64>,
    /// Its newest receipt, and the state in which that left it.
    last: Option<(UpdateReceipt, InnerState)>,
    /// The last round that it has finished late.
    late: Option<u64>,
    task: Task,
    since: Millis,
    /// When the task ends. While it waits: when it next looks for other work.
    until: Option<Millis>,
}

enum Task {
    Wait,
    Load(u64),
    Train(UpdateReceipt, InnerState),
    Audit(AuditOrder),
    /// A host's replay of a volunteer's update.
    Check(AuditOrder),
}

impl Trainer {
    pub fn new(starts_at: Option<Millis>) -> Self {
        Self { starts_at, ..Self::default() }
    }

    /// Whether it has neither a job nor a place in the queue.
    pub fn is_absent(&self) -> bool {
        self.job.is_none() && self.starts_at.is_none()
    }

    pub fn has_job(&self) -> bool {
        self.job.is_some()
    }

    /// Kills the job, if there is one. The next starts after `wait`.
    pub fn requeue(&mut self, now: Millis, wait: Millis) {
        if self.job.take().is_some() {
            self.starts_at = Some(now + wait);
        }
    }

    pub fn next_event(&self) -> Option<Millis> {
        let Some(job) = &self.job else { return self.starts_at };
        job.until.into_iter().chain(job.ends_at).min()
    }

    /// Does what is due, and tells the node what it does.
    pub fn run(node: &mut Node, context: &mut Context) {
        let now = context.now;
        node.trainer.start_job(context);
        let mut is_training = false;
        if let Some(mut job) = node.trainer.job.take() {
            let time = now - std::mem::replace(&mut job.counted_until, now);
            node.trainer.usage.allocated += time;
            if matches!(job.task, Task::Check(_)) {
                node.checking.spent += time;
            }
            job.run(node, context);
            let queue = context.scenario.queue;
            let idle_exit = queue.and_then(|queue| queue.idle_exit);
            let is_idle = matches!(job.task, Task::Wait)
                && idle_exit.is_some_and(|limit| now >= job.since + limit);
            if let Some(queue) =
                queue.filter(|_| is_idle || job.ends_at.is_some_and(|at| at <= now))
            {
                node.trainer.starts_at = Some(now + exponential(context.random, queue.mean_wait));
            } else {
                is_training =
                    job.loaded.is_some() && !matches!(job.task, Task::Audit(_) | Task::Check(_));
                node.trainer.job = Some(job);
            }
        }
        if node.inventory.is_training != is_training {
            node.change_inventory().is_training = is_training;
        }
    }

    fn start_job(&mut self, context: &mut Context) {
        let now = context.now;
        if self.starts_at.take_if(|at| *at <= now).is_some() {
            let queue = context.scenario.queue;
            self.usage.jobs += 1;
            self.job = Some(Job {
                counted_until: now,
                ends_at: queue.map(|it| now + exponential(context.random, it.mean_allocation)),
                loaded: None,
                last: None,
                late: None,
                task: Task::Wait,
                since: now,
                until: None,
            });
        }
    }
}

impl Job {
    fn run(&mut self, node: &mut Node, context: &mut Context) {
        let now = context.now;
        let is_cancelled = match &self.task {
            Task::Train(receipt, _) => !self.is_worth_finishing(receipt, node, context),
            Task::Audit(order) => node
                .orders
                .audits
                .iter()
                .all(|it| (it.span, &it.dispute) != (order.span, &order.dispute)),
            Task::Check(order) => {
                let is_ordered = node.checking.order.as_ref().is_some_and(|it| it.end == order.end);
                !is_ordered || next_audit(node, true, context).is_some()
            }
            Task::Wait | Task::Load(_) => false,
        };
        if !matches!(self.task, Task::Wait) {
            if !is_cancelled && self.until.is_some_and(|until| until > now) {
                return;
            }
            let task = std::mem::replace(&mut self.task, Task::Wait);
            if !is_cancelled {
                self.finish(task, node, context);
            }
            self.since = now;
        }
        match self.next_task(node, context) {
            Some((task, time)) => {
                self.task = task;
                self.since = now;
                self.until = Some(now + time);
            }
            None => {
                let idle_exit = context.scenario.queue.and_then(|queue| queue.idle_exit);
                let audit = (!node.orders.audits.is_empty() || node.checking.order.is_some())
                    .then(|| patience(context));
                let ends = idle_exit.into_iter().chain(audit).map(|limit| self.since + limit);
                self.until = ends.filter(|at| *at > now).min();
            }
        }
    }

    /// The real trainer's rule. The coalition finishes whatever the ledger would accept.
    fn is_worth_finishing(&self, receipt: &UpdateReceipt, node: &Node, context: &Context) -> bool {
        let round = receipt.round;
        let Some(order) = node.orders.training.as_ref().filter(|it| it.open != round) else {
            return true;
        };
        let may_be_late = order.open == round + 1
            && order.accepts_late
            && order.span_refusal.is_none()
            && receipt.span_start == round;
        if !may_be_late || !node.is_honest {
            return may_be_late;
        }
        // A trainer sees the close at the end of its current step.
        let steps = context.truth.closed[round as usize].plan.steps;
        let time = (self.until.unwrap() - self.since).max(1);
        let done = (steps * (context.now - self.since)).div_ceil(time);
        2 * done >= steps && self.late.is_none_or(|late| late + 1 < round)
    }

    fn finish(&mut self, task: Task, node: &mut Node, context: &mut Context) {
        match task {
            Task::Wait => {}
            Task::Load(round) => self.loaded = Some(round),
            Task::Train(receipt, state) => {
                if node.orders.training.as_ref().is_some_and(|order| order.open > receipt.round) {
                    self.late = Some(receipt.round);
                }
                let key = UpdateKey::new(node.id, &receipt);
                let inventory = node.change_inventory();
                if key.blob.hash != Cheat::MISSING_BYTES {
                    inventory.updates.insert(key, StoredUpdate::Valid);
                }
                inventory.receipt = Some(receipt.clone());
                self.last = Some((receipt, state));
            }
            Task::Check(order) => {
                node.checking.finish(&order, context.truth);
                node.change_inventory();
            }
            Task::Audit(AuditOrder { dispute: Some(transcript), .. }) => {
                let is_false = context.truth.is_false(&transcript);
                let mut next = bisection::play(&transcript, is_false);
                if node.is_honest && is_false && transcript.is_authors_turn() {
                    next = Move { action: Action::Concede, ..next };
                }
                if let Action::Prove(proof) = next.action {
                    node.proofs.insert(proof);
                }
                node.change_inventory().moves.insert(transcript.id, next);
                node.moved_at.insert(transcript.id, context.now);
            }
            Task::Audit(AuditOrder { span, .. }) => {
                node.trainer.usage.auditing += context.now - self.since;
                let replay = &context.truth.replays[&span];
                if replay.has_wrong_state {
                    node.trainer.given_up.insert(span);
                    return;
                }
                let finding = replay.finding.clone();
                let testimony = context.truth.testimony(node.id, span, finding, replay.state);
                node.change_inventory().testimonies.insert(span, testimony);
                node.testified_at.insert(span, context.now);
            }
        }
    }

    /// Audits and then checks run between spans, and whenever the trainer has waited for long. A
    /// move in a dispute waits only for the end of a round.
    fn next_task(&mut self, node: &mut Node, context: &mut Context) -> Option<(Task, Millis)> {
        self.drop_wrong_state(node, context);
        let order = node.orders.training.as_ref();
        let work = order.and_then(|order| Some((order, order.assignments.get(&order.open)?)));
        let running = work.and_then(|(order, _)| self.running_span(node, order.open, context));
        let is_in_span =
            running.is_some() || work.is_some_and(|(order, _)| self.has_published(order));
        let is_free = !is_in_span || context.now >= self.since + patience(context);
        if let Some(audit) = next_audit(node, is_free, context) {
            return Some(audit);
        }
        if let Some(order) = node.checking.order.clone().filter(|_| is_free) {
            let size = context.truth.size(order.span.first);
            let time =
                context.scenario.work_time(node.index, context.truth.check_batches(&order), size);
            return Some((Task::Check(order), time + context.scenario.disk_time(node.index, size)));
        }
        let (order, work) = work?;
        if self.has_published(order) || (running.is_none() && order.span_refusal.is_some()) {
            return None;
        }
        let is_here = |first: u64| (first..order.open).all(|n| node.orders.history.contains(&n));
        if self.loaded.is_some_and(is_here) {
            self.loaded = Some(order.open);
            let work = work.clone();
            return Some(self.train(node, &work, context));
        }
        if self.loaded.is_some_and(|loaded| loaded >= order.snapshot) {
            return None;
        }
        self.loaded = None;
        is_here(order.snapshot).then(|| {
            assert!(node.has_history(order.snapshot, order.open, context), "I4: no history");
            (Task::Load(order.open), context.scenario.disk_time(node.index, work.plan.size))
        })
    }

    /// An honest trainer reloads its outer state when it sees that others support another one.
    fn drop_wrong_state(&mut self, node: &Node, context: &Context) {
        let Some((order, (receipt, _))) = node.orders.training.as_ref().zip(self.last.as_ref())
        else {
            return;
        };
        let is_wrong = receipt.outer_state != context.truth.states[receipt.round as usize];
        let is_opposed = order.supported_states.iter().any(|it| *it != receipt.outer_state);
        if node.is_honest && receipt.round == order.open && is_wrong && is_opposed {
            self.loaded = None;
            self.last = None;
        }
    }

    fn has_published(&self, order: &TrainingOrder) -> bool {
        order.published.is_some() || self.last.as_ref().is_some_and(|it| it.0.round == order.open)
    }

    /// The start and the state of the span that continues in the open round.
    fn running_span(&self, node: &Node, open: u64, context: &Context) -> Option<(u64, InnerState)> {
        let (receipt, state) = self.last.as_ref().filter(|it| it.0.round + 1 == open)?;
        let closed = &context.truth.closed[receipt.round as usize];
        let continues = closed.update_from(&node.id).is_some_and(|it| it.receipt == *receipt)
            && node.orders.training.as_ref()?.assignments[&open].plan.continues(&closed.plan)
            && open - receipt.span_start < context.scenario.rules.span_rounds;
        continues.then_some((receipt.span_start, *state))
    }

    fn train(
        &self,
        node: &mut Node,
        work: &WorkAssignment,
        context: &mut Context,
    ) -> (Task, Millis) {
        let scenario = context.scenario;
        let plan = &work.plan;
        let running = self.running_span(node, plan.round, context);
        let running = running.filter(|_| node.is_honest || !scenario.strategy.spans.restarts(node));
        let start = (plan.round, InnerState::start(span_of(node, plan.round)));
        let (span_start, before) = running.unwrap_or(start);
        let claims_all = !node.is_honest && scenario.strategy.claims_batches;
        let wanted = if claims_all { u16::MAX } else { scenario.capacity(node.index, plan.size) };
        let update = BlobRef { hash: digest(&0), size_bytes: 0 };
        let mut receipt = UpdateReceipt {
            round: plan.round,
            span_start,
            outer_state: context.truth.states[plan.round as usize],
            batches: wanted.min(work.data.batches),
            requested_batches: wanted,
            largest_size: 2,
            result: WorkResult {
                update,
                losses: vec![],
                execution_key: None,
                epsilon_millionths: None,
            },
        };
        let may_cheat =
            !node.is_honest && plan.round - span_start >= scenario.strategy.honest_rounds;
        let cheat = scenario.strategy.cheat(context.random).filter(|_| may_cheat);
        let flaw = cheat.or(node.trainer.fault.take());
        let state = Cheat::train(flaw, node, work, &mut receipt, before, context.truth);
        let batches = u64::from(receipt.batches) * plan.steps;
        let time = scenario.work_time(node.index, batches, plan.size);
        let overlapped = running.map_or(0, |_| (time as f64 * scenario.overlap) as Millis);
        let time = match cheat.is_some() || claims_all {
            true => 1,
            false => time - overlapped.min(context.now - self.since),
        };
        (Task::Train(receipt, state), time)
    }
}

fn span_of(node: &Node, first: u64) -> SpanId {
    SpanId { first, author: node.id }
}

/// How long a trainer waits within a span before it turns to its audits.
fn patience(context: &Context) -> Millis {
    4 * context.scenario.compute_time
}

/// The most urgent move, or else a replay if the trainer `is_free`.
fn next_audit(node: &Node, is_free: bool, context: &Context) -> Option<(Task, Millis)> {
    let is_open = |order: &&AuditOrder| match &order.dispute {
        Some(transcript) => {
            let mut tactics = context.scenario.strategy.tactics.iter();
            let last = node.inventory.moves.get(&transcript.id);
            (node.is_honest || !tactics.any(|tactic| tactic.withholds(transcript)))
                && last.is_none_or(|last| last.after != transcript.hash())
        }
        None => {
            is_free
                && !node.trainer.given_up.contains(&order.span)
                && !node.inventory.testimonies.contains_key(&order.span)
        }
    };
    let order = node.orders.audits.iter().find(is_open)?.clone();
    let is_possible =
        order.snapshot <= order.span.first && node.has_history(order.snapshot, order.end, context);
    assert!(is_possible, "I2: node {} lacks the history for {order:?}", node.index);
    let replay = &context.truth.replays[&order.span];
    Some((Task::Audit(order), context.scenario.work_time(node.index, replay.batches, replay.size)))
}
