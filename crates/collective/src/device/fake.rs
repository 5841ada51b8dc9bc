//! Fake devices in host memory. Their two streams run work as late as possible, so a missing wait
//! changes the result. They serve the tests of this crate and of the trainer.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    Arg, CudaDevice, CudaError, DeviceAddress, Event, Launch, Memory, Stream,
};
use neuroshard_kernels::ops::Kernels;

use super::schedule::MAX_SENDS;
use super::{DeviceCommunicator, DeviceLink, SendRecv, new_device_group};
use crate::{Communicator, Error, new_group, thread_links};

/// A rank with a device.
#[derive(Debug)]
pub struct FakeRank {
    pub comm: Arc<dyn Communicator>,
    pub kernels: Arc<dyn Kernels>,
    pub devices: Arc<dyn DeviceCommunicator>,
    pub link: Arc<FakeLink>,
}

/// Runs `body` on `ranks` ranks, each with its own device. Their numbers in errors start at 10.
pub fn on_devices(ranks: usize, body: impl Fn(FakeRank) + Sync) {
    on_hosts(&vec![0; ranks], body);
}

/// [`on_devices`], with rank r on host `hosts[r]`.
pub(crate) fn on_hosts(hosts: &[u64], body: impl Fn(FakeRank) + Sync) {
    std::thread::scope(|scope| {
        for link in thread_links(hosts.len()) {
            let body = &body;
            scope.spawn(move || {
                let comm = new_group(link, hosts.to_vec()).unwrap();
                let cuda = Cuda::new(Arc::new(FakeStream::on_new_device()));
                let link = Arc::new(FakeLink::new(comm.as_ref()));
                let name = 10 + comm.rank();
                let devices = new_device_group(comm.as_ref(), &cuda, link.clone(), name).unwrap();
                body(FakeRank { comm, kernels: Arc::new(cuda), devices, link });
            });
        }
    });
}

/// A link between devices that uses its own group.
#[derive(Debug)]
pub struct FakeLink {
    comm: Arc<dyn Communicator>,
    /// Whether the link loses exchanges from now on.
    pub loses: AtomicBool,
    /// Whether a rank has aborted.
    pub aborted: AtomicBool,
    /// The bytes sent so far to ranks on the same host, and to the others.
    pub sent_bytes: [AtomicUsize; 2],
}

impl FakeLink {
    /// A link between the ranks of `comm`. Collective.
    pub fn new(comm: &dyn Communicator) -> Self {
        let comm = comm.split(0).unwrap();
        Self { comm, loses: false.into(), aborted: false.into(), sent_bytes: Default::default() }
    }
}

impl DeviceLink for FakeLink {
    fn rank(&self) -> usize {
        self.comm.rank()
    }

    fn size(&self) -> usize {
        self.comm.size()
    }

    fn describe(&self) -> String {
        "threads of one process".into()
    }

    fn exchange(&self, stream: &dyn CudaDevice, exchanges: &[SendRecv]) -> Result<(), Error> {
        if self.loses.load(Ordering::Relaxed) {
            return stream.synchronize().map_err(|error| super::schedule::failed(&error));
        }
        let most = MAX_SENDS.max(exchanges.len());
        assert!(exchanges.iter().map(|it| it.sends.len()).sum::<usize>() <= most);
        assert!(exchanges.iter().map(|it| it.receives.len()).sum::<usize>() <= most);
        let hosts = self.comm.hosts();
        for exchange in exchanges {
            let is_remote = hosts[exchange.peer] != hosts[self.rank()];
            for range in &exchange.sends {
                self.sent_bytes[usize::from(is_remote)].fetch_add(range.bytes, Ordering::Relaxed);
                let mut bytes = vec![0; range.bytes];
                stream.read(&mut bytes, range.at).unwrap();
                self.comm.send(exchange.peer, 0, bytes).wait(TIMEOUT)?;
            }
        }
        for exchange in exchanges {
            for range in &exchange.receives {
                let bytes = self.comm.receive(exchange.peer, 0, range.bytes).wait(TIMEOUT)?;
                stream.write(range.at, &bytes).unwrap();
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Error> {
        if self.loses.load(Ordering::Relaxed) {
            Err(Error::Transport { what: "the link".into(), cause: "a cut wire".into() })
        } else {
            Ok(())
        }
    }

    fn abort(&self) {
        self.aborted.store(true, Ordering::Relaxed);
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// One stream of a device.
pub(crate) struct FakeStream {
    device: Arc<Mutex<Device>>,
    number: usize,
    /// What a library such as NCCL sees of it.
    pub stream: Option<Stream>,
}

#[derive(Default)]
struct Device {
    memory: Vec<u8>,
    streams: Vec<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Work>,
    done: usize,
}

enum Work {
    Write(usize, Vec<u8>),
    Copy {
        to: usize,
        from: usize,
        bytes: usize,
    },
    Clear {
        to: usize,
        bytes: usize,
    },
    /// Sums in a table: out, inp, number of f32, and the other arguments of the kernel.
    Add {
        table: usize,
        parts: usize,
    },
    /// Waits until a stream has done this many pieces of work.
    Wait(usize, usize),
}

impl Device {
    /// Runs a stream up to its piece of work `until`, and first the work for which it waits.
    fn drive(&mut self, stream: usize, until: usize) {
        while self.streams[stream].done < until {
            let Some(work) = self.streams[stream].waiting.pop_front() else { return };
            self.streams[stream].done += 1;
            match work {
                Work::Write(to, bytes) => self.memory[to..to + bytes.len()].copy_from_slice(&bytes),
                Work::Copy { to, from, bytes } => self.memory.copy_within(from..from + bytes, to),
                Work::Clear { to, bytes } => self.memory[to..to + bytes].fill(0),
                Work::Add { table, parts } => {
                    for part in 0..parts {
                        let word = |i: usize| {
                            let at = table + 32 * part + 8 * i;
                            bytemuck::pod_read_unaligned::<u64>(&self.memory[at..at + 8]) as usize
                        };
                        let out = word(0);
                        let inp = word(1);
                        let count = word(2);
                        self.add(out, inp, count);
                    }
                }
                Work::Wait(other, count) => self.drive(other, count),
            }
        }
    }

    fn add(&mut self, out: usize, inp: usize, count: usize) {
        for i in 0..count {
            let at = |start: usize| start + 4 * i..start + 4 * i + 4;
            let read = |range| bytemuck::pod_read_unaligned::<f32>(&self.memory[range]);
            let sum: f32 = read(at(out)) + read(at(inp));
            self.memory[at(out)].copy_from_slice(&sum.to_ne_bytes());
        }
    }
}

impl FakeStream {
    /// The first stream of a device.
    pub fn on_new_device() -> Self {
        // No address is null.
        let device = Device { memory: vec![0; 256], streams: vec![Queue::default()] };
        Self { device: Arc::new(Mutex::new(device)), number: 0, stream: None }
    }

    fn device(&self) -> MutexGuard<'_, Device> {
        self.device.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ask(&self, work: Work) -> Result<(), CudaError> {
        self.device().streams[self.number].waiting.push_back(work);
        Ok(())
    }

    fn asked(&self, device: &Device) -> usize {
        let Queue { waiting, done } = &device.streams[self.number];
        done + waiting.len()
    }
}

impl CudaDevice for FakeStream {
    fn describe(&self) -> String {
        "a device in host memory".into()
    }

    fn compute_capability(&self) -> (u32, u32) {
        (9, 0)
    }

    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: 0, total_bytes: 0 })
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes == 0 {
            return Ok(DeviceAddress::default());
        }
        let mut device = self.device();
        let start = device.memory.len();
        device.memory.resize((start + bytes).next_multiple_of(256), 0xff);
        drop(device);
        self.ask(Work::Clear { to: start, bytes })?;
        Ok(DeviceAddress(start as u64))
    }

    fn free(&self, _: DeviceAddress) {}

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.ask(Work::Write(to.0 as usize, from.to_vec()))
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.synchronize()?;
        to.copy_from_slice(&self.device().memory[from.0 as usize..][..to.len()]);
        Ok(())
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.ask(Work::Copy { to: to.0 as usize, from: from.0 as usize, bytes })
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.ask(Work::Clear { to: to.0 as usize, bytes })
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        match (launch.kernel, launch.args) {
            ("elementwise_add_parts_f32", [Arg::Pointer(table), Arg::I32(parts)]) => {
                self.ask(Work::Add { table: table.0 as usize, parts: *parts as usize })
            }
            (other, _) => Err(CudaError::NoKernel(other.into())),
        }
    }

    fn synchronize(&self) -> Result<(), CudaError> {
        let mut device = self.device();
        let asked = self.asked(&device);
        device.drive(self.number, asked);
        Ok(())
    }

    fn stream(&self) -> Option<Stream> {
        self.stream.clone()
    }

    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        let mut device = self.device();
        let number = device.streams.len();
        device.streams.push(Queue::default());
        drop(device);
        Ok(Arc::new(Self { device: self.device.clone(), number, stream: None }))
    }

    fn record_event(&self) -> Result<Event, CudaError> {
        let asked = self.asked(&self.device());
        Ok(Event(Arc::new((self.number, asked))))
    }

    fn wait_event(&self, event: &Event) -> Result<(), CudaError> {
        let &(stream, count) = event.0.downcast_ref::<(usize, usize)>().unwrap();
        self.ask(Work::Wait(stream, count))
    }

    fn query_event(&self, event: &Event) -> Result<bool, CudaError> {
        let &(stream, count) = event.0.downcast_ref::<(usize, usize)>().unwrap();
        let mut device = self.device();
        device.drive(stream, count);
        Ok(true)
    }
}

impl fmt::Debug for FakeStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeStream({})", self.number)
    }
}
