//! Binds the values of an operation list to tensors, for training and decoding.
//!
//! Additions are lazy. If the next operation normalizes the sum, one fused kernel computes both,
//! even across two lists. This is bitwise identical to the separate operations.

use neuroshard_kernels::ops::{Kernels, OpError, elementwise, rmsnorm};
use neuroshard_kernels::tensor::Tensor;

use super::buffer_plan::{BufferId, BufferPlan};
use super::program::{Op, ValueId};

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
    pending: Option<PendingAdd>,
}

/// `sum = inp + residual`, not computed yet. These are addresses, so the frame may change.
#[derive(Clone, Copy)]
struct PendingAdd {
    sum: usize,
    inp: usize,
    residual: usize,
    is_inp_disposable: bool,
}

impl<'a> Workspace<'a> {
    pub fn new(kernels: &'a dyn Kernels, storage: Storage<'a>, frame: CallFrame<'a>) -> Self {
        Self { kernels, storage, frame, pending: None }
    }

    /// The tensors of `values`, which must be in different buffers.
    pub fn get<const N: usize>(
        &mut self,
        values: [ValueId; N],
    ) -> Result<[&mut Tensor; N], OpError> {
        self.flush()?;
        let addresses = values.map(|value| self.address(value));
        Ok(self.storage.get(addresses))
    }

    /// The tensor of `buffer`.
    pub fn buffer(&mut self, buffer: BufferId) -> Result<&mut Tensor, OpError> {
        self.flush()?;
        let [tensor] = self.storage.get([self.buffer_address(buffer)]);
        Ok(tensor)
    }

    /// The tensor of `out`, holding `inp`: the operand of an in-place kernel.
    pub fn in_place(&mut self, inp: ValueId, out: ValueId) -> Result<&mut Tensor, OpError> {
        let buffer = self.frame.plan.buffer(out);
        self.copy_to(inp, buffer)?;
        self.buffer(buffer)
    }

    /// Copies `value` to `buffer`, unless it is there.
    pub fn copy_to(&mut self, value: ValueId, buffer: BufferId) -> Result<(), OpError> {
        if self.frame.plan.buffer(value) == buffer {
            return Ok(());
        }
        self.flush()?;
        let [to, from] = self.storage.get([self.buffer_address(buffer), self.address(value)]);
        elementwise::copy(self.kernels, to.view_mut(), from.view())
    }

    /// Like [`Self::copy_to`], but swaps the two tensors, for a value that is not read again.
    pub fn move_to(&mut self, value: ValueId, buffer: BufferId) -> Result<(), OpError> {
        if self.frame.plan.buffer(value) == buffer {
            return Ok(());
        }
        self.flush()?;
        let [to, from] = self.storage.get([self.buffer_address(buffer), self.address(value)]);
        std::mem::swap(to, from);
        Ok(())
    }

    /// `op.out = op.inp + residual`, when the next tensor is accessed or at [`Self::flush`].
    pub fn add(&mut self, op: &Op, residual: ValueId) -> Result<(), OpError> {
        self.flush()?;
        self.pending = Some(PendingAdd {
            sum: self.address(op.out),
            inp: self.address(op.inp),
            residual: self.address(residual),
            is_inp_disposable: self.frame.plan.is_disposable(op.inp),
        });
        Ok(())
    }

    /// Runs an RMSNorm, fused with the pending addition if that computes its input.
    pub fn rmsnorm(&mut self, op: &Op, weight: &Tensor, eps: f32) -> Result<(), OpError> {
        let kernels = self.kernels;
        let values = [op.out, op.extra(0), op.inp];
        let [out, rstd, inp] = values.map(|value| self.address(value));
        let is_fusable =
            |add: &mut PendingAdd| add.sum == inp && add.inp != out && add.residual != out;
        let Some(add) = self.pending.take_if(is_fusable) else {
            let [out, rstd, inp] = self.get(values)?;
            let args = rmsnorm::Forward {
                out: out.view_mut(),
                rstd: rstd.view_mut(),
                inp: inp.view(),
                weight: weight.view(),
                eps,
            };
            return rmsnorm::forward(kernels, args);
        };
        let [out, rstd, sum, residual, inp] =
            self.storage.get([out, rstd, add.sum, add.residual, add.inp]);
        let args = rmsnorm::ForwardResidual {
            out: out.view_mut(),
            rstd: rstd.view_mut(),
            sum: sum.view_mut(),
            residual: residual.view(),
            inp: inp.view(),
            weight: weight.view(),
            eps,
        };
        rmsnorm::forward_residual(kernels, args)
    }

    /// Computes the pending addition, if any. Required before the workspace is dropped.
    pub fn flush(&mut self) -> Result<(), OpError> {
        let Some(add) = self.pending.take() else { return Ok(()) };
        let [sum, inp, residual] = self.storage.get([add.sum, add.inp, add.residual]);
        if add.is_inp_disposable && inp.dtype() == sum.dtype() {
            std::mem::swap(sum, inp);
        } else {
            elementwise::convert(self.kernels, sum.view_mut(), inp.view())?;
        }
        elementwise::add(self.kernels, sum.view_mut(), residual.view())
    }

    fn address(&self, value: ValueId) -> usize {
        self.buffer_address(self.frame.plan.buffer(value))
    }

    /// An address is a position among all tensors of the storage, in the order of its fields.
    fn buffer_address(&self, buffer: BufferId) -> usize {
        let Storage { streams, blocks, head, temporaries, .. } = &self.storage;
        let first_temporary = streams.len() + blocks.len() + head.len();
        match buffer {
            BufferId::Input => self.frame.input,
            BufferId::Output => self.frame.output,
            BufferId::StreamGradient => streams.len() - 1,
            BufferId::Saved(index) => streams.len() + self.frame.first_saved + index,
            BufferId::Temporary(index) => first_temporary + index,
            BufferId::Gradient(index) => first_temporary + temporaries.len() + index,
        }
    }
}

impl Storage<'_> {
    /// Borrows the tensors at distinct `addresses`, by visiting them in ascending order.
    fn get<const N: usize>(&mut self, addresses: [usize; N]) -> [&mut Tensor; N] {
        let Self { streams, blocks, head, temporaries, gradients } = self;
        let mut tensors = [streams, blocks, head, temporaries, gradients]
            .into_iter()
            .flat_map(|group| group.iter_mut());
        let mut found = [const { None }; N];
        let mut next = 0;
        while let Some(i) = (0..N).filter(|i| addresses[*i] >= next).min_by_key(|i| addresses[*i]) {
            found[i] = tensors.nth(addresses[i] - next);
            next = addresses[i] + 1;
        }
        found.map(|tensor| tensor.expect("the operands of an operation have distinct buffers"))
    }
}
