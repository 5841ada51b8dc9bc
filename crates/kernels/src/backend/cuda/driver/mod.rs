//! Implements [`CudaDevice`] with the CUDA driver: one context, its kernels, and a stream.
//!
//! libcuda is loaded at run time. [`Gpu::open`] first checks that it exists. Every failure after
//! that is a [`CudaError`]. It is tested against a stand-in (`tests/emulator/standin`), and has not
//! run on a GPU yet.

mod calls;
mod context;
mod detect;
mod error;
mod gate;
mod graph;
mod handle;
mod library;
mod parameter;
mod staging;

use std::collections::HashMap;
use std::ffi::c_void;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use calls::output;
use context::Context;
use cudarc::driver::sys;
pub use detect::{GpuInfo, detect_gpus};
pub(crate) use detect::{is_gpu_present, usable_gpu};
use error::lock;
pub use gate::{GateGuard, begin_allocation, begin_transfer};
use graph::Graph;
use handle::Handle;
use parameter::Parameter;
use staging::StagingBuffers;

use super::device::{
    CudaDevice, CudaError, DeviceAddress, Event, GraphId, Launch, Memory, Stream, Work,
};

/// A GPU with one stream.
#[derive(Debug)]
pub struct Gpu {
    context: Arc<Context>,
    stream: Handle<sys::CUstream_st>,
    staging: Mutex<StagingBuffers>,
    graphs: Mutex<HashMap<u64, Graph>>,
    next_graph: AtomicU64,
}

impl Gpu {
    /// Opens GPU `index` of those that this process can see.
    pub fn open(index: usize) -> Result<Self, CudaError> {
        Self::with_context(Arc::new(Context::open(index)?), DEFAULT_PRIORITY)
    }

    /// A new stream in `context`. Lower numbers have higher `priority`.
    fn with_context(context: Arc<Context>, priority: i32) -> Result<Self, CudaError> {
        context.bind()?;
        let flags = sys::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        let mut handle = std::ptr::null_mut();
        // SAFETY: there is space for one handle, and the context is bound.
        let created = unsafe { calls::cuStreamCreateWithPriority(&mut handle, flags, priority) };
        created.map_err(|e| context.error("cuStreamCreateWithPriority", e))?;
        // SAFETY: the stream has just been created in this context.
        let stream = unsafe { Handle::new(&context, handle, calls::cuStreamDestroy_v2) };
        Ok(Self {
            context,
            stream,
            staging: Mutex::default(),
            graphs: Mutex::default(),
            next_graph: AtomicU64::new(0),
        })
    }
}

impl Drop for Gpu {
    fn drop(&mut self) {
        // Running work uses the pinned buffers, and the kernels that the context unloads.
        let _ = self.synchronize();
    }
}

impl CudaDevice for Gpu {
    fn describe(&self) -> String {
        format!("cuda:{} {}", self.context.gpu.index, self.context.gpu.name)
    }

    fn compute_capability(&self) -> (u32, u32) {
        self.context.gpu.capability
    }

    fn has_warp_groups(&self) -> bool {
        self.context.has_warp_groups
    }

    fn multiprocessors(&self) -> usize {
        self.context.gpu.multiprocessors as usize
    }

    fn memory(&self) -> Result<Memory, CudaError> {
        self.context.bind()?;
        let [mut free, mut total] = [0; 2];
        // SAFETY: there is space for both numbers, and the context is bound.
        let asked = unsafe { calls::cuMemGetInfo_v2(&mut free, &mut total) };
        asked.map_err(|e| self.context.error("cuMemGetInfo", e))?;
        Ok(Memory { free_bytes: free as u64, total_bytes: total as u64 })
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes == 0 {
            return Ok(DeviceAddress::default());
        }
        self.context.bind()?;
        let _gate = begin_allocation();
        // SAFETY: the memory is cleared before anyone can read it.
        let address = match unsafe { output(|out| calls::cuMemAlloc_v2(out, bytes)) } {
            Ok(address) => DeviceAddress(address),
            Err(e) if e.is(sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY) => {
                let memory = self.memory()?;
                let free = memory.free_bytes;
                let total = memory.total_bytes;
                return Err(CudaError::OutOfMemory { bytes, free, total });
            }
            Err(e) => return Err(self.context.error("cuMemAlloc", e)),
        };
        self.clear(address, bytes)?;
        // Another stream may be the first to use it.
        self.synchronize()?;
        Ok(address)
    }

    fn free(&self, address: DeviceAddress) {
        // The driver need not wait for work that uses the memory.
        if address == DeviceAddress::default() || self.synchronize().is_err() {
            return;
        }
        let _gate = begin_allocation();
        // SAFETY: `alloc` returned it, its owner frees it once, and the work that used it is done.
        // The next call returns an error if this failed.
        let _ = unsafe { calls::cuMemFree_v2(address.0) };
    }

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.context.bind()?;
        lock(&self.staging).write(&self.context, self.stream.raw(), to, from)
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.context.bind()?;
        lock(&self.staging).read(&self.context, self.stream.raw(), to, from)
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        if bytes == 0 {
            return Ok(());
        }
        self.context.bind()?;
        // SAFETY: both ranges are in live allocations, because they are views of tensors.
        let copied = unsafe { calls::cuMemcpyDtoDAsync_v2(to.0, from.0, bytes, self.stream.raw()) };
        copied.map_err(|e| self.context.error("cuMemcpyDtoDAsync", e))
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        if bytes == 0 {
            return Ok(());
        }
        self.context.bind()?;
        // SAFETY: the range is in a live allocation, because it is a view of a tensor.
        let cleared = unsafe { calls::cuMemsetD8Async(to.0, 0, bytes, self.stream.raw()) };
        cleared.map_err(|e| self.context.error("cuMemsetD8Async", e))
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.context.bind()?;
        let function = self.context.function(launch.kernel, launch.shared_bytes)?;
        let values = launch.args.iter().map(|arg| Parameter::new(&self.context, arg));
        let mut values = values.collect::<Result<Vec<_>, _>>()?;
        let mut parameters: Vec<*mut c_void> =
            values.iter_mut().map(|value| (&raw mut *value).cast()).collect();
        let [gx, gy, gz] = launch.grid;
        let [bx, by, bz] = launch.block;
        // SAFETY: the driver copies only the bytes of each value that the parameter has. The
        // contract of `CudaDevice::launch` guarantees number, order and types of the arguments, and
        // that the kernel accesses only live allocations. The emulator checks both for every
        // launcher.
        let launched = unsafe {
            let shared = launch.shared_bytes;
            let stream = self.stream.raw();
            let args = parameters.as_mut_ptr();
            let extra = std::ptr::null_mut();
            calls::cuLaunchKernel(function, gx, gy, gz, bx, by, bz, shared, stream, args, extra)
        };
        launched.map_err(|e| self.context.launch_error(launch.kernel, e))?;
        self.context.note_launch(launch.kernel);
        Ok(())
    }

    fn max_shared_bytes(&self, kernel: &'static str) -> Result<usize, CudaError> {
        self.context.bind()?;
        self.context.max_shared_bytes(kernel)
    }

    fn synchronize(&self) -> Result<(), CudaError> {
        self.context.bind()?;
        // SAFETY: the stream lives as long as `self`.
        let done = unsafe { calls::cuStreamSynchronize(self.stream.raw()) };
        done.map_err(|e| self.context.error("cuStreamSynchronize", e))
    }

    fn time(&self, work: &mut dyn FnMut()) -> Result<Duration, CudaError> {
        self.context.bind()?;
        let start = DriverEvent::with_timing(&self.context)?;
        let end = DriverEvent::with_timing(&self.context)?;
        start.record(self.stream.raw())?;
        work();
        end.record(self.stream.raw())?;
        self.synchronize()?;
        // SAFETY: both events are alive, record times, and have happened.
        let ms =
            unsafe { output(|out| calls::cuEventElapsedTime(out, start.0.raw(), end.0.raw())) };
        let ms = ms.map_err(|e| self.context.error("cuEventElapsedTime", e))?;
        Ok(Duration::from_secs_f64(f64::from(ms).max(0.0) / 1e3))
    }

    fn capture_graph(&self, work: &[Work]) -> Result<Option<GraphId>, CudaError> {
        let graph = Graph::capture(&self.context, work)?;
        let id = self.next_graph.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        lock(&self.graphs).insert(id, graph);
        Ok(Some(GraphId(id)))
    }

    fn launch_graph(&self, id: GraphId) -> Result<(), CudaError> {
        self.context.bind()?;
        match lock(&self.graphs).get(&id.0) {
            Some(graph) => graph.launch(self.stream.raw()),
            None => Err(CudaError::Driver { call: "launch_graph", cause: format!("no {id:?}") }),
        }
    }

    fn destroy_graph(&self, id: GraphId) {
        lock(&self.graphs).remove(&id.0);
    }

    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        Ok(Arc::new(Self::with_context(self.context.clone(), HIGHEST_PRIORITY)?))
    }

    fn record_event(&self) -> Result<Event, CudaError> {
        self.context.bind()?;
        let event = DriverEvent::new(&self.context)?;
        event.record(self.stream.raw())?;
        Ok(Event(Arc::new(event)))
    }

    fn wait_event(&self, event: &Event) -> Result<(), CudaError> {
        let Some(event) = event.0.downcast_ref::<DriverEvent>() else { return Ok(()) };
        self.context.bind()?;
        let flags = sys::CUevent_wait_flags::CU_EVENT_WAIT_DEFAULT as u32;
        // SAFETY: stream and event are alive.
        let waits = unsafe { calls::cuStreamWaitEvent(self.stream.raw(), event.0.raw(), flags) };
        waits.map_err(|e| self.context.error("cuStreamWaitEvent", e))
    }

    fn query_event(&self, event: &Event) -> Result<bool, CudaError> {
        let Some(event) = event.0.downcast_ref::<DriverEvent>() else { return Ok(true) };
        self.context.bind()?;
        // SAFETY: the event is alive.
        match unsafe { calls::cuEventQuery(event.0.raw()) } {
            Ok(()) => Ok(true),
            Err(e) if e.is(sys::CUresult::CUDA_ERROR_NOT_READY) => Ok(false),
            Err(e) => Err(self.context.error("cuEventQuery", e)),
        }
    }

    fn stream(&self) -> Option<Stream> {
        Some(Stream {
            handle: self.stream.raw() as u64,
            bus_id: self.context.gpu.bus_id.clone(),
            uuid: self.context.gpu.uuid,
        })
    }

    fn bind_thread(&self) -> Result<(), CudaError> {
        self.context.bind()
    }
}

/// A point in a stream.
#[derive(Debug)]
struct DriverEvent(Handle<sys::CUevent_st>);

impl DriverEvent {
    fn new(context: &Arc<Context>) -> Result<Self, CudaError> {
        Self::with_flags(context, sys::CUevent_flags::CU_EVENT_DISABLE_TIMING)
    }

    /// An event that records its time.
    fn with_timing(context: &Arc<Context>) -> Result<Self, CudaError> {
        Self::with_flags(context, sys::CUevent_flags::CU_EVENT_DEFAULT)
    }

    fn with_flags(context: &Arc<Context>, flags: sys::CUevent_flags) -> Result<Self, CudaError> {
        // SAFETY: it only writes the handle.
        let event = unsafe { output(|out| calls::cuEventCreate(out, flags as u32)) };
        let event = event.map_err(|e| context.error("cuEventCreate", e))?;
        // SAFETY: the event has just been created in this context. It may be destroyed before it
        // has happened.
        Ok(Self(unsafe { Handle::new(context, event, calls::cuEventDestroy_v2) }))
    }

    fn record(&self, stream: sys::CUstream) -> Result<(), CudaError> {
        // SAFETY: event and stream are alive, and in one context.
        let recorded = unsafe { calls::cuEventRecord(self.0.raw(), stream) };
        recorded.map_err(|e| self.0.context().error("cuEventRecord", e))
    }

    fn wait(&self) -> Result<(), CudaError> {
        // SAFETY: the event is alive.
        let done = unsafe { calls::cuEventSynchronize(self.0.raw()) };
        done.map_err(|e| self.0.context().error("cuEventSynchronize", e))
    }
}

const DEFAULT_PRIORITY: i32 = 0;
/// The driver clamps priorities to the device's range, which has a handful of levels.
const HIGHEST_PRIORITY: i32 = -100;
