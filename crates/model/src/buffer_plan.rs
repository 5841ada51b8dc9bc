//! Assigns a buffer to each value of a list of calls, once, from the lifetimes of the values.
//!
//! A value that the backward pass reads is saved in a buffer of its own. The others share buffers
//! of the same [`ValueShape`], and an in-place operation overwrites an input that nothing else
//! needs. Prepared operands of any shapes share their buffers.

use std::ops::RangeInclusive;

use super::program::{Access, Call, CallList, OpList, Value, ValueId, ValueShape};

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

/// What a buffer has room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BufferShape {
    Tensor(ValueShape),
    /// One form of any of these matrices.
    Operand(Vec<ValueShape>),
}

impl BufferShape {
    fn new(value: Value) -> Self {
        match value.form {
            None => Self::Tensor(value.shape),
            Some(_) => Self::Operand(vec![value.shape]),
        }
    }
}

/// The buffers of one [`CallList`].
#[derive(Debug)]
pub(super) struct BufferPlan {
    /// By value. `None` for gradients, if only the forward pass is planned.
    buffers: Vec<Option<BufferId>>,
    /// By value: how many calls read it.
    readers: Vec<usize>,
    /// The buffers that last from the forward pass until the backward pass.
    pub saved: Vec<BufferShape>,
}

/// Buffers whose content does not outlast a list, so that all lists and micro-batches share them.
#[derive(Debug, Default)]
pub(super) struct SharedBuffers {
    /// For values of the forward pass, and for prepared operands.
    pub temporaries: Vec<BufferShape>,
    /// For values of the backward pass.
    pub gradients: Vec<BufferShape>,
}

impl BufferPlan {
    /// Plans the forward pass alone, in which all values are temporaries. Extends `shared`.
    pub fn for_inference(list: &CallList, shared: &mut SharedBuffers) -> Self {
        let accesses: Vec<_> = list.forward.iter().map(Call::access).collect();
        Self::new(list, &accesses, &[(OpList::INPUT, BufferId::Input)], shared)
    }

    /// Plans the forward and the backward pass. Extends `shared`.
    pub fn for_training(list: &CallList, shared: &mut SharedBuffers) -> Self {
        let accesses: Vec<_> =
            list.forward.iter().chain(&list.backward).map(Call::access).collect();
        let mut fixed =
            vec![(OpList::INPUT, BufferId::Input), (list.doutput, BufferId::StreamGradient)];
        // The last stream becomes the gradient, so the backward pass must not depend on it.
        if !list.recomputation.iter().any(|call| call.access().writes.contains(&list.output)) {
            fixed.push((list.output, BufferId::Output));
        }
        Self::new(list, &accesses, &fixed, shared)
    }

    /// Time is the index in `accesses`. The values in `fixed` already have their buffers.
    fn new(
        list: &CallList,
        accesses: &[Access],
        fixed: &[(ValueId, BufferId)],
        shared: &mut SharedBuffers,
    ) -> Self {
        let mut buffers = vec![None; list.values.len()];
        for (value, buffer) in fixed {
            buffers[value.0] = Some(*buffer);
        }
        let lifetimes = Lifetimes::new(list, accesses, &buffers);
        let mut saved = Vec::new();
        let mut temporaries = Pool::new(&mut shared.temporaries);
        let mut gradients = Pool::new(&mut shared.gradients);
        let backward_start = list.forward.len();
        for (now, access) in accesses.iter().enumerate() {
            for id in &access.writes {
                if let Some(overwritten) = lifetimes.overwrites[id.0] {
                    buffers[id.0] = buffers[overwritten.0];
                }
                let value = list.values[id.0];
                let end = lifetimes.end[id.0];
                buffers[id.0].get_or_insert_with(|| {
                    if now < backward_start && end >= backward_start {
                        saved.push(BufferShape::new(value));
                        BufferId::Saved(saved.len() - 1)
                    } else if now < backward_start || end == AFTER_THE_LIST || value.form.is_some()
                    {
                        // The last call of a list may be fused with the first one of the next.
                        let is_read_last = end == backward_start - 1;
                        BufferId::Temporary(temporaries.acquire(value, now..=end, is_read_last))
                    } else {
                        BufferId::Gradient(gradients.acquire(value, now..=end, false))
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

    /// Whether the only reader of `value` may take its memory.
    pub fn is_disposable(&self, value: ValueId) -> bool {
        self.readers[value.0] == 1 && matches!(self.buffer(value), BufferId::Temporary(_))
    }
}

/// All fields are indexed by value.
struct Lifetimes {
    /// How many calls read it.
    readers: Vec<usize>,
    /// The value whose buffer it takes over.
    overwrites: Vec<Option<ValueId>>,
    /// The last use of its buffer, by itself or by the values that take it over.
    end: Vec<usize>,
}

impl Lifetimes {
    fn new(list: &CallList, accesses: &[Access], fixed: &[Option<BufferId>]) -> Self {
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
    shapes: &'a mut Vec<BufferShape>,
    /// For each buffer, the time from which it can be written again.
    free_from: Vec<usize>,
    /// The buffers that the first call writes.
    first: Vec<usize>,
}

impl<'a> Pool<'a> {
    fn new(shapes: &'a mut Vec<BufferShape>) -> Self {
        Self { free_from: vec![0; shapes.len()], shapes, first: Vec::new() }
    }

    /// The index of a buffer for a `value` with this `lifetime`. Adds one if necessary.
    fn acquire(
        &mut self,
        value: Value,
        lifetime: RangeInclusive<usize>,
        avoids_first: bool,
    ) -> usize {
        let (now, end) = lifetime.into_inner();
        let wanted = BufferShape::new(value);
        let is_free = |index: &usize| {
            let fits = match &self.shapes[*index] {
                BufferShape::Operand(_) => value.form.is_some(),
                tensor => *tensor == wanted,
            };
            fits && self.free_from[*index] <= now && !(avoids_first && self.first.contains(index))
        };
        let index = (0..self.shapes.len()).find(is_free).unwrap_or(self.shapes.len());
        match self.shapes.get_mut(index) {
            Some(BufferShape::Operand(matrices)) => matrices.push(value.shape),
            Some(BufferShape::Tensor(_)) => {}
            None => {
                self.shapes.push(wanted);
                self.free_from.push(0);
            }
        }
        if now == 0 {
            self.first.push(index);
        }
        self.free_from[index] = end.saturating_add(1);
        index
    }
}

/// The end of the lifetime of a value that the caller keeps.
const AFTER_THE_LIST: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use neuroshard_kernels::ops::Profile;
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;
    use crate::program::{Fusion, Fusions, OpKind, WeightId, lower};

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

    /// Runs `calls` on buffers that hold the ids of values, and checks every read.
    fn simulate(plan: &BufferPlan, memory: &mut Vec<(BufferId, ValueId)>, calls: &[Call]) {
        for access in calls.iter().map(Call::access) {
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
            fusions in subsequence(Vec::from_iter(Fusions::all().iter()), 0..=4),
        ) {
            let fusions = Fusions::from_iter::<Vec<Fusion>>(fusions);
            let list = lower(&random_list(precision, &choices), fusions);
            let input = (BufferId::Input, OpList::INPUT);

            let plan = BufferPlan::for_inference(&list, &mut SharedBuffers::default());
            simulate(&plan, &mut vec![input], &list.forward);

            let plan = BufferPlan::for_training(&list, &mut SharedBuffers::default());
            let mut memory = vec![input];
            simulate(&plan, &mut memory, &list.output_only);
            prop_assert!(memory.contains(&(plan.buffer(list.output), list.output)));
            for forward in [&list.forward, &list.recomputation] {
                let mut memory = vec![input];
                simulate(&plan, &mut memory, forward);
                // Other lists and micro-batches run between the two passes.
                memory.retain(|(it, _)| matches!(it, BufferId::Input | BufferId::Saved(_)));
                memory.push((BufferId::StreamGradient, list.doutput));
                simulate(&plan, &mut memory, &list.backward);
                prop_assert!(memory.contains(&(plan.buffer(list.dinput), list.dinput)));
            }
        }
    }
}
