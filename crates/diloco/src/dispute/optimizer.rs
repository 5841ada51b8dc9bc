//! The cells that end a step, as in `train/step.rs`: the gradient norm, the decision to apply the
//! update, and AdamW or Muon (docs/internals/arithmetic.md, section 11).

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, ResumableHasher};
use neuroshard_kernels::ops::{blas, norm};
use neuroshard_kernels::tensor::DType;
use neuroshard_model::BlockMatrix;
use neuroshard_model::optim::{GradNorm, MuonStep, NewtonSchulzOp, ScaleAndShift};
use neuroshard_train::parallel::tree_sum;
use neuroshard_train::{LossSpikeDetector, Plan, StepMeans, StepSums, StepUpdate, WeightSteps};

use super::Error;
use super::cell::{Axis, Cell, Operands, Value};
use super::model::{LossSums, canonical_bits};
use super::program::{Slot, StepSpec};
use super::value::{Window, bytes};

/// The scalar state that lasts from step to step.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct SpanProgress {
    /// [`LossSpikeDetector::to_words`].
    pub spike_detector: Vec<u64>,
    /// The state of the hash behind the execution key.
    pub execution: Vec<u8>,
    /// The bits of the losses in the current round.
    pub losses: Vec<u32>,
    /// Whether a step was not finite. No later step changes anything.
    pub has_diverged: bool,
}

/// The squares of a step's gradients so far.
#[derive(BorshSerialize, BorshDeserialize)]
struct GradientSquares {
    /// The bits of their f64 sum.
    sum: u64,
    /// The state of the hash of their block sums.
    digest: Vec<u8>,
}

/// A [`StepUpdate`] as a record.
#[derive(BorshSerialize, BorshDeserialize)]
struct AppliedStep {
    /// Earlier steps that were applied.
    updates: u64,
    /// The bits of the f32 factor of the gradients.
    grad_scale: u32,
}

impl SpanProgress {
    /// Records a step, and returns how to apply it.
    fn decide(
        &mut self,
        plan: &Plan,
        step: &StepSpec,
        losses: &LossSums,
        squares: &GradientSquares,
    ) -> Result<Option<AppliedStep>, Error> {
        self.losses.truncate(step.within_round);
        let shard_losses: Vec<_> = losses.shards.iter().map(|bits| f64::from_bits(*bits)).collect();
        let sums = StepSums {
            loss: tree_sum(&shard_losses),
            grad_norm: GradNorm(f64::from_bits(squares.sum).sqrt()),
            targets: losses.targets,
            tokens_per_gradient: step.batches as u64 * plan.tokens_per_step,
        };
        let Some(means) = StepMeans::new(plan, sums).filter(|_| !self.has_diverged) else {
            self.has_diverged = true;
            return Ok(None);
        };
        self.losses.push((means.loss as f32).to_bits());
        let mut execution = key_hasher(&self.execution);
        execution.update(key_hasher(&squares.digest).finish().as_bytes());
        self.execution = execution.to_bytes();

        let train = &plan.train;
        let mut detector = LossSpikeDetector::new(train.guard_deviations, train.guard_after);
        let counts_fit = self.spike_detector.iter().take(2).all(|count| *count <= step.done);
        if !(counts_fit && detector.restore(&self.spike_detector)) {
            return Err(Error::Invalid("an operand is malformed"));
        }
        let (_, update) = means.decide(plan, step.done, &mut detector);
        self.spike_detector = detector.to_words();
        Ok(update.map(|StepUpdate { updates, grad_scale }| AppliedStep {
            updates,
            grad_scale: grad_scale.to_bits(),
        }))
    }
}

pub(super) fn key_hasher(state: &[u8]) -> ResumableHasher {
    ResumableHasher::from_bytes(Some(Domain::ExecutionKey), state)
}

/// The optimizer's scalars, which depend on the step's decision.
#[derive(Clone, Copy)]
struct StepScalars<'a> {
    plan: &'a Plan,
    step: StepSpec,
    decision: Value,
}

impl StepScalars<'_> {
    /// `None` if the step is not applied.
    fn read(&self, io: &mut dyn Operands) -> Result<Option<WeightSteps>, Error> {
        let applied: Option<AppliedStep> = self.decision.record(io)?;
        Ok(applied.map(|AppliedStep { updates, grad_scale }| {
            let updates = updates.min(self.step.done);
            let update = StepUpdate { updates, grad_scale: f32::from_bits(grad_scale) };
            let tokens = self.step.batches as u64 * self.plan.tokens_per_step;
            WeightSteps::in_span(self.plan, update, self.step.lr, tokens)
        }))
    }

    fn read_muon(&self, io: &mut dyn Operands, layer: usize) -> Result<Option<MuonStep>, Error> {
        Ok(self.read(io)?.and_then(|steps| steps.muon(layer).copied()))
    }
}

impl<'a> Cell<'a> {
    /// Adds a tensor's gradient to the global norm and to the digest for the execution key.
    pub(super) fn gradient_norm(&mut self, tensor: usize) {
        let mut gradient = self.load(Slot::Gradient(tensor));
        if tensor == 0 && self.program.plan.dims.trains_tied_head() {
            let head = self.take(Slot::Gradient(self.program.head_gradient()));
            gradient = self.sum("the sum with the tied head's gradient", gradient, head);
            self.store(Slot::Gradient(0), gradient);
        }
        let sums = self.block_sums(gradient);
        let earlier = (tensor > 0).then(|| self.load(Slot::GradientSquares));
        self.add_record("the gradient norm and its digest", Slot::GradientSquares, move |io| {
            let (sum, mut digest) = match earlier.map(|it| it.record(io)).transpose()? {
                Some(GradientSquares { sum, digest }) => (f64::from_bits(sum), key_hasher(&digest)),
                None => (0.0, ResumableHasher::new(Some(Domain::ExecutionKey))),
            };
            let sums = sums.on_host(io)?;
            digest.update(bytes(&sums));
            let sum = canonical_bits(norm::add_in_order(sum, sums.host()));
            Ok(GradientSquares { sum, digest: digest.to_bytes() })
        });
    }

    /// The loss, the execution key, loss-spike skipping and clipping.
    pub(super) fn decide(&mut self, step: StepSpec) {
        let plan = &self.program.plan;
        let progress = self.load(Slot::Progress);
        let losses = self.take(Slot::LossSums);
        let squares = self.take(Slot::GradientSquares);
        let decide = move |io: &mut dyn Operands| {
            let mut progress: SpanProgress = progress.record(io)?;
            let applied =
                progress.decide(plan, &step, &losses.record(io)?, &squares.record(io)?)?;
            Ok((progress, applied))
        };
        let name = "the loss, the spike statistics or the execution key";
        self.add_record(name, Slot::Progress, move |io| decide(io).map(|(it, _)| it));
        let name = "the clipping factor or the decision to skip";
        self.add_record(name, Slot::Decision, move |io| decide(io).map(|(_, it)| it));
    }

    /// Updates a tensor and its moments.
    pub(super) fn update(&mut self, step: StepSpec, tensor: usize) {
        let plan = &self.program.plan;
        let tensors = &self.program.tensors;
        let is_last = tensor + 1 == tensors.len();
        let decision = if is_last { self.take(Slot::Decision) } else { self.load(Slot::Decision) };
        let scalars = StepScalars { plan, step, decision };
        let grad = self.take(Slot::Gradient(tensor));
        match plan.has_second_moments(&tensors[tensor].0) {
            true => self.adamw(scalars, tensor, grad),
            false => self.muon(scalars, tensor, grad),
        }
    }

    fn adamw(&mut self, scalars: StepScalars<'a>, tensor: usize, grad: Value) {
        let name = &self.program.tensors[tensor].0;
        let slots = [Slot::Weight(tensor), Slot::FirstMoment(tensor), Slot::SecondMoment(tensor)];
        let [param, m, v] = slots.map(|slot| self.load(slot));
        let outputs = ["AdamW's update", "AdamW's first moment", "AdamW's second moment"];
        for (output, (what, slot)) in outputs.into_iter().zip(slots).enumerate() {
            let new = self.add(what, grad.format, move |io, at| {
                let mut state = [param.copy(io, at)?, m.copy(io, at)?, v.copy(io, at)?];
                if let Some(step) = scalars.read(io)?.as_ref().and_then(|steps| steps.adamw(name)) {
                    let grad = io.read(grad, at)?;
                    state = io.run([&grad], state, |k, [grad], [param, m, v]| {
                        step.apply(k, &mut [step.tensors(name, param, m, v, grad, None)], None)
                    })?;
                }
                Ok(Vec::from(state).swap_remove(output))
            });
            self.store(slot, new);
        }
    }

    fn muon(&mut self, scalars: StepScalars<'a>, tensor: usize, grad: Value) {
        let param = self.load(Slot::Weight(tensor));
        let m = self.load(Slot::FirstMoment(tensor));
        // A layer that growth has added has its own learning rate. `qkv` is a block's first matrix.
        let blocks = &self.program.weights.blocks;
        let layer = blocks.partition_point(|block| block.qkv <= tensor).saturating_sub(1);
        let zeros = |io: &dyn Operands, at: &Window| io.zeros(DType::F32, &at.shape());
        let momentum = move |io: &mut dyn Operands, at: &Window| {
            let m = m.copy(io, at)?;
            let Some(step) = scalars.read_muon(io, layer)? else {
                return Ok([zeros(io, at)?, m, zeros(io, at)?]);
            };
            let grad = io.read(grad, at)?;
            io.run(
                [&grad],
                [io.duplicate(&grad)?, m, zeros(io, at)?],
                |k, [grad], [direction, m, v]| {
                    step.update_momentum(
                        k,
                        &mut [step.momentum_tensors(direction, m, v, grad)],
                        None,
                    )
                },
            )
        };
        let m = self
            .add("Muon's momentum", grad.format, move |io, at| momentum(io, at).map(|[_, m, _]| m));
        self.store(Slot::FirstMoment(tensor), m);
        let direction = self.add("Muon's direction", grad.format, move |io, at| {
            momentum(io, at).map(|[direction, ..]| direction)
        });
        let is_here = |matrix: &BlockMatrix| {
            blocks.iter().any(|block| *matrix.weight.select(block.as_ref()) == tensor)
        };
        let matrices = BlockMatrix::all(&scalars.plan.dims).into_iter().filter(is_here);
        let parts = matrices.map(|matrix| self.orthogonalize(direction, &matrix)).collect();
        let direction = self.concatenate(parts, Axis::Rows);
        let param = self.add("Muon's update", grad.format, move |io, at| {
            let param = param.copy(io, at)?;
            let Some(step) = scalars.read_muon(io, layer)? else { return Ok(param) };
            let grad = io.read(grad, at)?;
            let outputs = [param, direction.copy(io, at)?, zeros(io, at)?];
            let [param, ..] = io.run([&grad], outputs, |k, [grad], [param, direction, v]| {
                step.update_weights(
                    k,
                    &mut [step.weight_tensors(param, direction, v, grad, None)],
                    None,
                )
            })?;
            Ok(param)
        });
        self.store(Slot::Weight(tensor), param);
    }

    /// The Newton-Schulz iteration on one of the matrices in `direction`.
    fn orthogonalize(&mut self, direction: Value, matrix: &BlockMatrix) -> Value {
        const NAME: &str = "Newton-Schulz";
        let plan = &self.program.plan;
        let lr_factor = plan.optim.query_key_lr_factor.filter(|_| matrix.is_query_or_key);
        let x = self.slice(direction, Window::new(matrix.rows.clone(), 0..matrix.columns));
        let sums = self.block_sums(x);
        let mut x = self.cast(x, DType::Bf16);
        // A placeholder: the first operation sets it.
        let mut square = x;
        for op in plan.optim.newton_schulz().ops(matrix.shape(), lr_factor.unwrap_or(1.0)) {
            match op {
                NewtonSchulzOp::GramOfRows => square = self.matmul(NAME, x, x),
                NewtonSchulzOp::GramOfColumns => {
                    square = self.matmul_weight_gradient(NAME, x, x, None);
                }
                NewtonSchulzOp::ScaleAndShift(op) => {
                    let shifted = self.scale_and_shift(square, op, sums);
                    square = self.cast(shifted, x.format.dtype);
                }
                NewtonSchulzOp::Square => square = self.matmul(NAME, square, square),
                NewtonSchulzOp::MultiplyLeft => x = self.matmul_input_gradient(NAME, square, x),
                NewtonSchulzOp::MultiplyRight => x = self.matmul(NAME, x, square),
            }
        }
        self.cast(x, DType::F32)
    }

    /// `scale * square + shift * identity`, in f32. `sums` are the block sums of the matrix that is
    /// being orthogonalized.
    fn scale_and_shift(&mut self, square: Value, op: ScaleAndShift, sums: Value) -> Value {
        let square = self.cast(square, DType::F32);
        self.add("a Newton-Schulz polynomial", square.format, move |io, at| {
            let norm = norm::add_in_order(0.0, sums.on_host(io)?.host()).sqrt();
            let [scale, shift] = op.scalars(norm);
            let out = square.copy(io, at)?;
            // The product with 0 or 1 is exact, so this has the bits of the trainer's FMA.
            let [out] = io.run([&io.identity(at)?], [out], |k, [identity], [mut out]| {
                blas::scale(k, out.reborrow(), scale)?;
                blas::add_scaled(k, out, identity, shift)
            })?;
            Ok(out)
        })
    }
}
