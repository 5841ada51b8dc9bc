//! Binds the values of a list of calls to tensors, and runs the calls that training and decoding
//! have in common.

use neuroshard_kernels::ops::{Kernels, OpError, elementwise, rmsnorm};
use neuroshard_kernels::tensor::Tensor;

use super::buffer_plan::{BufferId, BufferPlan};
use super::program::{AddNorm, Op, ValueId};

/// The memory behind the [`BufferId`]s.
#[derive(Default)]
pub(super) struct Storage<'a> {
    /// Copies of the residual stream. The last one is also its gradient.
    pub streams: &'a mut [Tensor],
    /// The saved values of one or more blocks.
    pub blocks: &'a mut [Tensor],
    /// The saved values of the head.
    pub head: &'a mut [Tensor],
    pub temporaries: &'a mut [Tensor],
    pub gradients: &'a mut [Tensor],
}

/// The part of the [`Storage`] that one run of a list uses.
#[derive(Clone, Copy)]
pub(super) struct CallFrame<'a> {
    pub plan: &'a BufferPlan,
    /// The index of [`BufferId::Input`] among the streams.
    pub input: usize,
    /// The index of [`BufferId::Output`] among the streams.
    pub output: usize,
    /// The index of its first saved value, counting those of the blocks and then the head's.
    pub first_saved: usize,
}

/// The tensors of the list that is running.
pub(super) struct Workspace<'a> {
    kernels: &'a dyn Kernels,
    storage: Storage<'a>,
    pub frame: CallFrame<'a>,
}

impl<'a> Workspace<'a> {
    pub fn new(kernels: &'a dyn Kernels, storage: Storage<'a>, frame: CallFrame<'a>) -> Self {
        Self { kernels, storage, frame }
    }

    /// The tensors of `values`, which must be in different buffers.
    pub fn get<const N: usize>(&mut self, values: [ValueId; N]) -> [&mut Tensor; N] {
        self.storage.get(values.map(|value| self.address(self.frame, value)))
    }

    /// Like [`Self::get`], for values that may be absent.
    pub fn get_some<const N: usize>(
        &mut self,
        values: [Option<ValueId>; N],
    ) -> [Option<&mut Tensor>; N] {
        self.storage.get_some(values.map(|value| Some(self.address(self.frame, value?))))
    }

    /// The tensor of `buffer`.
    pub fn buffer(&mut self, buffer: BufferId) -> &mut Tensor {
        let [tensor] = self.storage.get([self.buffer_address(self.frame, buffer)]);
        tensor
    }

    /// The tensor of `out`, holding `inp`: the operand of an in-place kernel.
    pub fn in_place(&mut self, inp: ValueId, out: ValueId) -> Result<&mut Tensor, OpError> {
        let buffer = self.frame.plan.buffer(out);
        self.copy_to(inp, buffer)?;
        Ok(self.buffer(buffer))
    }

    /// Copies `value` to `buffer`, unless it is there.
    pub fn copy_to(&mut self, value: ValueId, buffer: BufferId) -> Result<(), OpError> {
        let kernels = self.kernels;
        let Some([to, from]) = self.pair(buffer, value) else { return Ok(()) };
        elementwise::copy(kernels, to.view_mut(), from.view())
    }

    /// Like [`Self::copy_to`], but swaps the two tensors, for a value that is not read again.
    pub fn move_to(&mut self, value: ValueId, buffer: BufferId) {
        if let Some([to, from]) = self.pair(buffer, value) {
            std::mem::swap(to, from);
        }
    }

    /// `op.out = op.inp + residual`.
    pub fn add(&mut self, op: &Op, residual: ValueId) -> Result<(), OpError> {
        let kernels = self.kernels;
        let is_disposable = self.frame.plan.is_disposable(op.inp);
        let [sum, inp, residual] = self.get([op.out, op.inp, residual]);
        if is_disposable && inp.dtype() == sum.dtype() {
            std::mem::swap(sum, inp);
        } else {
            elementwise::convert(kernels, sum.view_mut(), inp.view())?;
        }
        elementwise::add(kernels, sum.view_mut(), residual.view())
    }

    pub fn rmsnorm(&mut self, op: &Op, weight: &Tensor, eps: f32) -> Result<(), OpError> {
        let kernels = self.kernels;
        let [out, rstd, inp] = self.get([op.out, op.extra(0), op.inp]);
        let args = rmsnorm::Forward {
            out: out.view_mut(),
            rstd: rstd.view_mut(),
            inp: inp.view(),
            weight: weight.view(),
            eps,
        };
        rmsnorm::forward(kernels, args)
    }

    /// Runs `call`. Its addition belongs to the frame `adding`, and its norm to the current one.
    pub fn add_norm(
        &mut self,
        call: &AddNorm,
        adding: CallFrame<'_>,
        weight: &Tensor,
        eps: f32,
    ) -> Result<(), OpError> {
        let [sum, residual, inp] =
            [call.sum, call.residual, call.inp].map(|it| self.address(adding, it));
        let [out, rstd] = [call.out, call.rstd].map(|value| self.address(self.frame, value));
        let [out, rstd, sum, residual, inp] = self.storage.get([out, rstd, sum, residual, inp]);
        let args = rmsnorm::ForwardResidual {
            out: out.view_mut(),
            rstd: rstd.view_mut(),
            sum: sum.view_mut(),
            residual: residual.view(),
            inp: inp.view(),
            weight: weight.view(),
            eps,
        };
        rmsnorm::forward_residual(self.kernels, args)
    }

    /// The tensors of `buffer` and of `value`, unless they are the same.
    fn pair(&mut self, buffer: BufferId, value: ValueId) -> Option<[&mut Tensor; 2]> {
        let addresses = [self.buffer_address(self.frame, buffer), self.address(self.frame, value)];
        (addresses[0] != addresses[1]).then(|| self.storage.get(addresses))
    }

    fn address(&self, frame: CallFrame<'_>, value: ValueId) -> usize {
        self.buffer_address(frame, frame.plan.buffer(value))
    }

    /// An address is a position among all tensors of the storage, in the order of its fields.
    fn buffer_address(&self, frame: CallFrame<'_>, buffer: BufferId) -> usize {
        let Storage { streams, blocks, head, temporaries, .. } = &self.storage;
        let first_temporary = streams.len() + blocks.len() + head.len();
        match buffer {
            BufferId::Input => frame.input,
            BufferId::Output => frame.output,
            BufferId::StreamGradient => streams.len() - 1,
            BufferId::Saved(index) => streams.len() + frame.first_saved + index,
            BufferId::Temporary(index) => first_temporary + index,
            BufferId::Gradient(index) => first_temporary + temporaries.len() + index,
        }
    }
}

impl Storage<'_> {
    /// Borrows the tensors at distinct `addresses`.
    fn get<const N: usize>(&mut self, addresses: [usize; N]) -> [&mut Tensor; N] {
        let found = self.get_some(addresses.map(Some));
        found.map(|tensor| tensor.expect("the operands of an operation have distinct buffers"))
    }

    /// Visits the `addresses` in ascending order.
    fn get_some<const N: usize>(
        &mut self,
        addresses: [Option<usize>; N],
    ) -> [Option<&mut Tensor>; N] {
        let Self { streams, blocks, head, temporaries, gradients } = self;
        let mut tensors = [streams, blocks, head, temporaries, gradients]
            .into_iter()
            .flat_map(|group| group.iter_mut());
        let mut found = [const { None }; N];
        let mut next = 0;
        while let Some((address, i)) =
            (0..N).filter_map(|i| Some((addresses[i].filter(|address| *address >= next)?, i))).min()
        {
            found[i] = tensors.nth(address - next);
            next = address + 1;
        }
        found
    }
}
