//! CUDA graphs: recorded work, captured from a stream.

use cudarc::driver::{result, sys};

use super::context::Context;
use super::{Gpu, gate};
use crate::backend::cuda::device::{CudaDevice, CudaError, Work};

/// A graph that can be launched.
#[derive(Debug)]
pub(super) struct Graph(sys::CUgraphExec);

// SAFETY: the driver accepts a graph from any thread. A mutex allows one launch at a time.
unsafe impl Send for Graph {}

impl Graph {
    /// Creates a graph of `work`, without running it.
    pub fn capture(gpu: &Gpu, work: &[Work]) -> Result<Self, CudaError> {
        // Find all kernels first, because a capture does not allow calls that load something.
        for work in work {
            if let Work::Launch { kernel, shared_bytes, .. } = work {
                gpu.context.function(kernel, *shared_bytes)?;
            }
        }
        let context = &gpu.context;
        let stream = gpu.stream.0;
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;
        // SAFETY: the stream is alive.
        let begun = unsafe { result::stream::begin_capture(stream, mode) };
        begun.map_err(|e| context.error("cuStreamBeginCapture", e))?;
        let outcome = gpu.run(work);
        // End the capture even after an error: until then the stream accepts no other work.
        // SAFETY: the stream is alive, and in capture.
        let captured = unsafe { result::stream::end_capture(stream) };
        outcome?;
        let graph = captured.map_err(|e| context.error("cuStreamEndCapture", e))?;
        let mut exec = std::ptr::null_mut();
        let _gate = gate::begin_allocation();
        // SAFETY: there is space for one handle, and the graph exists. It is not needed afterwards.
        let made = unsafe {
            let made = sys::cuGraphInstantiateWithFlags(&mut exec, graph, 0).result();
            let _ = result::graph::destroy(graph);
            made
        };
        made.map_err(|e| context.error("cuGraphInstantiate", e))?;
        Ok(Self(exec))
    }

    /// Runs the graph on `stream`.
    pub fn launch(&self, context: &Context, stream: sys::CUstream) -> Result<(), CudaError> {
        // SAFETY: graph and stream are alive. The launchers guaranteed the memory accesses when the
        // work first ran.
        let launched = unsafe { result::graph::launch(self.0, stream) };
        context.note_launch("(in a graph)");
        launched.map_err(|e| context.error("cuGraphLaunch", e))
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        let _gate = gate::begin_allocation();
        // SAFETY: `capture` made it, and it is not used again. The driver finishes a running
        // launch.
        let _ = unsafe { result::graph::exec_destroy(self.0) };
    }
}
