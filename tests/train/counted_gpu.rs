//! A GPU, real or of the stand-in driver, whose transfers are counted and whose memory is limited.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Event, Launch, Memory, Stream,
};
use neuroshard_kernels::backend::cuda::driver::Gpu;
use neuroshard_kernels::backend::cuda::graphs::GraphDevice;

#[derive(Debug)]
pub struct CountedGpu {
    gpu: Gpu,
    capacity_bytes: AtomicUsize,
    /// Their sizes, by address.
    allocations: Mutex<BTreeMap<u64, usize>>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub uploaded_bytes: usize,
    pub downloaded_bytes: usize,
    pub failed_allocations: usize,
}

impl CountedGpu {
    /// GPU number `index`, and its kernels.
    pub fn open(index: usize) -> (Arc<Self>, Arc<Cuda>) {
        let (allocations, counts) = Default::default();
        let gpu = Gpu::open(index).unwrap();
        let this = Arc::new(Self { gpu, capacity_bytes: (1 << 30).into(), allocations, counts });
        (this.clone(), Arc::new(Cuda::new(Arc::new(GraphDevice::new(this)))))
    }

    /// The counts since the last call.
    pub fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.counts.lock().unwrap())
    }

    /// Shrinks the memory to what is in use, and `bytes` more.
    pub fn leave_free(&self, bytes: usize) {
        self.capacity_bytes.store(self.used_bytes() + bytes, Relaxed);
    }

    fn used_bytes(&self) -> usize {
        self.allocations.lock().unwrap().values().sum()
    }
}

impl CudaDevice for CountedGpu {
    fn memory(&self) -> Result<Memory, CudaError> {
        let total_bytes = self.capacity_bytes.load(Relaxed) as u64;
        Ok(Memory { free_bytes: total_bytes - self.used_bytes() as u64, total_bytes })
    }
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        let Memory { free_bytes: free, total_bytes: total } = self.memory()?;
        if bytes as u64 > free {
            self.counts.lock().unwrap().failed_allocations += 1;
            return Err(CudaError::OutOfMemory { bytes, free, total });
        }
        let address = self.gpu.alloc(bytes)?;
        self.allocations.lock().unwrap().insert(address.0, bytes);
        Ok(address)
    }
    fn free(&self, address: DeviceAddress) {
        self.allocations.lock().unwrap().remove(&address.0);
        self.gpu.free(address);
    }
    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.counts.lock().unwrap().uploaded_bytes += from.len();
        self.gpu.write(to, from)
    }
    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.counts.lock().unwrap().downloaded_bytes += to.len();
        self.gpu.read(to, from)
    }
    fn describe(&self) -> String {
        self.gpu.describe()
    }
    fn compute_capability(&self) -> (u32, u32) {
        self.gpu.compute_capability()
    }
    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.gpu.copy(to, from, bytes)
    }
    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.gpu.clear(to, bytes)
    }
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.gpu.launch(launch)
    }
    fn max_shared_bytes(&self, kernel: &'static str) -> Result<usize, CudaError> {
        self.gpu.max_shared_bytes(kernel)
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        self.gpu.synchronize()
    }
    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        self.gpu.new_stream()
    }
    fn record_event(&self) -> Result<Event, CudaError> {
        self.gpu.record_event()
    }
    fn wait_event(&self, event: &Event) -> Result<(), CudaError> {
        self.gpu.wait_event(event)
    }
    fn query_event(&self, event: &Event) -> Result<bool, CudaError> {
        self.gpu.query_event(event)
    }
    fn stream(&self) -> Option<Stream> {
        self.gpu.stream()
    }
    fn bind_thread(&self) -> Result<(), CudaError> {
        self.gpu.bind_thread()
    }
}
