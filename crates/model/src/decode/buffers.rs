//! The activations of decoding. They are reused from token to token, because a GPU waits for all
//! its work whenever memory is freed, and can replay launches only if their addresses repeat.

use std::sync::{Mutex, MutexGuard, PoisonError};

use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_kernels::tensor::Tensor;

use crate::buffer_plan::{BufferPlan, BufferShape, SharedBuffers};
use crate::lora::LoraScratch;
use crate::lowered::BatchShape;
use crate::pass::ModelContext;
use crate::program::{CallList, Fusions, OpList, ValueShape, lower};
use crate::qkv::QkvScratch;
use crate::workspace::{CallFrame, Storage, Workspace};
use crate::{ModelError, WithContext};

/// The calls and the buffers for decoding with one [`OpList`].
#[derive(Debug)]
pub(super) struct DecodingBuffers {
    pub calls: CallList,
    plan: BufferPlan,
    temporaries: Vec<BufferShape>,
    /// The tensors of recent passes. The most recently used are last.
    kept: Mutex<Vec<DecodingTensors>>,
}

/// The tensors of one pass over `N` rows.
#[derive(Debug)]
pub(super) struct DecodingTensors {
    /// `(N, C)`: the residual stream, which is the input and the output of a block.
    pub stream: Tensor,
    temporaries: Vec<Tensor>,
    scratch: DecodingScratch,
}

/// The memory that some operations need besides their values.
#[derive(Debug)]
pub(super) struct DecodingScratch {
    pub qkv: QkvScratch,
    pub lora: Option<LoraScratch>,
}

impl DecodingBuffers {
    pub fn new(list: &OpList) -> Self {
        let mut shared = SharedBuffers::default();
        let calls = lower(list, Fusions::FORWARD);
        let plan = BufferPlan::for_inference(&calls, &mut shared);
        Self { calls, plan, temporaries: shared.temporaries, kept: Mutex::default() }
    }

    /// Runs `pass` with tensors for this many `rows`, whose contents are unspecified.
    pub fn with_tensors<R>(
        &self,
        kernels: &dyn Kernels,
        context: &ModelContext,
        rows: usize,
        pass: impl FnOnce(&mut DecodingTensors) -> Result<R, ModelError>,
    ) -> Result<R, ModelError> {
        let mut tensors = match self.take_kept(rows) {
            Some(tensors) => tensors,
            None => self.allocate(kernels, context, rows).with_context(|| "decoding".into())?,
        };
        let result = pass(&mut tensors)?;
        if rows <= MAX_KEPT_ROWS {
            let mut kept = self.lock();
            if kept.len() == MAX_KEPT_PASSES {
                kept.remove(0);
            }
            kept.push(tensors);
        }
        Ok(result)
    }

    /// A workspace whose input is the stream of `tensors`, and their scratch memory.
    pub fn workspace<'a>(
        &'a self,
        kernels: &'a dyn Kernels,
        tensors: &'a mut DecodingTensors,
    ) -> (Workspace<'a>, &'a mut DecodingScratch) {
        let DecodingTensors { stream, temporaries, scratch, .. } = tensors;
        let streams = std::slice::from_mut(stream);
        let storage = Storage { streams, temporaries, ..Storage::default() };
        let frame = CallFrame { plan: &self.plan, input: 0, output: 0, first_saved: 0 };
        (Workspace::new(kernels, storage, frame), scratch)
    }

    fn take_kept(&self, rows: usize) -> Option<DecodingTensors> {
        let mut kept = self.lock();
        let index = kept.iter().rposition(|tensors| tensors.stream.shape()[0] == rows)?;
        Some(kept.remove(index))
    }

    fn allocate(
        &self,
        kernels: &dyn Kernels,
        context: &ModelContext,
        rows: usize,
    ) -> Result<DecodingTensors, OpError> {
        let dims = context.dims();
        let precision = context.precision();
        let is_block = self.temporaries.contains(&BufferShape::Tensor(ValueShape::Qkv));
        let block_rows = if is_block { rows } else { 0 };
        let shape = BatchShape { dims, precision, sequences: 1, seq_len: rows, logit_rows: rows };
        Ok(DecodingTensors {
            stream: kernels.zeros(precision.stream_dtype(), &[rows, dims.width])?,
            temporaries: shape.allocate(kernels, &self.temporaries)?,
            scratch: DecodingScratch {
                qkv: QkvScratch::new(kernels, dims, precision, block_rows)?,
                lora: LoraScratch::new(kernels, dims, precision, block_rows)?,
            },
        })
    }

    /// Ignores poisoning: the list is valid after every statement.
    fn lock(&self) -> MutexGuard<'_, Vec<DecodingTensors>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The largest batch of single tokens. A longer pass is a prefill, which rarely repeats its size,
/// and whose work outweighs the allocations.
const MAX_KEPT_ROWS: usize = 32;
/// A pipeline decodes several batches in turn, and guesses vary a pass's rows. With a vocabulary of
/// 150,000, the logits of all kept passes take at most 38 MB in mixed precision.
const MAX_KEPT_PASSES: usize = 4;
