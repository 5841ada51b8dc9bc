//! A plan: one algorithm of cuBLASLt for one matmul.

use std::ffi::c_void;
use std::fmt;
use std::sync::Arc;

use super::calls::{self, HeuristicResult, SUCCESS};
use super::error::Error;
use super::session::{MatmulDescription, Session};
use super::shape::GemmShape;
use crate::backend::cuda::device::{CudaError, DeviceAddress, LibraryWork};
use crate::ops::matmul::AccumulatorInit;

/// An algorithm for a matmul. Its addresses are those of out, A, B and the workspace.
pub struct MatmulPlan {
    session: Arc<Session>,
    matmul: Arc<MatmulDescription>,
    found: HeuristicResult,
    /// The factor (beta) of the old output: 0 or 1.
    beta: f32,
    words: String,
}

impl MatmulPlan {
    /// Plans for `shape`, in the order of the library's heuristics. Algorithms in which several
    /// blocks sum one output are removed: their bits would depend on the number of blocks (split k)
    /// or on the order in which they finish.
    pub fn candidates(
        session: &Arc<Session>,
        shape: &GemmShape,
        workspace_bytes: usize,
    ) -> Result<Vec<Self>, Error> {
        let matmul = Arc::new(MatmulDescription::new(session.lt(), shape)?);
        let all = session.heuristics(&matmul, workspace_bytes)?;
        let beta = if shape.start == AccumulatorInit::Existing { 1.0 } else { 0.0 };
        let mut plans = Vec::new();
        for found in &all {
            if found.state == SUCCESS
                && found.workspace_bytes <= workspace_bytes
                && is_one_chain(session, found)?
            {
                let (session, matmul) = (session.clone(), matmul.clone());
                let words = describe_algorithm(&session, found)?;
                plans.push(Self { session, matmul, found: *found, beta, words });
            }
        }
        if plans.is_empty() {
            let matmul = shape.to_string();
            return Err(Error::NoAlgorithm { matmul, refused: all.len() });
        }
        Ok(plans)
    }

    fn try_enqueue(&self, stream: u64, at: &[DeviceAddress; 4]) -> Result<(), Error> {
        let [out, a, b, workspace] = at.map(|address| pointer(address.0));
        let (operation, [x, y, layout]) = self.matmul.objects();
        let one = 1.0f32;
        let lt = self.session.lt();
        // SAFETY: all objects are alive. By the contract of `CudaDevice::call_library`, the
        // addresses are those of matrices with the sizes in `matmul`, and of a workspace as large
        // as `candidates` was given. C and D may be the same matrix with the same layout.
        let status = unsafe {
            (lt.calls.matmul)(
                self.session.handle(),
                operation,
                (&raw const one).cast(),
                b,
                x,
                a,
                y,
                (&raw const self.beta).cast(),
                out,
                layout,
                out,
                layout,
                &self.found.algorithm,
                workspace,
                self.found.workspace_bytes,
                pointer(stream),
            )
        };
        lt.check("cublasLtMatmul", status)
    }
}

impl LibraryWork for MatmulPlan {
    fn enqueue(&self, stream: u64, at: &[DeviceAddress; 4]) -> Result<(), CudaError> {
        self.try_enqueue(stream, at).map_err(|error| match error {
            Error::Call { call, status, cause } => {
                let cause = format!("{cause} (status {status}); {self}");
                CudaError::Library { call, cause }
            }
            other => CudaError::Library { call: "cuBLASLt", cause: other.to_string() },
        })
    }
}

impl fmt::Display for MatmulPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cuBLASLt {}, {}", self.session.lt().version(), self.words)
    }
}

impl fmt::Debug for MatmulPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plan({self})")
    }
}

/// Whether the library reports that one block sums each output. Stream-K algorithms split k without
/// reporting it; the probe catches those.
fn is_one_chain(session: &Session, found: &HeuristicResult) -> Result<bool, Error> {
    let splits = i32::from_ne_bytes(session.config(found, calls::CONFIG_SPLIT_K)?);
    let reduction = u32::from_ne_bytes(session.config(found, calls::CONFIG_REDUCTION)?);
    Ok(splits <= 1 && reduction == calls::NO_REDUCTION)
}

/// The library's numbers for an algorithm.
fn describe_algorithm(session: &Session, found: &HeuristicResult) -> Result<String, Error> {
    let [id, tile, stages] = [calls::CONFIG_ID, calls::CONFIG_TILE, calls::CONFIG_STAGES];
    let number = |attribute| session.config(found, attribute).map(u32::from_ne_bytes);
    Ok(format!("algorithm {}, tile {}, stages {}", number(id)?, number(tile)?, number(stages)?))
}

/// A device address or a stream, as the library's type.
fn pointer(address: u64) -> *mut c_void {
    std::ptr::with_exposed_provenance_mut(address as usize)
}
