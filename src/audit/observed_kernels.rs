//! Kernels that report each operation, with its inputs and outputs, to an observer.

use std::fmt::Debug;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::data::Batch;
use crate::ops::{
    DeviceMemory, Kernels, OpError, Precision, adamw, attention, cross_entropy, digest,
    elementwise, embedding, matmul, norm, rmsnorm, rope, swiglu,
};
use crate::tensor::{DType, Tensor, View, ViewMut};
use crate::train;
use crate::train::{StepOutcome, StopReasons, Trainer};

/// Observes each operation of a step, and decides which are computed.
///
/// The operations are the same on every device, given a single rank and the same micro-batch size.
pub trait CallObserver: Debug + Send + Sync {
    /// Optimizer step `step` (from 1) begins.
    fn begin_step(&self, step: u64);
    /// An operation such as `matmul::forward` begins. `operands` are its inputs, including those
    /// updated in place. Returns whether to compute it.
    fn begin(&self, operation: &'static str, operands: &[View<'_>]) -> bool;
    /// The current operation ends. `results` are its outputs, even if it was not computed.
    fn end(&self, kernels: &dyn Kernels, results: &mut [ViewMut<'_>]) -> Result<(), OpError>;
    /// There is a new tensor of zeros.
    fn allocated(&self, _tensor: View<'_>) {}
}

/// Kernels of any device, with an observer of the steps that run with [`Self::observe_step`].
#[derive(Debug)]
pub struct ObservedKernels<O> {
    inner: Arc<dyn Kernels>,
    is_observed: AtomicBool,
    /// The observer.
    pub observer: O,
}

impl<O: CallObserver> ObservedKernels<O> {
    /// Kernels that compute with `inner`.
    pub fn new(inner: Arc<dyn Kernels>, observer: O) -> Self {
        Self { inner, is_observed: AtomicBool::new(false), observer }
    }

    /// Runs the next step of `trainer`, which uses these kernels, and reports it to the observer.
    pub fn observe_step(
        &self,
        trainer: &mut Trainer,
        batch: &Batch,
    ) -> Result<StepOutcome, train::Error> {
        self.observer.begin_step(trainer.steps_done() + 1);
        self.is_observed.store(true, Ordering::SeqCst);
        let outcome = trainer.step(batch, StopReasons::NONE);
        self.is_observed.store(false, Ordering::SeqCst);
        outcome
    }

    fn is_observed(&self) -> bool {
        self.is_observed.load(Ordering::SeqCst)
    }
}

/// Generates methods that report an operation to the observer: its outputs, its inputs, and which
/// outputs it also reads.
macro_rules! observed {
    ($($method:ident($module:ident::$args:ident) = $name:literal:
        ($($operand:ident),*) $(+ $updated:ident)* -> ($($result:ident),+);)*) => {$(
        fn $method(&self, mut args: $module::$args<'_>) -> Result<(), OpError> {
            if !self.is_observed() {
                return self.inner.$method(args);
            }
            if self.observer.begin($name, &[$(args.$operand,)* $(args.$updated.as_view(),)*]) {
                let args = $module::$args { $($result: args.$result.reborrow(),)+ ..args };
                self.inner.$method(args)?;
            }
            self.observer.end(self.inner.as_ref(), &mut [$(args.$result.reborrow()),+])
        }
    )*};
}

impl<O: CallObserver> attention::Kernel for ObservedKernels<O> {
    observed! {
        attention_forward(attention::Forward) = "attention::forward": (qkv) -> (out, lse);
        attention_backward(attention::Backward) = "attention::backward":
            (dout, out, lse, qkv) -> (dqkv);
    }
    // No training step calls these two.
    fn attention_append(&self, args: attention::Append<'_>) -> Result<(), OpError> {
        self.inner.attention_append(args)
    }
    fn attention_decode(&self, args: attention::Decode<'_>) -> Result<(), OpError> {
        self.inner.attention_decode(args)
    }
}

impl<O: CallObserver> cross_entropy::Kernel for ObservedKernels<O> {
    observed! {
        cross_entropy_forward(cross_entropy::Forward) = "cross_entropy::forward":
            (logits, targets) -> (losses);
        cross_entropy_forward_backward(cross_entropy::ForwardBackward)
            = "cross_entropy::forward_backward": (targets) + logits -> (losses, logits);
    }
}

impl<O: CallObserver> embedding::Kernel for ObservedKernels<O> {
    observed! {
        embedding_forward(embedding::Forward) = "embedding::forward": (tokens, table) -> (out);
        embedding_backward(embedding::Backward) = "embedding::backward":
            (tokens, dout) + dtable -> (dtable);
    }
}

impl<O: CallObserver> rmsnorm::Kernel for ObservedKernels<O> {
    observed! {
        rmsnorm_forward(rmsnorm::Forward) = "rmsnorm::forward": (inp, weight) -> (out, rstd);
        rmsnorm_forward_residual(rmsnorm::ForwardResidual) = "rmsnorm::forward_residual":
            (residual, inp, weight) -> (out, rstd, sum);
        rmsnorm_backward(rmsnorm::Backward) = "rmsnorm::backward":
            (dout, inp, weight, rstd) + dinp + dweight -> (dinp, dweight);
    }
}

impl<O: CallObserver> rope::Kernel for ObservedKernels<O> {
    observed! { rope_rotate(rope::Rotate) = "rope::rotate": (cos, sin) + x -> (x); }
}

impl<O: CallObserver> swiglu::Kernel for ObservedKernels<O> {
    observed! {
        swiglu_forward(swiglu::Forward) = "swiglu::forward": (inp) -> (out);
        swiglu_backward(swiglu::Backward) = "swiglu::backward": (dout, inp) -> (dinp);
    }
}

impl<O: CallObserver> matmul::Kernel for ObservedKernels<O> {
    observed! {
        matmul_forward(matmul::Forward) = "matmul::forward": (inp, weight) -> (out);
        matmul_backward_input(matmul::BackwardInput) = "matmul::backward_input":
            (dout, weight) -> (dinp);
    }
    fn matmul_backward_weight(&self, mut args: matmul::BackwardWeight<'_>) -> Result<(), OpError> {
        if !self.is_observed() {
            return self.inner.matmul_backward_weight(args);
        }
        let operands = [args.dout, args.inp, args.dweight.as_view()];
        let read = match args.start {
            matmul::AccumulatorInit::Zero => 2,
            matmul::AccumulatorInit::Existing => 3,
        };
        if self.observer.begin("matmul::backward_weight", &operands[..read]) {
            let dweight = args.dweight.reborrow();
            self.inner.matmul_backward_weight(matmul::BackwardWeight { dweight, ..args })?;
        }
        self.observer.end(self.inner.as_ref(), &mut [args.dweight])
    }
    fn matmul_pack(
        &self,
        weights: Vec<Arc<Tensor>>,
        precision: Precision,
    ) -> Result<Vec<matmul::PackedElements>, OpError> {
        self.inner.matmul_pack(weights, precision)
    }
    // No training step calls this.
    fn matmul_forward_packed(&self, args: matmul::ForwardPacked<'_>) -> Result<(), OpError> {
        self.inner.matmul_forward_packed(args)
    }
}

impl<O: CallObserver> adamw::Kernel for ObservedKernels<O> {
    /// Each tensor is a separate operation, so that a small one stays small.
    fn adamw_update(
        &self,
        tensors: &mut [adamw::Tensors<'_>],
        scalars: &adamw::Scalars,
    ) -> Result<(), OpError> {
        if !self.is_observed() {
            return self.inner.adamw_update(tensors, scalars);
        }
        for tensor in tensors {
            let operands =
                [tensor.param.as_view(), tensor.m.as_view(), tensor.v.as_view(), tensor.grad];
            if self.observer.begin("adamw::update", &operands) {
                self.inner.adamw_update(slice::from_mut(tensor), scalars)?;
            }
            let adamw::Tensors { param, m, v, copy, .. } = tensor;
            let mut results = vec![param.reborrow(), m.reborrow(), v.reborrow()];
            results.extend(copy.as_mut().map(ViewMut::reborrow));
            self.observer.end(self.inner.as_ref(), &mut results)?;
        }
        Ok(())
    }
}

/// Like `observed`, for operations without an argument struct.
macro_rules! observed_elementwise {
    ($($method:ident = $name:literal: ($out:ident, $inp:ident) reads ($($read:expr),*);)*) => {$(
        fn $method(&self, mut $out: ViewMut<'_>, $inp: View<'_>) -> Result<(), OpError> {
            if !self.is_observed() {
                return self.inner.$method($out, $inp);
            }
            if self.observer.begin($name, &[$($read),*]) {
                self.inner.$method($out.reborrow(), $inp)?;
            }
            self.observer.end(self.inner.as_ref(), &mut [$out])
        }
    )*};
}

impl<O: CallObserver> elementwise::Kernel for ObservedKernels<O> {
    fn elementwise_fill(&self, mut out: ViewMut<'_>, value: f32) -> Result<(), OpError> {
        if !self.is_observed() {
            return self.inner.elementwise_fill(out, value);
        }
        if self.observer.begin("elementwise::fill", &[]) {
            self.inner.elementwise_fill(out.reborrow(), value)?;
        }
        self.observer.end(self.inner.as_ref(), &mut [out])
    }
    observed_elementwise! {
        elementwise_copy = "elementwise::copy": (out, inp) reads (inp);
        elementwise_add = "elementwise::add": (out, inp) reads (inp, out.as_view());
        elementwise_round = "elementwise::round": (out, inp) reads (inp);
        elementwise_widen = "elementwise::widen": (out, inp) reads (inp);
    }
    fn elementwise_first_non_finite(&self, inp: View<'_>) -> Result<Option<usize>, OpError> {
        self.inner.elementwise_first_non_finite(inp)
    }
}

impl<O: CallObserver> norm::Kernel for ObservedKernels<O> {
    /// Each tensor is a separate operation, as in AdamW.
    fn norm_block_sums(&self, sums: &mut [f32], tensors: &[View<'_>]) -> Result<(), OpError> {
        if !self.is_observed() {
            return self.inner.norm_block_sums(sums, tensors);
        }
        let mut rest = sums;
        for tensor in tensors {
            let (own, others) = rest.split_at_mut(norm::block_count(tensor.shape().len()));
            rest = others;
            if self.observer.begin("norm::block_sums", &[*tensor]) {
                self.inner.norm_block_sums(own, &[*tensor])?;
            }
            let shape = [own.len()];
            let results = &mut [ViewMut::from_slice(own, &shape)];
            self.observer.end(self.inner.as_ref(), results)?;
        }
        Ok(())
    }
}

impl<O: CallObserver> digest::Kernel for ObservedKernels<O> {
    /// Not observed: hashing the state is not part of a run.
    fn digest_subtrees(&self, args: digest::Subtrees<'_>) -> Result<(), OpError> {
        self.inner.digest_subtrees(args)
    }
}

impl<O: CallObserver> Kernels for ObservedKernels<O> {
    fn describe(&self) -> String {
        self.inner.describe()
    }
    fn decisions(&self) -> Vec<String> {
        self.inner.decisions()
    }
    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError> {
        let tensor = self.inner.zeros(dtype, shape)?;
        self.observer.allocated(tensor.view());
        Ok(tensor)
    }
    fn peak_flops(&self, precision: Precision) -> f64 {
        self.inner.peak_flops(precision)
    }
    fn memory(&self) -> Option<DeviceMemory> {
        self.inner.memory()
    }
    fn run_in_pool(&self, work: &mut (dyn FnMut() + Send)) {
        self.inner.run_in_pool(work);
    }
    fn synchronize(&self) -> Result<(), OpError> {
        self.inner.synchronize()
    }
    fn time(&self, work: &mut dyn FnMut() -> Result<(), OpError>) -> Result<Duration, OpError> {
        self.inner.time(work)
    }
    fn cache_bytes(&self) -> usize {
        self.inner.cache_bytes()
    }
}
