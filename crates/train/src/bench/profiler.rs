//! [`Profiler`]: kernels that pass every call on to others, and can time each.

// A method that is left to its default would bypass the device's own.
#![deny(clippy::missing_trait_methods)]

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::operand::Product;
use neuroshard_kernels::ops::packing::{MatrixSpec, PackingBackend};
use neuroshard_kernels::ops::quantize::Quantizer;
use neuroshard_kernels::ops::{
    DeviceMemory, DeviceType, Kernels, OpError, Profile, adamw, attention, blas, cross_entropy,
    cut, digest, elementwise, embedding, matmul, norm, operand, quantize, rmsnorm, rope, swiglu,
};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::report::{CallKind, Caller, Work};
use crate::optimizer::muon::MUON_LABEL;

/// Kernels that a model can keep, while their launch parameters change from step to step.
#[derive(Debug)]
pub(super) struct Profiler {
    device: Arc<dyn Kernels>,
    /// The kernels of the current step, on `device`, and its calls so far if they are timed.
    step: Mutex<(Arc<dyn Kernels>, Option<TimedCalls>)>,
}

/// The calls of a step so far.
#[derive(Debug, Default)]
struct TimedCalls {
    calls: Calls,
    labels: Labels,
    /// That of the call of the model or of the optimizer that is running.
    label: Option<&'static str>,
}

/// For each kind of call, the work of all such calls and their time in seconds.
pub type Calls = BTreeMap<CallKind, (Work, f64)>;

/// For each kind of call, the labels of the model's calls that have made it, such as `qkv`.
pub type Labels = BTreeMap<CallKind, BTreeSet<&'static str>>;

/// What is timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// Only the step as a whole, which then runs as in a job.
    Step,
    /// Each call too. A GPU is idle between them.
    Calls,
}

/// The times of one step.
#[derive(Clone, Debug, Default)]
pub struct StepTimes {
    pub seconds: f64,
    /// Empty with [`Timing::Step`].
    pub calls: Calls,
    pub labels: Labels,
}

impl Profiler {
    pub fn new(device: &Arc<dyn Kernels>) -> Self {
        Self { device: device.clone(), step: Mutex::new((device.clone(), None)) }
    }

    /// Times `step`, whose calls of this profiler go to `kernels`.
    pub fn time_step<E: From<OpError>>(
        &self,
        kernels: &Arc<dyn Kernels>,
        timing: Timing,
        step: impl FnOnce() -> Result<(), E>,
    ) -> Result<StepTimes, E> {
        *self.lock() = (kernels.clone(), (timing == Timing::Calls).then(TimedCalls::default));
        self.synchronize()?;
        let start = Instant::now();
        step()?;
        self.synchronize()?;
        let seconds = start.elapsed().as_secs_f64();
        let TimedCalls { calls, labels, .. } = self.lock().1.take().unwrap_or_default();
        Ok(StepTimes { seconds, calls, labels })
    }

    fn lock(&self) -> MutexGuard<'_, (Arc<dyn Kernels>, Option<TimedCalls>)> {
        self.step.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `run` on the current kernels, and records its time if it is a known `call`.
    fn pass_on<R>(
        &self,
        call: Option<Call>,
        run: impl FnOnce(&dyn Kernels) -> Result<R, OpError>,
    ) -> Result<R, OpError> {
        let kernels = self.lock().0.clone();
        let Some(Call(mut kind, work)) = call else { return run(kernels.as_ref()) };
        let mut run = Some(run);
        let mut result = None;
        let took = kernels.time(&mut || {
            result = run.take().map(|run| run(kernels.as_ref())).transpose()?;
            Ok(())
        })?;
        if let Some(TimedCalls { calls, labels, label }) = &mut self.lock().1 {
            match *label {
                Some(MUON_LABEL) => kind.caller = Caller::Muon,
                label => labels.entry(kind.clone()).or_default().extend(label),
            }
            let (total, seconds) = calls.entry(kind).or_default();
            total.calls += work.calls;
            total.flops += work.flops;
            total.bytes += work.bytes;
            *seconds += took.as_secs_f64();
        }
        Ok(result.expect("`time` runs its work"))
    }
}

/// One call. Its bytes and FLOPs follow the conventions of [`neuroshard_kernels::cases`].
struct Call(CallKind, Work);

impl Call {
    /// A call that reads or writes each of `tensors`. One that it changes is listed twice.
    fn new(op: &str, pass: &str, tensors: &[View<'_>]) -> Self {
        let kind = CallKind::new(op, pass, String::new());
        let bytes = tensors.iter().map(View::size_bytes).sum();
        Self(kind, Work { calls: 1, ..Work::default() }).plus_bytes(bytes)
    }

    fn plus_bytes(mut self, bytes: usize) -> Self {
        self.1.bytes += bytes as u64;
        self
    }

    fn with_shape(mut self, shape: &[usize]) -> Self {
        self.0.shape = Vec::from_iter(shape.iter().map(usize::to_string)).join("x");
        self
    }

    /// A call whose shape is that of the first of its `tensors`.
    fn on_rows(op: &str, pass: &str, tensors: &[View<'_>]) -> Self {
        Self::new(op, pass, tensors).with_shape(&tensors[0].shape())
    }

    /// The first two tensors are `(N, I)` and `(N, O)`, and a third is `(O, I)`.
    fn matmul(pass: &str, tensors: &[View<'_>]) -> Self {
        let shape = [tensors[0].shape()[0], tensors[0].shape()[1], tensors[1].shape()[1]];
        let mut call = Self::new("matmul", pass, tensors).with_shape(&shape);
        call.1.flops = (2 * shape.iter().product::<usize>()) as u64;
        call
    }

    /// If a matmul overwrites its output with `a` times its own transpose, a CPU computes only one
    /// triangle of it, whose side is `n`. A GPU computes the square.
    fn or_triangle(mut self, [a, b]: [View<'_>; 2], n: usize, start: AccumulatorInit) -> Self {
        let is_same = a.host_bytes().zip(b.host_bytes()).is_some_and(|(a, b)| std::ptr::eq(a, b));
        if is_same && a.shape() == b.shape() && start == AccumulatorInit::Zero {
            self.1.flops = ((n + 1) * a.shape().len()) as u64;
            self.1.bytes -= b.size_bytes() as u64;
        }
        self
    }

    /// `factor` is the FLOPs for each element of a head, each query, and each key of its sequence.
    fn attention(pass: &str, factor: usize, e: attention::Extents, tensors: &[View<'_>]) -> Self {
        let shape = [e.sequences, e.seq_len, e.heads, e.kv_heads, e.head_dim];
        let mut call = Self::new("attention", pass, tensors).with_shape(&shape);
        call.1.flops = (factor * e.rows() * e.seq_len * e.heads * e.head_dim) as u64;
        call
    }
}

/// Writes methods that pass their call on. Each ends with the [`Call`] that describes it, which is
/// evaluated only if it is timed.
macro_rules! profile {
    ($($method:ident($($arg:ident: $type:ty),*) -> $result:ty = $call:expr;)*) => {$(
        fn $method(&self, $($arg: $type),*) -> Result<$result, OpError> {
            let is_timed = self.lock().1.is_some();
            let call = is_timed.then(|| $call);
            self.pass_on(call, |kernels| kernels.$method($($arg),*))
        }
    )*};
}

impl matmul::Kernel for Profiler {
    profile! {
        matmul_forward(a: matmul::Forward<'_>, start: AccumulatorInit) -> () =
            Call::matmul("forward", &[a.inp, a.out.as_view(), a.weight])
                .or_triangle([a.inp, a.weight], a.inp.shape()[0], start);
        matmul_forward_packed(a: matmul::ForwardPacked<'_>, start: AccumulatorInit) -> () =
            Call::matmul("forward_packed", &[a.inp, a.out.as_view()])
                .plus_bytes(a.weight.shape()[0] * a.inp.rows(0..1).size_bytes());
        matmul_backward_input(a: matmul::BackwardInput<'_>) -> () =
            Call::matmul("backward_input", &[a.dinp.as_view(), a.dout, a.weight]);
        matmul_backward_weight(a: matmul::BackwardWeight<'_>) -> () =
            Call::matmul("backward_weight", &[a.inp, a.dout, a.dweight.as_view()])
                .or_triangle([a.inp, a.dout], a.inp.shape()[1], a.start);
    }

    /// Packing is no part of a step, so whoever packs uses the kernels of the step directly.
    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError> {
        self.device.matmul_packer(specs, precision)
    }
}

impl operand::Kernel for Profiler {
    profile! {
        operand_prepare(a: operand::Prepare<'_>) -> () =
            Call::on_rows("matmul", "prepare", &vec![a.inp; 1 + a.outputs().count()]);
        operand_multiply(a: operand::Multiply<'_>) -> () = {
            let out = a.out.as_view();
            let [left, right] = a.operands.map(|it| it.plain());
            match a.product {
                Product::Forward(_) => Call::matmul("forward", &[left, out, right]),
                Product::BackwardInput => Call::matmul("backward_input", &[out, left, right]),
                Product::BackwardWeight(_) => Call::matmul("backward_weight", &[right, left, out]),
            }
        };
    }

    fn operand_len(&self, precision: Profile, shape: [usize; 2]) -> usize {
        self.device.operand_len(precision, shape)
    }
}

impl attention::Kernel for Profiler {
    profile! {
        attention_forward(a: attention::Forward<'_>) -> () =
            Call::attention("forward", 2, a.extents, &[a.out.as_view(), a.lse.as_view(), a.qkv]);
        attention_backward(a: attention::Backward<'_>) -> () =
            Call::attention("backward", 5, a.extents, &[a.qkv, a.qkv, a.dout, a.out, a.lse]);
        attention_forward_varlen(a: attention::Forward<'_>, lengths: &[usize]) -> () =
            Call::new("attention", "forward_varlen", &[a.out.as_view(), a.lse.as_view(), a.qkv]);
        attention_backward_varlen(a: attention::Backward<'_>, lengths: &[usize]) -> () =
            Call::new("attention", "backward_varlen", &[a.qkv, a.qkv, a.dout, a.out, a.lse]);
        attention_decode(a: attention::Decode<'_>) -> () = {
            let keys: usize = a.sequences.iter().map(|it| it.positions.end).sum();
            let key_bytes = 2 * a.kv_heads * a.head_dim * a.qkv.dtype().size_bytes();
            Call::new("attention", "decode", &[a.out.as_view(), a.qkv]).plus_bytes(keys * key_bytes)
        };
    }
}

impl rmsnorm::Kernel for Profiler {
    profile! {
        rmsnorm_forward(a: rmsnorm::Forward<'_>) -> () =
            Call::on_rows("rmsnorm", "forward", &[a.inp, a.out.as_view()]);
        rmsnorm_forward_residual(a: rmsnorm::ForwardResidual<'_>) -> () =
            Call::on_rows("rmsnorm", "forward_residual", &[a.inp, a.inp, a.residual, a.residual]);
        rmsnorm_backward(a: rmsnorm::Backward<'_>) -> () =
            Call::on_rows("rmsnorm", "backward", &[a.inp, a.inp, a.inp, a.dout]);
        rmsnorm_backward_in_parts(a: rmsnorm::Backward<'_>, parts: usize) -> () =
            Call::on_rows("rmsnorm", "backward", &[a.inp, a.inp, a.inp, a.dout]);
    }
}

impl rope::Kernel for Profiler {
    profile! {
        rope_rotate(a: rope::Rotate<'_>) -> () = {
            let rotated = a.x.shape()[0] * a.heads * 2 * a.cos.shape()[1];
            Call::new("rope", "rotate", &[]).plus_bytes(2 * rotated * a.x.dtype().size_bytes())
        };
    }
}

impl swiglu::Kernel for Profiler {
    profile! {
        swiglu_forward(a: swiglu::Forward<'_>) -> () =
            Call::on_rows("swiglu", "forward", &[a.out.as_view(), a.inp]);
        swiglu_backward(a: swiglu::Backward<'_>) -> () =
            Call::on_rows("swiglu", "backward", &[a.dout, a.dinp.as_view(), a.inp]);
    }
}

impl cross_entropy::Kernel for Profiler {
    profile! {
        cross_entropy_forward(a: cross_entropy::Forward<'_>) -> () =
            Call::on_rows("cross_entropy", "forward", &[a.logits]);
        cross_entropy_forward_backward(a: cross_entropy::ForwardBackward<'_>) -> () =
            Call::on_rows("cross_entropy", "forward_backward", &[a.logits.as_view(); 2]);
    }
}

impl embedding::Kernel for Profiler {
    profile! {
        embedding_forward(a: embedding::Forward<'_>) -> () =
            Call::new("embedding", "forward", &[a.out.as_view()]);
        embedding_forward_packed(a: embedding::ForwardPacked<'_>) -> () =
            Call::new("embedding", "forward", &[a.out.as_view()]);
        embedding_backward(a: embedding::Backward<'_>) -> () =
            Call::new("embedding", "backward", &[a.dout]);
    }
}

impl adamw::Kernel for Profiler {
    profile! {
        adamw_update(
            tensors: &mut [adamw::Tensors<'_>],
            scalars: &adamw::Scalars,
            checksum: Option<adamw::RunningChecksum<'_>>
        ) -> () = {
            let copy_bytes = |it: &ViewMut<'_>| it.as_view().size_bytes();
            let bytes = |it: &adamw::Tensors<'_>| {
                7 * it.grad.size_bytes() + it.copy.as_ref().map_or(0, copy_bytes)
            };
            Call::new("adamw", "update", &[]).plus_bytes(tensors.iter().map(bytes).sum())
        };
    }
}

impl norm::Kernel for Profiler {
    profile! {
        norm_block_sums(sums: &mut [f32], tensors: &[View<'_>]) -> () =
            Call::new("norm", "block_sums", tensors);
    }
}

impl elementwise::Kernel for Profiler {
    profile! {
        elementwise_fill(out: ViewMut<'_>, value: f32) -> () =
            Call::new("elementwise", "fill", &[out.as_view()]);
        elementwise_copy(out: ViewMut<'_>, inp: View<'_>) -> () =
            Call::new("elementwise", "copy", &[inp; 2]);
        elementwise_add(out: ViewMut<'_>, inp: View<'_>) -> () =
            Call::new("elementwise", "add", &[inp; 3]);
        elementwise_round(out: ViewMut<'_>, inp: View<'_>) -> () =
            Call::new("elementwise", "round", &[out.as_view(), inp]);
        elementwise_widen(out: ViewMut<'_>, inp: View<'_>) -> () =
            Call::new("elementwise", "widen", &[out.as_view(), inp]);
        elementwise_first_non_finite(inp: View<'_>) -> Option<usize> =
            Call::new("elementwise", "first_non_finite", &[inp]);
    }
}

impl blas::Kernel for Profiler {
    profile! {
        blas_scale(out: ViewMut<'_>, factor: f32) -> () =
            Call::new("blas", "scale", &[out.as_view(); 2]);
        blas_add_scaled(out: ViewMut<'_>, inp: View<'_>, factor: f32) -> () =
            Call::new("blas", "add_scaled", &[inp; 3]);
        blas_copy_strided(a: blas::StridedCopy<'_>) -> () = Call::new("blas", "copy_strided", &[])
            .plus_bytes(2 * a.rows * a.columns * a.inp.dtype().size_bytes());
    }
}

impl digest::Kernel for Profiler {
    profile! {
        digest_subtrees(a: digest::Subtrees<'_>) -> () = Call::new("digest", "subtrees", &[a.inp]);
        digest_checksum(a: digest::Checksum<'_>) -> () = Call::new("digest", "checksum", &[a.inp]);
    }
}

impl cut::Kernel for Profiler {
    profile! {
        cut_round(x: ViewMut<'_>) -> () = Call::on_rows("cut", "round", &[x.as_view(); 2]);
        cut_pack(packed: &mut [u8], inp: View<'_>) -> () = Call::on_rows("cut", "pack", &[inp]);
        cut_unpack(out: ViewMut<'_>, packed: &[u8]) -> () =
            Call::on_rows("cut", "unpack", &[out.as_view()]);
    }
}

impl quantize::Kernel for Profiler {
    profile! {
        quantize_group_sums(sums: &mut [f64], inp: View<'_>, quantizer: Quantizer) -> () =
            Call::new("quantize", "group_sums", &[inp]);
        quantize_pack(codes: &mut [u8], a: quantize::PackCodes<'_>) -> () =
            Call::new("quantize", "pack", &[a.values.as_view(); 2]);
    }
}

/// Writes methods that are the device's.
macro_rules! delegate {
    ($($method:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $method(&self, $($arg: $type),*) -> $result {
            self.device.$method($($arg),*)
        }
    )*};
}

impl Kernels for Profiler {
    fn set_label(&self, label: Option<&'static str>) {
        if let Some(timed) = &mut self.lock().1 {
            timed.label = label;
        }
    }

    delegate! {
        describe() -> String;
        zeros(dtype: DType, shape: &[usize]) -> Result<Tensor, OpError>;
        peak_flops(precision: Profile) -> f64;
        as_any_device() -> Option<&dyn Any>;
        memory() -> Option<DeviceMemory>;
        device_type() -> DeviceType;
        run_in_pool(work: &mut (dyn FnMut() + Send)) -> ();
        flush() -> Result<(), OpError>;
        synchronize() -> Result<(), OpError>;
        time(work: &mut dyn FnMut() -> Result<(), OpError>) -> Result<Duration, OpError>;
        cache_bytes() -> usize;
        measure_copy_bandwidth(out: ViewMut<'_>, inp: View<'_>) -> Result<f64, OpError>;
        measure_flops(precision: Profile) -> Result<f64, OpError>;
    }
}
