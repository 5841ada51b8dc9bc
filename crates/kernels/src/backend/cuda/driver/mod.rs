//! Implements [`CudaDevice`] with the CUDA driver: one context, its kernels, and a stream.
//!
//! libcuda is loaded at run time. [`Gpu::open`] first checks that it exists. Every failure after
//! that is a [`CudaError`]. It is tested against a stand-in (`tests/emulator/standin`), and has not
//! run on a GPU yet.

mod context;
mod detect;
mod error;
mod gate;
mod graph;
mod staging;
mod tensor_map;

use std::collections::HashMap;
use std::ffi::c_void;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use context::Context;

use cudarc::driver::{result, sys};
pub use detect::{GpuInfo, detect_gpus};
pub(crate) use detect::{is_gpu_present, usable_gpu};
use error::lock;
pub use gate::{GateGuard, begin_transfer};
use graph::Graph;
use staging::StagingBuffers;

use super::device::{
    CudaDevice, CudaError, DeviceAddress, Event, GraphId, Launch, Matrix, Memory, Stream, Work,
};

/// A GPU with one stream.
#[derive(Debug)]
pub struct Gpu {
    stream: DriverStream,
    staging: Mutex<StagingBuffers>,
    graphs: Mutex<HashMap<u64, Graph>>,
    next_graph: AtomicU64,
    /// Fields are dropped in order, and releasing the context invalidates every handle above.
    context: Arc<Context>,
}

/// A stream of the driver. Destroyed when dropped.
#[derive(Debug)]
struct DriverStream(sys::CUstream);

// SAFETY: the driver accepts a stream from any thread.
unsafe impl Send for DriverStream {}
// SAFETY: as above; the driver's functions for streams are thread-safe.
unsafe impl Sync for DriverStream {}

impl Drop for DriverStream {
    fn drop(&mut self) {
        // SAFETY: `Gpu::with_context` created this stream, and it is not used again. It fails only
        // if the device has failed, which was already reported.
        let _ = unsafe { result::stream::destroy(self.0) };
    }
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
        let created = unsafe { sys::cuStreamCreateWithPriority(&mut handle, flags, priority) };
        created.result().map_err(|e| context.error("cuStreamCreateWithPriority", e))?;
        let stream = DriverStream(handle);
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
        // Running work uses memory that is freed next: pinned buffers and graphs.
        let _ = self.synchronize();
        lock(&self.staging).free();
        lock(&self.graphs).clear();
    }
}

impl CudaDevice for Gpu {
    fn describe(&self) -> String {
        format!("cuda:{} {}", self.context.gpu.index, self.context.gpu.name)
    }

    fn compute_capability(&self) -> (u32, u32) {
        self.context.gpu.capability
    }

    fn memory(&self) -> Result<Memory, CudaError> {
        self.context.bind()?;
        let (free, total) =
            result::mem_get_info().map_err(|e| self.context.error("cuMemGetInfo", e))?;
        Ok(Memory { free_bytes: free as u64, total_bytes: total as u64 })
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes == 0 {
            return Ok(DeviceAddress::default());
        }
        self.context.bind()?;
        let _gate = gate::begin_allocation();
        // SAFETY: the memory is cleared before anyone can read it.
        let address = match unsafe { result::malloc_sync(bytes) } {
            Ok(address) => DeviceAddress(address),
            Err(e) if e.0 == sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => {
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
        if address == DeviceAddress::default() || self.context.bind().is_err() {
            return;
        }
        let _gate = gate::begin_allocation();
        // SAFETY: `alloc` returned it, its owner frees it once, and the driver waits for work that
        // uses it. The next call returns an error if this failed.
        let _ = unsafe { result::free_sync(address.0) };
    }

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.context.bind()?;
        lock(&self.staging).write(&self.context, self.stream.0, to, from)
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.context.bind()?;
        lock(&self.staging).read(&self.context, self.stream.0, to, from)
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        if bytes == 0 {
            return Ok(());
        }
        self.context.bind()?;
        // SAFETY: both ranges are in live allocations, because they are views of tensors.
        let copied = unsafe { result::memcpy_dtod_async(to.0, from.0, bytes, self.stream.0) };
        copied.map_err(|e| self.context.error("cuMemcpyDtoDAsync", e))
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        if bytes == 0 {
            return Ok(());
        }
        self.context.bind()?;
        // SAFETY: the range is in a live allocation, because it is a view of a tensor.
        let cleared = unsafe { result::memset_d8_async(to.0, 0, bytes, self.stream.0) };
        cleared.map_err(|e| self.context.error("cuMemsetD8Async", e))
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.context.bind()?;
        let function = self.context.function(launch.kernel, launch.shared_bytes)?;
        let mut words: Vec<u64> = launch.args.iter().map(|arg| arg.word()).collect();
        let mut parameters: Vec<*mut c_void> =
            words.iter_mut().map(|word| (&raw mut *word).cast()).collect();
        let [gx, gy, gz] = launch.grid;
        let [bx, by, bz] = launch.block;
        // SAFETY: the driver copies only the bytes of each word that the parameter has. The
        // contract of `CudaDevice::launch` guarantees number, order and types of the arguments, and
        // that the kernel accesses only live allocations. The emulator checks both for every
        // launcher.
        let launched = unsafe {
            let grid = (gx, gy, gz);
            let block = (bx, by, bz);
            let shared = launch.shared_bytes;
            let stream = self.stream.0;
            result::launch_kernel(function, grid, block, shared, stream, &mut parameters)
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
        let done = unsafe { result::stream::synchronize(self.stream.0) };
        done.map_err(|e| self.context.error("cuStreamSynchronize", e))
    }

    fn time(&self, work: &mut dyn FnMut()) -> Result<Duration, CudaError> {
        self.context.bind()?;
        let start = DriverEvent::with_timing(&self.context)?;
        let end = DriverEvent::with_timing(&self.context)?;
        start.record(&self.context, self.stream.0)?;
        work();
        end.record(&self.context, self.stream.0)?;
        self.synchronize()?;
        // SAFETY: both events are alive, record times, and have happened.
        let ms = unsafe { result::event::elapsed(start.0, end.0) };
        let ms = ms.map_err(|e| self.context.error("cuEventElapsedTime", e))?;
        Ok(Duration::from_secs_f64(f64::from(ms).max(0.0) / 1e3))
    }

    fn capture_graph(&self, work: &[Work]) -> Result<Option<GraphId>, CudaError> {
        self.context.bind()?;
        let graph = Graph::capture(self, work)?;
        let id = self.next_graph.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        lock(&self.graphs).insert(id, graph);
        Ok(Some(GraphId(id)))
    }

    fn launch_graph(&self, id: GraphId) -> Result<(), CudaError> {
        self.context.bind()?;
        match lock(&self.graphs).get(&id.0) {
            Some(graph) => graph.launch(&self.context, self.stream.0),
            None => Err(CudaError::Driver { call: "launch_graph", cause: format!("no {id:?}") }),
        }
    }

    fn destroy_graph(&self, id: GraphId) {
        if self.context.bind().is_ok() {
            lock(&self.graphs).remove(&id.0);
        }
    }

    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        Ok(Arc::new(Self::with_context(self.context.clone(), HIGHEST_PRIORITY)?))
    }

    fn record_event(&self) -> Result<Event, CudaError> {
        self.context.bind()?;
        let event = DriverEvent::new(&self.context)?;
        event.record(&self.context, self.stream.0)?;
        Ok(Event(Arc::new(event)))
    }

    fn wait_event(&self, event: &Event) -> Result<(), CudaError> {
        let Some(event) = event.0.downcast_ref::<DriverEvent>() else { return Ok(()) };
        self.context.bind()?;
        let flags = sys::CUevent_wait_flags::CU_EVENT_WAIT_DEFAULT;
        // SAFETY: stream and event are alive.
        let waits = unsafe { result::stream::wait_event(self.stream.0, event.0, flags) };
        waits.map_err(|e| self.context.error("cuStreamWaitEvent", e))
    }

    fn query_event(&self, event: &Event) -> Result<bool, CudaError> {
        let Some(event) = event.0.downcast_ref::<DriverEvent>() else { return Ok(true) };
        self.context.bind()?;
        // SAFETY: the event is alive.
        match unsafe { result::event::query(event.0) } {
            Ok(()) => Ok(true),
            Err(e) if e.0 == sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            Err(e) => Err(self.context.error("cuEventQuery", e)),
        }
    }

    fn tensor_map(&self, matrix: &Matrix) -> Result<Option<[u8; 128]>, CudaError> {
        self.context.bind()?;
        tensor_map::encode(&self.context, matrix).map(Some)
    }

    fn stream(&self) -> Option<Stream> {
        Some(Stream { handle: self.stream.0 as u64, bus_id: self.context.gpu.bus_id.clone() })
    }

    fn bind_thread(&self) -> Result<(), CudaError> {
        self.context.bind()
    }
}

/// A point in a stream.
#[derive(Debug)]
struct DriverEvent(sys::CUevent);

// SAFETY: the driver accepts an event from any thread.
unsafe impl Send for DriverEvent {}
// SAFETY: as above; the driver's functions for events are thread-safe.
unsafe impl Sync for DriverEvent {}

impl DriverEvent {
    fn new(context: &Context) -> Result<Self, CudaError> {
        Self::with_flags(context, sys::CUevent_flags::CU_EVENT_DISABLE_TIMING)
    }

    /// An event that records its time.
    fn with_timing(context: &Context) -> Result<Self, CudaError> {
        Self::with_flags(context, sys::CUevent_flags::CU_EVENT_DEFAULT)
    }

    fn with_flags(context: &Context, flags: sys::CUevent_flags) -> Result<Self, CudaError> {
        let event = result::event::create(flags);
        Ok(Self(event.map_err(|e| context.error("cuEventCreate", e))?))
    }

    fn record(&self, context: &Context, stream: sys::CUstream) -> Result<(), CudaError> {
        // SAFETY: event and stream are alive, and in one context.
        let recorded = unsafe { result::event::record(self.0, stream) };
        recorded.map_err(|e| context.error("cuEventRecord", e))
    }

    fn wait(&self, context: &Context) -> Result<(), CudaError> {
        // SAFETY: the event is alive.
        let done = unsafe { result::event::synchronize(self.0) };
        done.map_err(|e| context.error("cuEventSynchronize", e))
    }
}

impl Drop for DriverEvent {
    fn drop(&mut self) {
        // SAFETY: `new` created it, and it is not used again. The driver finishes running work.
        let _ = unsafe { result::event::destroy(self.0) };
    }
}

const DEFAULT_PRIORITY: i32 = 0;
/// The driver clamps priorities to the device's range, which has a handful of levels.
const HIGHEST_PRIORITY: i32 = -100;
