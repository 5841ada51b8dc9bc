//! The device collectives on emulated GPUs, with the real CUDA kernels.

use std::sync::Arc;
use std::time::Duration;

use neuroshard::backend::cuda::Cuda;
use neuroshard::backend::cuda::device::{CudaDevice, CudaError, DeviceAddress, Launch, Memory};
use neuroshard::backend::cuda::emulator::{Emulator, ThreadOrder};
use neuroshard::collective::{
    Communicator, DeviceLink, Error, SendRecv, new_device_group, thread_ranks,
};
use neuroshard::ops::{Kernels, TensorCore};

use crate::cases;
use crate::on_devices::OnDevices;

/// Checks the communicator contract. Warns if there is no emulator.
pub fn cases() {
    let path = Emulator::default_path();
    if let Err(why) = Emulator::open(&path, TensorCore::default(), ThreadOrder::default()) {
        println!("SKIPPED LOUDLY: no sums with emulated kernels. {why}");
        return;
    }
    for ranks in [2, 4] {
        std::thread::scope(|scope| {
            for comm in thread_ranks(ranks) {
                let path = &path;
                scope.spawn(move || {
                    let emulator =
                        Emulator::open(path, TensorCore::default(), ThreadOrder::default());
                    let cuda = Cuda::new(Arc::new(InOrder(Arc::new(emulator.unwrap()))));
                    let link = Arc::new(ByHost(comm.split(0).unwrap()));
                    let rank = comm.rank();
                    let devices = new_device_group(comm.as_ref(), &cuda, link, rank).unwrap();
                    let kernels: Arc<dyn Kernels> = Arc::new(cuda);
                    let ranks: Arc<dyn Communicator> =
                        Arc::new(OnDevices { comm, kernels, devices });
                    for (name, case) in cases::ALL.iter().take(SUMS_AND_GATHERS) {
                        case(&ranks);
                        if rank == 0 {
                            println!("test {name} on {} emulated GPUs ... ok", ranks.size());
                        }
                    }
                });
            }
        });
    }
}

/// The cases that touch devices come first.
const SUMS_AND_GATHERS: usize = 4;

/// Two streams of an emulator, which runs all work in submission order.
#[derive(Clone, Debug)]
struct InOrder(Arc<Emulator>);

impl CudaDevice for InOrder {
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn compute_capability(&self) -> (u32, u32) {
        self.0.compute_capability()
    }
    fn memory(&self) -> Result<Memory, CudaError> {
        self.0.memory()
    }
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        self.0.alloc(bytes)
    }
    fn free(&self, address: DeviceAddress) {
        self.0.free(address);
    }
    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.0.write(to, from)
    }
    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.0.read(to, from)
    }
    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.0.copy(to, from, bytes)
    }
    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.0.clear(to, bytes)
    }
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.0.launch(launch)
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        self.0.synchronize()
    }
    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        Ok(Arc::new(self.clone()))
    }
}

/// Moves bytes between devices through the host.
#[derive(Debug)]
struct ByHost(Arc<dyn Communicator>);

impl DeviceLink for ByHost {
    fn rank(&self) -> usize {
        self.0.rank()
    }
    fn size(&self) -> usize {
        self.0.size()
    }
    fn describe(&self) -> String {
        "threads of one process".into()
    }
    fn exchange(&self, stream: &dyn CudaDevice, exchange: &SendRecv<'_>) -> Result<(), Error> {
        for span in exchange.sends {
            let mut bytes = vec![0; span.bytes];
            stream.read(&mut bytes, span.at).unwrap();
            self.0.send(exchange.peer, 0, bytes).wait(LONG)?;
        }
        for span in exchange.receives {
            let bytes = self.0.receive(exchange.peer, 0, span.bytes).wait(LONG)?;
            stream.write(span.at, &bytes).unwrap();
        }
        Ok(())
    }
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    fn abort(&self) {}
}

const LONG: Duration = Duration::from_secs(60);
