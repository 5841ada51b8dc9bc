//! The calls that train a model on one shape of micro-batch, and their buffers.

use neuroshard_kernels::ops::operand::Operand;
use neuroshard_kernels::ops::{Kernels, OpError, Profile};
use neuroshard_kernels::tensor::Tensor;

use super::activations::{ActivationMode, ActivationSpec};
use super::buffer_plan::{BufferId, BufferPlan, BufferShape, SharedBuffers};
use super::config::Dims;
use super::program::{
    AddNorm, CallList, Fusion, Fusions, ModelProgram, OpList, Value, ValueShape, add_norm, lower,
};
use super::token_sums::TokenSums;

/// The calls of a block or of the head, and the buffers of their values.
#[derive(Debug)]
pub(super) struct LoweredList {
    pub calls: CallList,
    pub plan: BufferPlan,
    /// Replaces the last call of the block before it, and its own first call.
    pub entry: Option<AddNorm>,
}

#[derive(Debug)]
pub(super) struct LoweredModel {
    pub block: LoweredList,
    pub head: LoweredList,
    pub shared: SharedBuffers,
}

impl LoweredModel {
    /// With those of the fusions of `spec` that apply to it.
    pub fn new(dims: &Dims, spec: &ActivationSpec) -> Self {
        let program = ModelProgram::new(dims, spec.precision);
        let fusions = Fusions::from_iter(spec.fusions.iter().filter(|it| applies(*it, dims, spec)));
        let mut shared = SharedBuffers::default();
        let [mut block, mut head] = [&program.block, &program.head].map(|list| {
            let calls = lower(list, fusions);
            LoweredList { plan: BufferPlan::for_training(&calls, &mut shared), calls, entry: None }
        });
        if fusions.contains(Fusion::AddNorm) {
            head.entry = join(&block, &head);
            block.entry = join(&block, &block);
        }
        Self { block, head, shared }
    }
}

fn applies(fusion: Fusion, dims: &Dims, spec: &ActivationSpec) -> bool {
    if spec.activation_mode == ActivationMode::ForwardOnly {
        return Fusions::FORWARD.contains(fusion);
    }
    match fusion {
        Fusion::AddNorm => true,
        // An operand's groups of rows must be those of the weight gradient.
        Fusion::InputOperands | Fusion::GradientOperands => {
            TokenSums::new(spec.precision, spec.sequences).is_one_call(spec.seq_len)
        }
        // With an adapter, the head has no whole weight gradient.
        Fusion::HeadOperands => spec.layers.end == dims.layers && dims.lora.is_none(),
    }
}

/// The call that ends the `block` and begins the `next` list, if there is one.
fn join(block: &LoweredList, next: &LoweredList) -> Option<AddNorm> {
    let fused = add_norm(block.calls.forward.last()?, next.calls.forward.first()?, OpList::INPUT)?;
    let reads = [fused.inp, fused.residual].map(|value| block.plan.buffer(value));
    let writes = [fused.out, fused.rstd].map(|value| next.plan.buffer(value));
    let overlaps =
        writes.iter().any(|it| matches!(it, BufferId::Temporary(_)) && reads.contains(it));
    (block.plan.buffer(fused.sum) == BufferId::Output && !overlaps).then_some(fused)
}

/// Gives shapes their extents.
#[derive(Clone, Copy)]
pub(super) struct BatchShape<'a> {
    pub dims: &'a Dims,
    pub precision: Profile,
    pub sequences: usize,
    pub seq_len: usize,
    /// The most rows of logits that are prepared at a time.
    pub logit_rows: usize,
}

impl BatchShape<'_> {
    /// A tensor for each of `shapes`.
    pub fn allocate(
        &self,
        kernels: &dyn Kernels,
        shapes: &[BufferShape],
    ) -> Result<Vec<Tensor>, OpError> {
        let Self { dims, precision, sequences, seq_len, .. } = *self;
        let zeros = |shape: &BufferShape| match shape {
            BufferShape::Tensor(shape) => {
                let (dtype, extents) = shape.resolve(dims, precision, sequences, seq_len);
                kernels.zeros(dtype, &extents)
            }
            BufferShape::Operand(matrices) => {
                let lens =
                    matrices.iter().map(|it| kernels.operand_len(precision, self.matrix(*it)));
                kernels.zeros(precision.activation_dtype(), &[lens.max().unwrap_or(0)])
            }
        };
        shapes.iter().map(zeros).collect()
    }

    /// The `value` in `tensor`, for a matmul.
    pub fn operand<'t>(&self, value: Value, tensor: &'t Tensor) -> Operand<'t> {
        match value.form {
            Some(form) => Operand::prepared(tensor.view(), &self.matrix(value.shape), form),
            None => tensor.view().into(),
        }
    }

    /// The rows and columns of a matmul's operand.
    pub fn matrix(&self, shape: ValueShape) -> [usize; 2] {
        let (_, extents) = shape.resolve(self.dims, self.precision, 1, 1);
        let rows = match shape {
            ValueShape::Logits => self.logit_rows,
            _ => self.sequences.saturating_mul(self.seq_len),
        };
        [rows, extents[1]]
    }
}
