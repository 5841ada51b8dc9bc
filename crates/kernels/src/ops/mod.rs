//! Defines the operations. The module `backend` implements them.
//!
//! Each operation has one file with its formula, source, shapes, and the summation order. Callers
//! use the checked functions (`rmsnorm::forward`, …). Backends implement the trait `Kernel` of each
//! operation. `docs/internals/arithmetic.md` defines every result bitwise.
//!
//! `run_in_pool` runs many operations on the threads of the kernels. A training step uses it,
//! because waking a thread for each operation took a tenth of a step of the preset `nano`.

pub mod adamw;
pub mod attention;
pub mod blas;
pub mod cross_entropy;
pub mod cut;
pub mod digest;
pub mod elementwise;
pub mod embedding;
pub mod matmul;
pub mod norm;
pub mod operand;
pub mod packing;
mod profile;
pub mod quantize;
pub mod rmsnorm;
pub mod rope;
pub mod swiglu;

use std::any::Any;
use std::fmt::Debug;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, Section};

pub use self::profile::{OperandFormat, Profile};
use crate::tensor::{DType, Element, Tensor, View, ViewMut};

/// All operations of the model, on one device.
///
/// Callers use the checked functions (`rmsnorm::forward`, …), not these methods.
pub trait Kernels:
    Debug
    + Send
    + Sync
    + adamw::Kernel
    + attention::Kernel
    + blas::Kernel
    + cross_entropy::Kernel
    + cut::Kernel
    + digest::Kernel
    + elementwise::Kernel
    + embedding::Kernel
    + matmul::Kernel
    + norm::Kernel
    + operand::Kernel
    + quantize::Kernel
    + rmsnorm::Kernel
    + rope::Kernel
    + swiglu::Kernel
{
    /// The device, for logs: `cpu avx512, 2 threads`.
    fn describe(&self) -> String;
    fn device_type(&self) -> DeviceType;
    /// A tensor of zeros in the memory of the device.
    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError>;
    /// The peak FLOP/s of matmuls of `precision`, for model FLOP utilization (PaLM, Chowdhery et
    /// al. 2022, appendix B). It is the manufacturer's number, or measured.
    fn peak_flops(&self, precision: Profile) -> f64;
    /// The concrete type, for collectives in device memory. `None` if tensors are in host memory.
    fn as_any_device(&self) -> Option<&dyn Any> {
        None
    }
    /// The memory of the device. `None` if this is host memory.
    fn memory(&self) -> Option<DeviceMemory> {
        None
    }
    /// Implements [`run_in_pool`].
    fn run_in_pool(&self, work: &mut (dyn FnMut() + Send)) {
        work();
    }
    /// Implements [`with_label`].
    fn set_label(&self, _label: Option<&'static str>) {}
    /// Starts deferred work without waiting for it. Call it before waiting for another rank, or a
    /// GPU idles meanwhile.
    fn flush(&self) -> Result<(), OpError> {
        Ok(())
    }
    /// Waits until all work is done.
    fn synchronize(&self) -> Result<(), OpError> {
        Ok(())
    }
    /// The time of `work` on the device. It starts when all earlier work is done.
    fn time(&self, work: &mut dyn FnMut() -> Result<(), OpError>) -> Result<Duration, OpError> {
        self.synchronize()?;
        let start = Instant::now();
        work()?;
        self.synchronize()?;
        Ok(start.elapsed())
    }
    /// Size of the largest cache in bytes, or more.
    fn cache_bytes(&self) -> usize {
        128 << 20
    }
    /// Bytes read plus bytes written per second by the fastest copy from `inp` to `out`. Both are
    /// f32 and have the same shape. This is the roof for memory-bound operations.
    fn measure_copy_bandwidth(&self, mut out: ViewMut<'_>, inp: View<'_>) -> Result<f64, OpError> {
        let bytes = 2 * inp.size_bytes();
        let copy = &mut || self.elementwise_copy(out.reborrow(), inp);
        Ok(bytes as f64 / self.time(copy)?.as_secs_f64())
    }
    /// In-register multiply-add FLOP/s for `precision`: the roof for matmuls.
    fn measure_flops(&self, precision: Profile) -> Result<f64, OpError> {
        Ok(self.peak_flops(precision))
    }
}

impl dyn Kernels + '_ {
    /// Whether its tensors are outside of host memory.
    pub fn is_gpu(&self) -> bool {
        self.device_type() == DeviceType::Gpu
    }
}

/// Runs `work`, which calls many operations. On the CPU it runs on a thread of the pool, so that no
/// thread must be woken for each operation.
pub fn run_in_pool<R: Send>(kernels: &dyn Kernels, work: impl FnOnce() -> R + Send) -> R {
    let mut work = Some(work);
    let mut result = None;
    kernels.run_in_pool(&mut || {
        if let Some(work) = work.take() {
            result = Some(work());
        }
    });
    match result {
        Some(result) => result,
        None => unreachable!("`run_in_pool` runs its work"),
    }
}

/// Runs `work`, and tells a profiler that its operations belong to `label`, such as `qkv`.
pub fn with_label<R>(kernels: &dyn Kernels, label: &'static str, work: impl FnOnce() -> R) -> R {
    kernels.set_label(Some(label));
    let result = work();
    kernels.set_label(None);
    result
}

/// The current memory use of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceMemory {
    /// The device's PCI address, for messages.
    pub bus_id: String,
    /// Identifies the device in all processes.
    pub uuid: u128,
    /// Free memory.
    pub free_bytes: u64,
}

/// Where a backend computes, and keeps its tensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceType {
    Cpu,
    Gpu,
}

/// Errors of operations.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpError {
    /// An argument has a wrong shape.
    #[error("{what}: expected shape {want:?}, got {got:?}")]
    Shape {
        /// Operation and argument, such as `rmsnorm::forward out`.
        what: &'static str,
        want: Vec<usize>,
        got: Vec<usize>,
    },
    /// An argument has a wrong element type, or is on the wrong device.
    #[error("{what}: expected {want:?} elements on this device, got {got:?}")]
    DTypeOrDevice {
        /// Operation and argument.
        what: &'static str,
        want: DType,
        got: DType,
    },
    /// A size or another argument breaks a rule of the operation.
    #[error("{what}: {why}")]
    Extent {
        /// Operation and argument.
        what: &'static str,
        /// The rule.
        why: String,
    },
    /// The device has no kernel for this operation in this profile.
    #[error("{what}: this device has no kernel for the {} profile", precision.name())]
    Unsupported {
        /// The operation.
        what: &'static str,
        precision: Profile,
    },
    /// A token is not in the vocabulary.
    #[error("{what}: token {token} at position {index} is outside the vocabulary of {vocab}")]
    Token {
        /// Operation and argument.
        what: &'static str,
        /// Row of the token.
        index: usize,
        token: u32,
        vocab: usize,
    },
    /// An allocation failed.
    #[error("cannot allocate {bytes} bytes on {device}")]
    Memory {
        /// Requested bytes.
        bytes: usize,
        device: String,
    },
    /// The device failed.
    #[error("{op}: launch failed: {cause}")]
    Launch {
        op: &'static str,
        /// The driver's error message.
        cause: String,
    },
}

impl Diagnose for OpError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Memory { .. } => Diagnostic::new(self).see(Section::Memory),
            _ => Diagnostic::new(self),
        }
    }
}

/// Checks one argument's shape.
pub(crate) fn expect_shape(
    what: &'static str,
    got: &[usize],
    want: &[usize],
) -> Result<(), OpError> {
    if got == want {
        return Ok(());
    }
    Err(OpError::Shape { what, want: want.to_vec(), got: got.to_vec() })
}

/// Checks one argument's element type.
pub(crate) fn expect_dtype(what: &'static str, got: DType, want: DType) -> Result<(), OpError> {
    if got == want { Ok(()) } else { Err(OpError::DTypeOrDevice { what, want, got }) }
}

/// Checks the type of an activation: f32 or bf16. The formulas depend on it.
pub(crate) fn expect_activation(what: &'static str, got: DType) -> Result<DType, OpError> {
    match got {
        DType::F32 | DType::Bf16 => Ok(got),
        DType::U32 => Err(OpError::DTypeOrDevice { what, want: DType::F32, got }),
    }
}

/// Checks the type of a residual stream: f32, or that of the other activations.
pub(crate) fn expect_stream(
    what: &'static str,
    got: DType,
    activation: DType,
) -> Result<DType, OpError> {
    if got != DType::F32 {
        expect_dtype(what, got, activation)?;
    }
    Ok(got)
}

/// The two sizes of a matrix argument.
pub(crate) fn expect_matrix(what: &'static str, shape: &[usize]) -> Result<[usize; 2], OpError> {
    match *shape {
        [rows, columns] => Ok([rows, columns]),
        _ => Err(OpError::Shape { what, want: vec![0, 0], got: shape.to_vec() }),
    }
}

/// The elements of an argument in host memory, for backends on the host.
pub(crate) fn host_slice<'a, E: Element>(
    what: &'static str,
    view: View<'a>,
) -> Result<&'a [E], OpError> {
    let got = view.dtype();
    view.host().ok_or(OpError::DTypeOrDevice { what, want: E::DTYPE, got })
}

/// The elements of an argument in host memory, for backends on the host.
pub(crate) fn host_slice_mut<'a, E: Element>(
    what: &'static str,
    view: ViewMut<'a>,
) -> Result<&'a mut [E], OpError> {
    let got = view.dtype();
    view.host().ok_or(OpError::DTypeOrDevice { what, want: E::DTYPE, got })
}

/// Checks that all tokens are below `vocab`, for backends that can read the tokens.
pub(crate) fn expect_tokens(
    what: &'static str,
    tokens: &[u32],
    vocab: usize,
) -> Result<(), OpError> {
    match tokens.iter().position(|&t| t as usize >= vocab) {
        None => Ok(()),
        Some(index) => Err(OpError::Token { what, index, token: tokens[index], vocab }),
    }
}
