//! Bucket collectives among the data-parallel ranks of a stage, overlapped with compute.
//!
//! With a direct link between the devices, a bucket stays in device memory and the communication
//! thread only launches and awaits the collective. Otherwise the thread stages tensors through host
//! memory, ordered with the device's compute stream.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::collective;
use crate::collective::{
    CommThread, Communicator, DeviceCommunicator, DeviceEvent, PartitionedTensor, PendingResult,
};
use crate::model::Bucket;
use crate::ops::{Kernels, OpError, elementwise};
use crate::parallel::{Mesh, Zero, ZeroLayout, parts_of};
use crate::tensor::{HostBuffer, Mem, MemMut, Shape, Tensor, View, ViewMut};
use crate::train::Error;

/// Reduces and gathers buckets over the stage's data-parallel ranks, on its own thread.
#[derive(Debug)]
pub(crate) struct BucketComm {
    kernels: Arc<dyn Kernels>,
    comm_thread: Option<CommThread>,
    /// The direct link between the ranks' devices, if there is one.
    devices: Option<Arc<dyn DeviceCommunicator>>,
    /// The host buffer that device tensors are staged in.
    host_buffer: Arc<Mutex<HostBuffer>>,
    division: ZeroLayout,
    /// Time spent waiting for others.
    pub waited: Duration,
}

/// A bucket that may be in flight.
#[derive(Debug)]
pub(crate) enum PendingBucket {
    /// Complete.
    Ready(Box<Bucket<Tensor>>),
    /// Its collective is in flight.
    InFlight(PendingResult<Bucket<Tensor>>),
}

impl BucketComm {
    /// Collective over the data-parallel ranks of the stage.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        mesh: &Mesh,
        division: ZeroLayout,
    ) -> Result<Self, Error> {
        let comm_thread = match mesh.dp_group().size() {
            1 => None,
            // A duplicate of the group, for this thread alone.
            _ => Some(CommThread::new(mesh.dp_group().split(0)?)?),
        };
        let host_buffer = Arc::new(Mutex::new(HostBuffer::zeroed(0)));
        let devices = mesh.devices().cloned();
        Ok(Self { kernels, comm_thread, devices, host_buffer, division, waited: Duration::ZERO })
    }

    /// The kernels that own the tensors.
    pub fn kernels(&self) -> &dyn Kernels {
        self.kernels.as_ref()
    }

    /// Starts to reduce a gradient bucket over the data-parallel ranks. Afterwards the elements
    /// that this rank updates hold the sum.
    pub fn reduce(&self, bucket: Bucket<Tensor>) -> PendingBucket {
        let everything = self.division.zero == Zero::Nothing;
        if let Some(devices) = &self.devices {
            return self.submit_to(devices, bucket, move |devices, after, shares| {
                if everything {
                    devices.all_reduce(after, shares)
                } else {
                    devices.reduce_scatter(after, shares)
                }
            });
        }
        self.submit(bucket, move |comm, tensor| {
            let len = tensor.len();
            let parts = parts_of(len, comm.size());
            let back = if everything { 0..len } else { parts.range_of(comm.rank()) };
            tensor.on_host(0..len, back, |bytes| {
                let data = bytemuck::cast_slice_mut(bytes);
                comm.reduce_scatter(data, &parts)?;
                if everything { comm.all_gather_parts(data, &parts) } else { Ok(()) }
            })
        })
    }

    /// Starts to all-gather a bucket of full tensors in which each rank has filled in its
    /// partition.
    pub fn gather(&self, bucket: Bucket<Tensor>) -> PendingBucket {
        if let Some(devices) = &self.devices {
            return self.submit_to(devices, bucket, |devices, after, shares| {
                devices.all_gather(after, shares)
            });
        }
        self.submit(bucket, |comm, tensor| {
            let (len, width) = (tensor.len(), tensor.tensor.dtype().size_bytes());
            let parts = parts_of(len, comm.size());
            tensor.on_host(parts.range_of(comm.rank()), 0..len, |bytes| {
                comm.all_gather_bytes(bytes, &parts.times(width))
            })
        })
    }

    /// Waits for the bucket.
    pub fn wait(&mut self, pending: PendingBucket) -> Result<Bucket<Tensor>, Error> {
        match pending {
            PendingBucket::Ready(bucket) => Ok(*bucket),
            PendingBucket::InFlight(result) => {
                let started = Instant::now();
                let bucket = result.wait();
                self.waited += started.elapsed();
                Ok(bucket?)
            }
        }
    }

    fn submit(
        &self,
        mut bucket: Bucket<Tensor>,
        each: impl Fn(&dyn Communicator, StagedTensor<'_>) -> Result<(), collective::Error>
        + Send
        + 'static,
    ) -> PendingBucket {
        let Some(comm_thread) = &self.comm_thread else {
            return PendingBucket::Ready(Box::new(bucket));
        };
        let (kernels, host_buffer) = (self.kernels.clone(), self.host_buffer.clone());
        PendingBucket::InFlight(comm_thread.submit(move |comm| {
            // Only this thread locks it, and anything a panic left in it is overwritten.
            let mut host_buffer = host_buffer.lock().unwrap_or_else(PoisonError::into_inner);
            bucket.as_mut().try_map(|_, tensor| {
                each(
                    comm,
                    StagedTensor {
                        kernels: kernels.as_ref(),
                        host_buffer: &mut host_buffer,
                        tensor,
                    },
                )
            })?;
            Ok(bucket)
        }))
    }

    /// All tensors of the bucket at once, after the pending work on the compute stream.
    fn submit_to(
        &self,
        devices: &Arc<dyn DeviceCommunicator>,
        mut bucket: Bucket<Tensor>,
        all: impl FnOnce(
            &dyn DeviceCommunicator,
            &DeviceEvent,
            Vec<PartitionedTensor<'_>>,
        ) -> Result<(), collective::Error>
        + Send
        + 'static,
    ) -> PendingBucket {
        let Some(comm_thread) = &self.comm_thread else {
            return PendingBucket::Ready(Box::new(bucket));
        };
        let (devices, after) = (devices.clone(), devices.record_event());
        PendingBucket::InFlight(comm_thread.submit(move |_| {
            let shares = bucket.as_mut().into_named().into_iter().map(|(_, tensor)| {
                let parts = parts_of(tensor.shape().len(), devices.size());
                PartitionedTensor { data: tensor.view_mut(), parts }
            });
            all(devices.as_ref(), &after?, shares.collect())?;
            Ok(bucket)
        }))
    }
}

/// A tensor that is staged through host memory.
struct StagedTensor<'a> {
    kernels: &'a dyn Kernels,
    host_buffer: &'a mut HostBuffer,
    tensor: &'a mut Tensor,
}

impl StagedTensor<'_> {
    /// Elements of the tensor.
    fn len(&self) -> usize {
        self.tensor.shape().len()
    }

    /// Runs `work` on the tensor's bytes. For a device tensor, the elements `out` are first copied
    /// to the host (the rest is undefined there), and the elements `back` to the device afterwards.
    fn on_host(
        self,
        out: Range<usize>,
        back: Range<usize>,
        work: impl FnOnce(&mut [u8]) -> Result<(), collective::Error>,
    ) -> Result<(), collective::Error> {
        let Self { kernels, host_buffer, tensor } = self;
        let (size_bytes, dtype, len) = (tensor.size_bytes(), tensor.dtype(), tensor.shape().len());
        if let MemMut::Host(bytes) = tensor.view_mut().into_mem() {
            return work(bytes);
        }
        if host_buffer.bytes().len() < size_bytes {
            *host_buffer = HostBuffer::zeroed(size_bytes);
        }
        let host_buffer = &mut host_buffer.bytes_mut()[..size_bytes];
        let failed = |error: OpError| collective::Error::Transport {
            what: "a copy between a device and its host".into(),
            cause: error.to_string(),
        };
        let here = MemMut::Host(&mut *host_buffer);
        let here = ViewMut::new(here, dtype, Shape::new(&[len])).rows(out.clone());
        let there = tensor.view().reshape(&[len]).rows(out);
        elementwise::copy(kernels, here, there).map_err(failed)?;
        work(host_buffer)?;
        let here = View::new(Mem::Host(host_buffer), dtype, Shape::new(&[len])).rows(back.clone());
        let there = tensor.view_mut().reshape(&[len]).rows(back);
        elementwise::copy(kernels, there, here).map_err(failed)
    }
}
