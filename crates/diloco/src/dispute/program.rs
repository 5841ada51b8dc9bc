//! A span as a program: stages, their cells, and the slots of the state between cells.
//!
//! It follows from the settings and the ledger's assignments alone, so a trace is the same on
//! any ranks and devices. Cells are built on demand: a step can have billions.

use neuroshard_base::crypto::{Hash, ResumableHasher};
use neuroshard_kernels::tensor::DType;
use neuroshard_model::{ModelProgram, Params};
use neuroshard_protocol::{ClaimedRound, MAX_BATCHES, MAX_SPAN_ROUNDS, SpanId, Transcript};
use neuroshard_train::Plan;

use super::Error;
use super::cell::Cell;
use super::model::{MicroBatchCell, MicroBatchIndex};
use super::value::Format;
use crate::genesis::Genesis;
use crate::history::OuterSetup;
use crate::outer::{Settings, StepAssignment, scheduled_lr};

/// The computation that a dispute is about: a span up to the challenged receipt.
///
/// A span's *stages* are the start, then for each round its inner steps and its encoding. A
/// trainer can stop between any two of them.
#[derive(Debug)]
pub struct TraceProgram {
    pub(super) plan: Plan,
    pub(super) model: ModelProgram,
    pub(super) span: Span,
    /// The names and formats of the trainable weights, in canonical order.
    pub(super) tensors: Vec<(String, Format)>,
    /// The same for the weights of the model, without an adapter.
    pub(super) model_tensors: Vec<(String, Format)>,
    /// The index of each weight in `model_tensors` and, without LoRA, in `tensors`.
    pub(super) weights: Params<usize>,
    /// The most losses in a [`SpanProgress`](super::SpanProgress).
    max_losses: usize,
}

/// A member's span in a federation.
#[derive(Debug)]
pub(super) struct Span {
    pub setup: OuterSetup,
    pub settings: Settings,
    pub federation: Hash,
    pub id: SpanId,
    pub rounds: Vec<ClaimedRound>,
    /// Whether it has trained on the synthetic language of an older release.
    pub is_synthetic: bool,
    /// The first stage of each round, and then the number of stages.
    first_stages: Vec<usize>,
}

/// A place in the state. A number is the index of a tensor, unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    Weight(usize),
    /// Its first moment.
    FirstMoment(usize),
    /// Its second moment.
    SecondMoment(usize),
    /// The local weights that its last update stands for.
    Anchor(usize),
    /// Its gradient over the step's batches so far.
    Gradient(usize),
    /// Its gradient over the current shard's micro-batches so far.
    ShardGradient(usize),
    /// Its gradient over 2ᵏ earlier shards, where k is the second number.
    PartialGradient(usize, usize),
    /// The residual stream before this layer.
    Stream(usize),
    /// The gradient of the residual stream.
    StreamGradient,
    /// The [`SpanProgress`](super::SpanProgress).
    Progress,
    /// The sums of the step's losses.
    LossSums,
    /// The sum of the squares of the step's gradients.
    GradientSquares,
    /// Whether and how the step is applied.
    Decision,
    /// The hash of the update so far.
    Update,
    /// What the receipt must say.
    Result,
}

/// An inner step.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepSpec {
    /// The inner steps of the run before it.
    pub done: u64,
    /// The inner steps of its round before it.
    pub within_round: usize,
    pub batches: usize,
    /// The loader step of its first batch.
    pub loader_step: u64,
    pub lr: f64,
}

/// Rounds are counted from the span's first.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Start,
    Step { round: usize, step: usize },
    Encode { round: usize },
}

impl TraceProgram {
    /// The program of a dispute in a federation.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the ledger could not have accepted these rounds as a public span.
    pub fn new(genesis: &Genesis, transcript: &Transcript) -> Result<Self, Error> {
        let span = transcript.id.span;
        let rounds = transcript.rounds.clone();
        let first = rounds.first().filter(|_| is_span(span, &rounds));
        let first = first.ok_or(Error::Invalid("its rounds are not a span"))?;
        let mut plan = genesis.member_plan(first.plan.size)?;
        // Weight gradients add one sequence at a time, whatever the trainer's micro-batch.
        plan.train.micro_batch_sequences = 1;
        plan.grad_accum_steps = plan.train.batch_sequences;
        let steps = || rounds.iter().map(|round| round.plan.steps as usize);
        let mut first_stages = vec![1];
        steps()
            .for_each(|steps| first_stages.push(first_stages[first_stages.len() - 1] + steps + 1));
        let max_losses = steps().max().unwrap_or(0);
        let span = Span {
            setup: OuterSetup::new(genesis, &genesis.member_plan(0)?)?,
            settings: genesis.outer_settings()?,
            federation: genesis.hash(),
            id: span,
            is_synthetic: first.plan.sources.is_empty() && genesis.has_synthetic_data(),
            rounds,
            first_stages,
        };
        let mut model_tensors = Vec::new();
        let weights = Params::shapes(&plan.dims.without_lora()).map(|name, shape| {
            model_tensors.push((name.to_owned(), weight_format(&shape)));
            model_tensors.len() - 1
        });
        let trainable = plan.dims.trainable_shapes().into_iter();
        let tensors = trainable.map(|(name, shape)| (name, weight_format(&shape))).collect();
        let model = ModelProgram::new(&plan.dims, plan.precision);
        Ok(Self { model, plan, span, tensors, model_tensors, weights, max_losses })
    }

    pub fn stages(&self) -> usize {
        self.span.first_stages[self.span.rounds.len()]
    }

    /// The number of cells in a stage.
    pub fn cells(&self, stage: usize) -> usize {
        match self.stage(stage) {
            Stage::Start => self.tensors.len(),
            Stage::Step { round, step } => {
                self.follow_cells(round, step)
                    + self.pass_cells(&self.step_spec(round, step))
                    + 2 * self.tensors.len()
                    + 1
            }
            Stage::Encode { .. } => self.tensors.len() + 1,
        }
    }

    pub(super) fn is_last_cell(&self, stage: usize, cell: usize) -> bool {
        (stage + 1, cell + 1) == (self.stages(), self.cells(stage))
    }

    /// What each operation of a cell computes.
    pub fn operations(&self, stage: usize, cell: usize) -> Vec<String> {
        self.cell(stage, cell).operations.into_iter().map(|operation| operation.name).collect()
    }

    /// The slots with a tensor that are filled between stages. So is `Slot::Progress`.
    pub fn lasting_tensors(&self) -> impl Iterator<Item = Slot> {
        (0..self.tensors.len()).flat_map(|tensor| self.lasting_slots(tensor))
    }

    pub(super) fn lasting_slots(&self, tensor: usize) -> impl Iterator<Item = Slot> + use<> {
        let has_second = self.plan.has_second_moments(&self.tensors[tensor].0);
        [Slot::Weight(tensor), Slot::FirstMoment(tensor)]
            .into_iter()
            .chain(has_second.then_some(Slot::SecondMoment(tensor)))
            .chain([Slot::Anchor(tensor)])
    }

    /// Such as `step 12 (round 1)`.
    pub(super) fn stage_name(&self, stage: usize) -> String {
        let number = |round: usize| self.span.rounds[round].plan.round;
        match self.stage(stage) {
            Stage::Start => format!("the start of round {}", number(0)),
            Stage::Step { round, step } => {
                format!("step {} of round {}", step + 1, number(round))
            }
            Stage::Encode { round } => format!("the end of round {}", number(round)),
        }
    }

    /// What the only cell of a stage that belongs to no tensor and no micro-batch computes.
    pub(super) fn unnamed_cell(&self, stage: usize) -> &'static str {
        match self.stage(stage) {
            Stage::Step { .. } => "the step's loss and gradient clipping",
            Stage::Start | Stage::Encode { .. } => "the round's result",
        }
    }

    pub(super) fn cell(&self, stage: usize, index: usize) -> Cell<'_> {
        let for_tensor = |tensor: usize| Cell::new(self, self.tensors[tensor].0.clone());
        let mut cell;
        match self.stage(stage) {
            Stage::Start => {
                cell = for_tensor(index);
                cell.start(index);
            }
            Stage::Step { round, step } => return self.step_cell(round, step, index),
            Stage::Encode { round } if index < self.tensors.len() => {
                cell = for_tensor(index);
                cell.encode(round, index);
            }
            Stage::Encode { round } => {
                cell = Cell::new(self, String::new());
                cell.finish_round(round);
            }
        }
        cell
    }

    /// A step follows the outer step if that is due, runs its micro-batches, measures each
    /// gradient, decides, and updates each weight.
    fn step_cell(&self, round: usize, step: usize, index: usize) -> Cell<'_> {
        let count = self.tensors.len();
        let for_tensor = |tensor: usize| Cell::new(self, self.tensors[tensor].0.clone());
        let mut cell;
        let Some(index) = index.checked_sub(self.follow_cells(round, step)) else {
            cell = for_tensor(index);
            cell.follow(round, index);
            return cell;
        };
        let spec = self.step_spec(round, step);
        let Some(index) = index.checked_sub(self.pass_cells(&spec)) else {
            return self.pass_cell(&spec, index);
        };
        if index < count {
            cell = for_tensor(index);
            cell.gradient_norm(index);
        } else if index == count {
            cell = Cell::new(self, String::new());
            cell.decide(spec);
        } else {
            cell = for_tensor(index - count - 1);
            cell.update(spec, index - count - 1);
        }
        cell
    }

    fn pass_cell(&self, step: &StepSpec, index: usize) -> Cell<'_> {
        let layers = self.plan.dims.layers;
        let number = index / (2 * layers + 3);
        let part = index % (2 * layers + 3);
        let batch = number / self.plan.grad_accum_steps;
        let within = number % self.plan.grad_accum_steps;
        let index = MicroBatchIndex {
            loader_step: step.loader_step.saturating_add(batch as u64),
            batch,
            batches: step.batches,
            shard: within / self.micro_batches_per_shard(),
            micro: within % self.micro_batches_per_shard(),
        };
        let mut builder = MicroBatchCell { cell: Cell::new(self, String::new()), index };
        let name = if part == 0 {
            builder.embed();
            "the embedding".into()
        } else if part <= layers {
            builder.forward(part - 1);
            format!("layer {} forward", part - 1)
        } else if part == layers + 1 {
            builder.head();
            "the head".into()
        } else if let Some(layer) = (2 * layers + 1).checked_sub(part) {
            builder.backward(layer);
            format!("layer {layer} backward")
        } else {
            builder.embed_backward();
            "the embedding backward".into()
        };
        Cell { name: format!("{name} of micro-batch {number}"), ..builder.cell }
    }

    fn step_spec(&self, round: usize, step: usize) -> StepSpec {
        let span = &self.span;
        let ClaimedRound { plan, data, receipt } = &span.rounds[round];
        let done = plan.first_step + step as u64;
        let lr = scheduled_lr(&self.plan, &plan.schedule, step as u64);
        let loader_step = StepAssignment::new(plan, data, receipt.batches).loader_step(done);
        let loader_step = loader_step.unwrap_or(u64::MAX);
        let batches = receipt.batches.into();
        StepSpec { done, within_round: step, batches, loader_step, lr }
    }

    fn stage(&self, stage: usize) -> Stage {
        let span = &self.span;
        let Some(round) = span.first_stages.partition_point(|it| *it <= stage).checked_sub(1)
        else {
            return Stage::Start;
        };
        match stage + 1 == span.first_stages[round + 1] {
            true => Stage::Encode { round },
            false => Stage::Step { round, step: stage - span.first_stages[round] },
        }
    }

    /// The cells that follow the previous round's outer step before this inner step: one for
    /// each tensor, or none.
    fn follow_cells(&self, round: usize, step: usize) -> usize {
        let due = self.span.settings.follow_step(self.span.rounds[round].plan.steps);
        if round > 0 && step as u64 == due { self.tensors.len() } else { 0 }
    }

    /// The cells of all micro-batches of a step.
    fn pass_cells(&self, step: &StepSpec) -> usize {
        step.batches * self.plan.grad_accum_steps * (2 * self.plan.dims.layers + 3)
    }

    pub(super) fn micro_batches_per_shard(&self) -> usize {
        self.plan.grad_accum_steps / self.plan.parallel.shards
    }

    /// The tensor index of the LM head's gradient. A tied head has one after all weights.
    pub(super) fn head_gradient(&self) -> usize {
        self.tensors.len() - usize::from(!self.plan.dims.tied)
    }

    /// The index of the trainable tensor `name`, if there is one.
    pub(super) fn find_tensor(&self, name: &str) -> Option<usize> {
        self.tensors.iter().position(|(known, _)| known == name)
    }

    pub(super) fn slots(&self) -> usize {
        self.index(Slot::Stream(self.plan.dims.layers)) + 1
    }

    pub(super) fn index(&self, slot: Slot) -> usize {
        let levels = self.plan.parallel.shards.next_power_of_two().ilog2() as usize;
        let of_tensor = |tensor: usize, kind: usize| 7 + tensor * (6 + levels) + kind;
        match slot {
            Slot::StreamGradient => 0,
            Slot::Progress => 1,
            Slot::LossSums => 2,
            Slot::GradientSquares => 3,
            Slot::Decision => 4,
            Slot::Update => 5,
            Slot::Result => 6,
            Slot::Weight(tensor) => of_tensor(tensor, 0),
            Slot::FirstMoment(tensor) => of_tensor(tensor, 1),
            Slot::SecondMoment(tensor) => of_tensor(tensor, 2),
            Slot::Anchor(tensor) => of_tensor(tensor, 3),
            Slot::Gradient(tensor) => of_tensor(tensor, 4),
            Slot::ShardGradient(tensor) => of_tensor(tensor, 5),
            Slot::PartialGradient(tensor, level) => of_tensor(tensor, 6 + level),
            Slot::Stream(layer) => of_tensor(self.tensors.len() + 1, layer),
        }
    }

    pub(super) fn format(&self, slot: Slot) -> Format {
        let record = |bytes: usize| Format::records(1, RECORD_BYTES + bytes);
        match slot {
            Slot::Weight(tensor)
            | Slot::FirstMoment(tensor)
            | Slot::SecondMoment(tensor)
            | Slot::Anchor(tensor)
            | Slot::Gradient(tensor)
            | Slot::ShardGradient(tensor)
            | Slot::PartialGradient(tensor, _) => {
                self.tensors.get(tensor).unwrap_or(&self.tensors[0]).1
            }
            Slot::Stream(_) | Slot::StreamGradient => {
                Format::matrix(DType::F32, self.plan.train.seq_len, self.plan.dims.width)
            }
            Slot::Progress => record(ResumableHasher::STATE_BYTES + 4 * self.max_losses),
            Slot::LossSums => record(8 * self.plan.parallel.shards),
            Slot::GradientSquares | Slot::Update => record(ResumableHasher::STATE_BYTES),
            Slot::Decision => record(0),
            Slot::Result => record(4 * self.max_losses),
        }
    }
}

fn weight_format(shape: &[usize]) -> Format {
    let columns = shape[shape.len() - 1];
    Format::matrix(DType::F32, shape.iter().product::<usize>() / columns, columns)
}

/// Whether the ledger could have accepted these rounds as a public member's span.
fn is_span(span: SpanId, rounds: &[ClaimedRound]) -> bool {
    let is_valid = |(index, ClaimedRound { plan, receipt, .. }): (usize, &ClaimedRound)| {
        span.first.checked_add(index as u64) == Some(plan.round)
            && plan.is_plausible()
            && (receipt.round, receipt.span_start) == (plan.round, span.first)
            && (1..=MAX_BATCHES).contains(&receipt.batches)
            && receipt.result.losses.len() as u64 == plan.steps
            && receipt.result.execution_key.is_some()
    };
    rounds.len() as u64 <= MAX_SPAN_ROUNDS
        && rounds.iter().enumerate().all(is_valid)
        && rounds.windows(2).all(|pair| pair[1].plan.continues(&pair[0].plan))
}

/// More than the fixed part of any record.
const RECORD_BYTES: usize = 128;
