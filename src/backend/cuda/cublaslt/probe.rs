//! Checks that a plan is bitwise identical to our own kernel, on the same device and shape.

use std::sync::Arc;
use std::time::Duration;

use super::numbers::{Factor, Numbers, old_output};
use super::plan::MatmulPlan;
use super::shape::GemmShape;
use crate::backend::cuda::Cuda;
use crate::backend::cuda::buffer::Buffer;
use crate::backend::cuda::device::{CudaError, DeviceAddress, LibraryCall};
use crate::backend::cuda::matmul::Gemm;
use crate::ops::OpError;
use crate::ops::digest::SUBTREE_BYTES;

/// Memory for a matmul of these sizes.
pub(super) struct Probe<'a> {
    cuda: &'a Cuda,
    op: &'static str,
    shape: GemmShape,
    a: Buffer,
    b: Buffer,
    /// The initial content of `out`, restored before each test to erase earlier results.
    before: Buffer,
    out: Buffer,
    workspace: DeviceAddress,
}

/// The result of a test.
pub(super) struct ProbeResult {
    /// The first plan that matches bitwise.
    pub plan: Option<Arc<MatmulPlan>>,
    /// Why the plans before it (or all plans) failed.
    pub refused: Vec<String>,
}

impl<'a> Probe<'a> {
    /// Allocates the memory. Returns `None` if there is not enough.
    pub fn new(
        cuda: &'a Cuda,
        op: &'static str,
        shape: GemmShape,
        workspace: DeviceAddress,
    ) -> Result<Option<Self>, OpError> {
        let [m, n, k] = shape.extents;
        let alloc = |bytes| match cuda.device.alloc(bytes) {
            Ok(address) => Ok(Some(Buffer::new(cuda.device.clone(), address))),
            Err(CudaError::OutOfMemory { .. }) => Ok(None),
            Err(error) => Err(cuda.op_error(op, error)),
        };
        // The hash needs whole subtrees.
        let out_bytes = shape.out_bytes().next_multiple_of(SUBTREE_BYTES);
        let (Some(a), Some(b)) = (alloc(2 * m * k)?, alloc(2 * n * k)?) else { return Ok(None) };
        let (Some(before), Some(out)) = (alloc(out_bytes)?, alloc(out_bytes)?) else {
            return Ok(None);
        };
        let written = cuda.device.write(before.address(), &old_output(shape.out_bytes()));
        written.map_err(|error| cuda.op_error(op, error))?;
        Ok(Some(Self { cuda, op, shape, a, b, before, out, workspace }))
    }

    /// The matmul, with the addresses of this memory.
    fn gemm(&self) -> Gemm {
        let (out, a, b) = (self.out.address(), self.a.address(), self.b.address());
        Gemm {
            out,
            a,
            b,
            extents: self.shape.extents,
            layout: self.shape.layout,
            start: self.shape.start,
        }
    }

    fn call(&self, plan: &Arc<MatmulPlan>) -> LibraryCall {
        let Gemm { out, a, b, .. } = self.gemm();
        LibraryCall { work: plan.clone(), addresses: [out, a, b, self.workspace] }
    }

    /// Returns the first of `plans` that matches on all kinds of inputs.
    pub fn run(&self, plans: Vec<MatmulPlan>) -> Result<ProbeResult, OpError> {
        let mut left: Vec<Arc<MatmulPlan>> = plans.into_iter().map(Arc::new).collect();
        let mut refused = Vec::new();
        for numbers in Numbers::ALL {
            if left.is_empty() {
                break;
            }
            self.fill(numbers)?;
            self.gemm().run_mma(self.cuda, self.op, true)?;
            let want = self.hash_and_restore()?;
            let mut right = Vec::new();
            for plan in left {
                match self.outcome_of(&plan)? {
                    Ok(got) if got == want => right.push(plan),
                    Ok(_) => refused.push(format!("{plan}: different bits ({numbers:?})")),
                    Err(error) => refused.push(error.to_string()),
                }
            }
            left = right;
        }
        Ok(ProbeResult { plan: left.into_iter().next(), refused })
    }

    /// Writes new operands, and the old content of `out`.
    fn fill(&self, numbers: Numbers) -> Result<(), OpError> {
        let [a, b] = self.gemm().operands();
        let [along_a, along_b] = self.shape.layout.along();
        for (factor, matrix, along) in [(Factor::A, a, along_a), (Factor::B, b, along_b)] {
            let bytes = numbers.fill(factor, &matrix, along);
            self.cuda
                .device
                .write(matrix.address, &bytes)
                .map_err(|error| self.cuda.op_error(self.op, error))?;
        }
        self.restore()
    }

    fn restore(&self) -> Result<(), OpError> {
        let (to, from) = (self.out.address(), self.before.address());
        let copied = self.cuda.device.copy(to, from, self.shape.out_bytes());
        copied.map_err(|error| self.cuda.op_error(self.op, error))
    }

    /// Returns the hash of `out`, and restores its old content.
    fn hash_and_restore(&self) -> Result<Vec<[u8; 32]>, OpError> {
        let mut values = vec![[0; 32]; self.shape.out_bytes().div_ceil(SUBTREE_BYTES)];
        self.cuda.digest_at(self.op, self.out.address(), &mut values, &[0; 32], 0)?;
        self.restore()?;
        Ok(values)
    }

    /// The result of `plan`, or the library's error. Errors of the device are returned as such.
    fn outcome_of(
        &self,
        plan: &Arc<MatmulPlan>,
    ) -> Result<Result<Vec<[u8; 32]>, CudaError>, OpError> {
        let device = &self.cuda.device;
        // Synchronize here, so that a failure is attributed to this plan.
        let issued = device.call_library(&self.call(plan)).and_then(|()| device.synchronize());
        match issued {
            Ok(()) => self.hash_and_restore().map(Ok),
            Err(error @ CudaError::Library { .. }) => {
                // If the device itself has failed, this call returns its error.
                device.synchronize().map_err(|error| self.cuda.op_error(self.op, error))?;
                self.restore()?;
                Ok(Err(error))
            }
            Err(error) => Err(self.cuda.op_error(self.op, error)),
        }
    }

    /// Median times of our kernel and of `plan`.
    pub fn times(&self, plan: &Arc<MatmulPlan>) -> Result<[Duration; 2], OpError> {
        let mut times: [Vec<Duration>; 2] = Default::default();
        for round in 0..=TIMED {
            for (which, times) in times.iter_mut().enumerate() {
                let mut outcome = Ok(());
                let took = self.cuda.device.time(&mut || {
                    outcome = match which {
                        0 => self.gemm().run_own_kernel(self.cuda, self.op),
                        _ => {
                            let issued = self.cuda.device.call_library(&self.call(plan));
                            issued.map_err(|error| self.cuda.op_error(self.op, error))
                        }
                    };
                });
                let took = took.map_err(|error| self.cuda.op_error(self.op, error));
                outcome?;
                // The first round is only a warm-up.
                if round > 0 {
                    times.push(took?);
                }
            }
        }
        Ok(times.map(|mut times| {
            times.sort();
            times[times.len() / 2]
        }))
    }
}

/// Number of measured rounds.
const TIMED: usize = 5;
