//! Keeps a hash of every result of a training step.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Mutex, PoisonError};

use super::{CallObserver, ObservedKernels};
use crate::crypto::{Domain, Hash};
use crate::ops::{Kernels, OpError, elementwise};
use crate::tensor::{HostBuffer, View, ViewMut};

/// Kernels with a trace.
pub type TracedKernels = ObservedKernels<Tracer>;

/// Computes all operations, and keeps hashes of their results.
#[derive(Debug, Default)]
pub struct Tracer {
    /// The results whose bytes are kept too, besides those of [`is_read_by_host`].
    wanted: BTreeSet<ResultId>,
    trace: Mutex<Trace>,
}

/// An operation that was computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedCall {
    /// Its name, such as `matmul::forward`.
    pub operation: &'static str,
    /// The hash of each result, in the order of the operation's arguments.
    pub results: Vec<Hash>,
}

/// Names a result of an operation in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResultId {
    /// The optimizer step, from 1.
    pub step: u64,
    /// Number of the operation in the step, from 0.
    pub call: usize,
    /// Number of the result, in the order of the operation's arguments.
    pub result: usize,
}

#[derive(Debug, Default)]
struct Trace {
    step: u64,
    operation: &'static str,
    calls: Vec<TracedCall>,
    kept: BTreeMap<ResultId, Vec<u8>>,
}

impl Tracer {
    /// A tracer that also keeps the bytes of the results `wanted`.
    pub fn keeping(wanted: BTreeSet<ResultId>) -> Self {
        Self { wanted, trace: Mutex::default() }
    }

    /// The operations of the last step.
    pub fn take_calls(&self) -> Vec<TracedCall> {
        mem::take(&mut self.trace.lock().unwrap_or_else(PoisonError::into_inner).calls)
    }

    /// The kept results of all steps.
    pub fn take_kept(&self) -> BTreeMap<ResultId, Vec<u8>> {
        mem::take(&mut self.trace.lock().unwrap_or_else(PoisonError::into_inner).kept)
    }
}

impl CallObserver for Tracer {
    fn begin_step(&self, step: u64) {
        let mut trace = self.trace.lock().unwrap_or_else(PoisonError::into_inner);
        trace.step = step;
        trace.calls.clear();
    }

    fn begin(&self, operation: &'static str, _operands: &[View<'_>]) -> bool {
        self.trace.lock().unwrap_or_else(PoisonError::into_inner).operation = operation;
        true
    }

    fn end(&self, kernels: &dyn Kernels, results: &mut [ViewMut<'_>]) -> Result<(), OpError> {
        let mut trace = self.trace.lock().unwrap_or_else(PoisonError::into_inner);
        let Trace { step, operation, calls, kept } = &mut *trace;
        let (mut room, mut hashes) = (HostBuffer::zeroed(0), Vec::new());
        for (result, view) in results.iter().enumerate() {
            let bytes = elementwise::copy_to_host(kernels, view.as_view(), &mut room)?;
            hashes.push(hash_result(bytes));
            let id = ResultId { step: *step, call: calls.len(), result };
            if is_read_by_host(operation, result) || self.wanted.contains(&id) {
                kept.insert(id, bytes.to_vec());
            }
        }
        calls.push(TracedCall { operation, results: hashes });
        Ok(())
    }
}

/// The hash of a result in a trace.
pub(super) fn hash_result(bytes: &[u8]) -> Hash {
    Hash::digest(Domain::Bench, bytes)
}

/// Whether a step computes with this result outside of its operations: the losses, for loss-spike
/// skipping, and the sums of squares, for clipping.
pub(super) fn is_read_by_host(operation: &str, result: usize) -> bool {
    matches!((operation, result), ("cross_entropy::forward_backward" | "norm::block_sums", 0))
}
