//! A device and a link that compute nothing, and record every call.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use neuroshard_collective::{DeviceLink, Error, SendRecv};
use neuroshard_kernels::backend::cuda::device::{
    Arg, CudaDevice, CudaError, DeviceAddress, Event, Launch, Memory,
};

/// A call on a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Call {
    Kernel {
        name: &'static str,
        blocks: f64,
        /// The integer arguments.
        extents: Vec<f64>,
    },
    /// A copy or a clear, with the bytes that it reads and writes.
    Copy(usize),
    Download(usize),
    AllocateOrFree,
    /// On the compute stream, a collective begins. On a communication stream, it ends.
    Event,
    /// The host waits for the oldest collective.
    Flush,
    /// An NCCL group, with its bytes.
    Transfer {
        sent: usize,
        received: usize,
    },
}

/// The calls of one rank.
#[derive(Debug, Default)]
pub struct CallLog {
    pub compute: Mutex<Vec<Call>>,
    pub communication: Mutex<Vec<Call>>,
    /// The bytes of each allocation that has not been freed, by its address.
    pub allocations: Mutex<HashMap<u64, u64>>,
    /// The sum of all allocations, freed or not.
    allocated_bytes: AtomicU64,
}

/// A stream of an H100.
#[derive(Debug)]
pub struct RecordingDevice {
    pub log: Arc<CallLog>,
    pub is_compute: bool,
}

impl RecordingDevice {
    fn record(&self, call: Call) -> Result<(), CudaError> {
        let calls = if self.is_compute { &self.log.compute } else { &self.log.communication };
        calls.lock().unwrap().push(call);
        Ok(())
    }
}

impl CudaDevice for RecordingDevice {
    fn describe(&self) -> String {
        "recording device".into()
    }
    fn compute_capability(&self) -> (u32, u32) {
        (9, 0)
    }
    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: u64::MAX, total_bytes: u64::MAX })
    }
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes == 0 {
            return Ok(DeviceAddress::default());
        }
        self.record(Call::AllocateOrFree)?;
        let padded = bytes.next_multiple_of(256) as u64;
        let address = 256 + self.log.allocated_bytes.fetch_add(padded, Ordering::Relaxed);
        self.log.allocations.lock().unwrap().insert(address, padded);
        Ok(DeviceAddress(address))
    }
    fn free(&self, address: DeviceAddress) {
        self.log.allocations.lock().unwrap().remove(&address.0);
        _ = self.record(Call::AllocateOrFree);
    }
    fn write(&self, _: DeviceAddress, _: &[u8]) -> Result<(), CudaError> {
        Ok(())
    }
    fn read(&self, to: &mut [u8], _: DeviceAddress) -> Result<(), CudaError> {
        self.record(Call::Download(to.len()))
    }
    fn copy(&self, _: DeviceAddress, _: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.record(Call::Copy(2 * bytes))
    }
    fn clear(&self, _: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.record(Call::Copy(bytes))
    }
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        let integers =
            launch.args.iter().filter(|it| matches!(it, Arg::U32(_) | Arg::I32(_) | Arg::U64(_)));
        self.record(Call::Kernel {
            name: launch.kernel,
            blocks: launch.grid.map(f64::from).iter().product(),
            extents: integers.map(|it| it.word() as f64).collect(),
        })
    }
    fn flush(&self) -> Result<(), CudaError> {
        self.record(Call::Flush)
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        Ok(())
    }
    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        Ok(Arc::new(Self { log: self.log.clone(), is_compute: false }))
    }
    fn record_event(&self) -> Result<Event, CudaError> {
        self.record(Call::Event).map(|()| Event::default())
    }
}

#[derive(Debug)]
pub struct RecordingLink {
    pub log: Arc<CallLog>,
    pub rank: usize,
    pub size: usize,
}

impl DeviceLink for RecordingLink {
    fn rank(&self) -> usize {
        self.rank
    }
    fn size(&self) -> usize {
        self.size
    }
    fn describe(&self) -> String {
        "recording link".into()
    }
    fn exchange(&self, _: &dyn CudaDevice, exchanges: &[SendRecv]) -> Result<(), Error> {
        let sent = exchanges.iter().flat_map(|it| &it.sends).map(|it| it.bytes).sum();
        let received = exchanges.iter().flat_map(|it| &it.receives).map(|it| it.bytes).sum();
        self.log.communication.lock().unwrap().push(Call::Transfer { sent, received });
        Ok(())
    }
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    fn abort(&self) {}
}
