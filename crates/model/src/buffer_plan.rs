//! Assigns a buffer to each value of a [`ModelProgram`], once, from the lifetimes of the values.
//!
//! A value that the backward pass reads is saved in a buffer of its own. The others share buffers
//! of the same [`ValueShape`], and an in-place operation overwrites an input that nothing else
//! needs.

use super::program::{BackwardOp, ModelProgram, Op, OpList, ValueId, ValueShape};

/// Where a value is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BufferId {
    /// The residual stream before the list. Never overwritten, because recomputation reads it.
    Input,
    /// The residual stream after the list.
    Output,
    /// The gradient of the residual stream.
    StreamGradient,
    /// An entry of [`BufferPlan::saved`].
    Saved(usize),
    /// An entry of [`SharedBuffers::temporaries`].
    Temporary(usize),
    /// An entry of [`SharedBuffers::gradients`].
    Gradient(usize),
}

/// The buffers of one [`OpList`].
#[derive(Debug)]
pub(super) struct BufferPlan {
    /// By value. `None` for gradients, if only the forward pass is planned.
    buffers: Vec<Option<BufferId>>,
    /// By value: how many operations read it.
    readers: Vec<usize>,
    /// The buffers that last from the forward pass until the backward pass.
    pub saved: Vec<ValueShape>,
}

/// Buffers whose content does not outlast a list, so that all lists and micro-batches share them.
#[derive(Debug, Default)]
pub(super) struct SharedBuffers {
    /// For values of the forward pass.
    pub temporaries: Vec<ValueShape>,
    /// For values of the backward pass.
    pub gradients: Vec<ValueShape>,
}

/// The buffers for training a model.
#[derive(Debug)]
pub(super) struct TrainingBuffers {
    pub block: BufferPlan,
    pub head: BufferPlan,
    pub shared: SharedBuffers,
}

impl TrainingBuffers {
    pub fn new(program: &ModelProgram) -> Self {
        let mut shared = SharedBuffers::default();
        let block = BufferPlan::for_training(&program.block, &mut shared);
        let head = BufferPlan::for_training(&program.head, &mut shared);
        Self { block, head, shared }
    }
}

impl BufferPlan {
    /// Plans the forward pass alone, in which all values are temporaries. Extends `shared`.
    pub fn for_inference(list: &OpList, shared: &mut SharedBuffers) -> Self {
        let accesses: Vec<_> = list.forward.iter().map(Access::forward).collect();
        Self::new(list, &accesses, &[(OpList::INPUT, BufferId::Input)], shared)
    }

    /// Plans the forward and the backward pass. Extends `shared`.
    fn for_training(list: &OpList, shared: &mut SharedBuffers) -> Self {
        let forward = list.forward.iter().map(Access::forward);
        let accesses: Vec<_> = forward.chain(list.backward.iter().map(Access::backward)).collect();
        let mut fixed =
            vec![(OpList::INPUT, BufferId::Input), (list.doutput, BufferId::StreamGradient)];
        // The last stream becomes the gradient, so the backward pass must not depend on it.
        if list.recomputation().len() < list.forward.len() {
            fixed.push((list.output, BufferId::Output));
        }
        Self::new(list, &accesses, &fixed, shared)
    }

    /// Time is the index in `accesses`. The values in `fixed` already have their buffers.
    fn new(
        list: &OpList,
        accesses: &[Access],
        fixed: &[(ValueId, BufferId)],
        shared: &mut SharedBuffers,
    ) -> Self {
        let mut buffers = vec![None; list.shapes.len()];
        for (value, buffer) in fixed {
            buffers[value.0] = Some(*buffer);
        }
        let lifetimes = Lifetimes::new(list, accesses, &buffers);
        let mut saved = Vec::new();
        let mut temporaries = Pool::new(&mut shared.temporaries);
        let mut gradients = Pool::new(&mut shared.gradients);
        let backward_start = list.forward.len();
        for (now, access) in accesses.iter().enumerate() {
            for value in &access.writes {
                if let Some(overwritten) = lifetimes.overwrites[value.0] {
                    buffers[value.0] = buffers[overwritten.0];
                }
                let shape = list.shapes[value.0];
                let end = lifetimes.end[value.0];
                buffers[value.0].get_or_insert_with(|| {
                    if now < backward_start && end >= backward_start {
                        saved.push(shape);
                        BufferId::Saved(saved.len() - 1)
                    } else if now < backward_start || end == AFTER_THE_LIST {
                        // Temporaries are idle during the backward pass. One can hold its result.
                        BufferId::Temporary(temporaries.acquire(shape, now, end))
                    } else {
                        BufferId::Gradient(gradients.acquire(shape, now, end))
                    }
                });
            }
        }
        Self { buffers, readers: lifetimes.readers, saved }
    }

    pub fn buffer(&self, value: ValueId) -> BufferId {
        let Some(buffer) = self.buffers[value.0] else { unreachable!("{value:?} is not planned") };
        buffer
    }

    /// Whether `value` is saved, and read only by one operation and by its backward pass.
    pub fn is_saved_for_one_op(&self, value: ValueId) -> bool {
        self.readers[value.0] == 2 && matches!(self.buffer(value), BufferId::Saved(_))
    }

    /// Whether the only reader of `value` may take its memory.
    pub fn is_disposable(&self, value: ValueId) -> bool {
        self.readers[value.0] == 1 && matches!(self.buffer(value), BufferId::Temporary(_))
    }
}

/// The values that one operation touches.
struct Access {
    reads: Vec<ValueId>,
    /// The output comes first.
    writes: Vec<ValueId>,
    /// The operand that its kernel turns into the output.
    in_place: Option<ValueId>,
}

impl Access {
    fn forward(op: &Op) -> Self {
        let signature = op.kind.signature();
        Self {
            reads: [op.inp].into_iter().chain(signature.operand).collect(),
            writes: [op.out].into_iter().chain(op.extras()).collect(),
            in_place: if signature.accumulates {
                signature.operand
            } else {
                signature.is_in_place.then_some(op.inp)
            },
        }
    }

    fn backward(op: &BackwardOp) -> Self {
        match *op {
            BackwardOp::Gradient(gradient) => {
                let incoming = [gradient.dout].into_iter().chain(gradient.existing);
                let is_in_place = gradient.op.kind.signature().is_in_place;
                Self {
                    reads: incoming.chain(gradient.op.saved()).collect(),
                    writes: vec![gradient.dinp],
                    in_place: if is_in_place { Some(gradient.dout) } else { gradient.existing },
                }
            }
            BackwardOp::Sum { a, b, sum } => {
                Self { reads: vec![a, b], writes: vec![sum], in_place: Some(a) }
            }
            BackwardOp::Round { inp, out } => {
                Self { reads: vec![inp], writes: vec![out], in_place: None }
            }
        }
    }
}

/// All fields are indexed by value.
struct Lifetimes {
    /// How many operations read it.
    readers: Vec<usize>,
    /// The value whose buffer it takes over.
    overwrites: Vec<Option<ValueId>>,
    /// The last use of its buffer, by itself or by the values that take it over.
    end: Vec<usize>,
}

impl Lifetimes {
    fn new(list: &OpList, accesses: &[Access], fixed: &[Option<BufferId>]) -> Self {
        let mut readers = vec![0; fixed.len()];
        let mut last_use = vec![0; fixed.len()];
        for (now, access) in accesses.iter().enumerate() {
            for value in &access.reads {
                readers[value.0] += 1;
            }
            for value in access.reads.iter().chain(&access.writes) {
                last_use[value.0] = now;
            }
        }
        last_use[OpList::INPUT.0] = AFTER_THE_LIST;
        last_use[list.dinput.0] = AFTER_THE_LIST;

        let mut overwrites = vec![None; fixed.len()];
        let mut end = last_use.clone();
        for (now, access) in accesses.iter().enumerate().rev() {
            let Some(operand) = access.in_place else { continue };
            let out = access.writes[0];
            let is_read_once = access.reads.iter().filter(|value| **value == operand).count() == 1;
            if last_use[operand.0] == now && is_read_once && fixed[out.0].is_none() {
                overwrites[out.0] = Some(operand);
                end[operand.0] = end[out.0];
            }
        }
        Self { readers, overwrites, end }
    }
}

/// Buffers that values with disjoint lifetimes share.
struct Pool<'a> {
    shapes: &'a mut Vec<ValueShape>,
    /// For each buffer, the time from which it can be written again.
    free_from: Vec<usize>,
}

impl<'a> Pool<'a> {
    fn new(shapes: &'a mut Vec<ValueShape>) -> Self {
        Self { free_from: vec![0; shapes.len()], shapes }
    }

    /// The index of a buffer for a value that lives from `now` until `end`. Adds one if necessary.
    fn acquire(&mut self, shape: ValueShape, now: usize, end: usize) -> usize {
        let is_free = |index: &usize| self.shapes[*index] == shape && self.free_from[*index] <= now;
        let index = (0..self.shapes.len()).find(is_free).unwrap_or(self.shapes.len());
        if index == self.shapes.len() {
            self.shapes.push(shape);
            self.free_from.push(0);
        }
        // One operation later than necessary: an addition may be fused into the next operation,
        // which then still reads the addition's operands.
        self.free_from[index] = end.saturating_add(2);
        index
    }
}

/// The end of the lifetime of a value that the caller keeps.
const AFTER_THE_LIST: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use neuroshard_kernels::ops::Profile;
    use proptest::prelude::*;

    use super::*;
    use crate::program::{OpKind, WeightId};

    /// A chain of operations with skip connections. Each choice is a kind and an earlier value.
    fn random_list(precision: Profile, choices: &[(usize, usize)]) -> OpList {
        let weight = WeightId { index: 0, name: "weight" };
        OpList::build(precision, |p, input| {
            let mut earlier = vec![input];
            let mut x = p.apply(OpKind::RmsNorm(weight), input);
            for &(kind, skip) in choices {
                let kinds = [
                    OpKind::RmsNorm(weight),
                    OpKind::Linear(weight, ValueShape::Branch),
                    OpKind::Rope,
                    OpKind::QkNorm([weight; 2]),
                    OpKind::Attention,
                    OpKind::Add(earlier[skip % earlier.len()]),
                    OpKind::FrozenLinear(weight, earlier[skip % earlier.len()]),
                ];
                earlier.push(x);
                x = p.apply(kinds[kind], x);
            }
            x
        })
    }

    /// Runs `accesses` on buffers that hold the ids of values, and checks every read.
    fn simulate(plan: &BufferPlan, memory: &mut Vec<(BufferId, ValueId)>, accesses: &[Access]) {
        for access in accesses {
            for value in &access.reads {
                assert!(memory.contains(&(plan.buffer(*value), *value)), "{value:?} is lost");
            }
            for value in &access.writes {
                let buffer = plan.buffer(*value);
                let aliases: Vec<_> =
                    access.reads.iter().filter(|read| plan.buffer(**read) == buffer).collect();
                assert!(aliases.is_empty() || aliases == Vec::from_iter(&access.in_place));
                memory.retain(|(other, _)| *other != buffer);
                memory.push((buffer, *value));
            }
        }
    }

    proptest! {
        #[test]
        fn no_value_is_overwritten_before_its_last_read(
            choices in prop::collection::vec((0..7usize, 0..16usize), 0..12),
            precision in prop::sample::select(&[Profile::F32, Profile::Grid]),
        ) {
            let list = random_list(precision, &choices);
            let forward: Vec<_> = list.forward.iter().map(Access::forward).collect();
            let backward: Vec<_> = list.backward.iter().map(Access::backward).collect();
            let input = (BufferId::Input, OpList::INPUT);

            let plan = BufferPlan::for_inference(&list, &mut SharedBuffers::default());
            simulate(&plan, &mut vec![input], &forward);

            let plan = BufferPlan::for_training(&list, &mut SharedBuffers::default());
            for ops in [list.forward.len(), list.recomputation().len()] {
                let mut memory = vec![input];
                simulate(&plan, &mut memory, &forward[..ops]);
                // Other lists and micro-batches run between the two passes.
                memory.retain(|(it, _)| matches!(it, BufferId::Input | BufferId::Saved(_)));
                memory.push((BufferId::StreamGradient, list.doutput));
                simulate(&plan, &mut memory, &backward);
                prop_assert!(memory.contains(&(plan.buffer(list.dinput), list.dinput)));
            }
        }
    }
}
