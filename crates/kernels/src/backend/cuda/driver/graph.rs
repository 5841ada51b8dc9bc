//! CUDA graphs: recorded work, captured from a stream.

use std::sync::Arc;

use cudarc::driver::sys;

use super::calls::{self, output};
use super::context::Context;
use super::handle::Handle;
use super::{DEFAULT_PRIORITY, Gpu, gate};
use crate::backend::cuda::device::{CudaDevice, CudaError, Work};

/// A graph that can be launched.
#[derive(Debug)]
pub(super) struct Graph(Handle<sys::CUgraphExec_st>);

impl Graph {
    /// Creates a graph of `work`, without running it.
    pub fn capture(context: &Arc<Context>, work: &[Work]) -> Result<Self, CudaError> {
        let _gate = gate::begin_allocation();
        // A capture records whatever any thread adds to its stream, so it has one of its own.
        let gpu = Gpu::with_context(context.clone(), DEFAULT_PRIORITY)?;
        // Find all kernels first, because a capture does not allow calls that load something.
        for work in work {
            if let Work::Launch { kernel, shared_bytes, .. } = work {
                context.function(kernel, *shared_bytes)?;
            }
        }
        let stream = gpu.stream.raw();
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
        // SAFETY: the stream is alive.
        let begun = unsafe { calls::cuStreamBeginCapture_v2(stream, mode) };
        begun.map_err(|e| context.error("cuStreamBeginCapture", e))?;
        let outcome = gpu.run(work);
        // End the capture even after an error: until then the stream accepts no other work.
        // SAFETY: the stream is alive, and in capture.
        let captured = unsafe { output(|out| calls::cuStreamEndCapture(stream, out)) };
        // SAFETY: the graph has just been created in this context.
        let graph = captured.map(|raw| unsafe { Handle::new(context, raw, calls::cuGraphDestroy) });
        outcome?;
        let graph = graph.map_err(|e| context.error("cuStreamEndCapture", e))?;
        let mut exec = std::ptr::null_mut();
        // SAFETY: there is space for one handle, and the graph is alive.
        let made = unsafe { calls::cuGraphInstantiateWithFlags(&mut exec, graph.raw(), 0) };
        made.map_err(|e| context.error("cuGraphInstantiate", e))?;
        // SAFETY: it has just been created in this context. The driver finishes a running launch
        // before it destroys it.
        Ok(Self(unsafe {
            Handle::new(context, exec, |exec| {
                let _gate = gate::begin_allocation();
                calls::cuGraphExecDestroy(exec)
            })
        }))
    }

    /// Runs the graph on `stream`.
    pub fn launch(&self, stream: sys::CUstream) -> Result<(), CudaError> {
        // SAFETY: graph and stream are alive. The launchers guaranteed the memory accesses when the
        // work first ran.
        let launched = unsafe { calls::cuGraphLaunch(self.0.raw(), stream) };
        let context = self.0.context();
        context.note_launch("(in a graph)");
        launched.map_err(|e| context.error("cuGraphLaunch", e))
    }
}
