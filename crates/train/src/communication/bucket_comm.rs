//! Bucket collectives among the data-parallel ranks of a stage, overlapped with compute.
//!
//! With a direct link between the devices, a bucket stays in device memory and the communication
//! thread only launches and awaits the collective. Otherwise the thread stages tensors through host
//! memory, ordered with the device's compute stream.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use neuroshard_collective as collective;
use neuroshard_collective::{
    CommThread, Communicator, DeviceCommunicator, DeviceEvent, PartitionedTensor, PendingResult,
};
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{HostBuffer, Mem, MemMut, Shape, Tensor, View, ViewMut};
use neuroshard_model::Bucket;

use crate::Error;
use crate::parallel::{Mesh, Zero, ZeroLayout, parts_of};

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
            let len = tensor.len();
            let width = tensor.tensor.dtype().size_bytes();
            let parts = parts_of(len, comm.size());
            tensor.on_host(parts.range_of(comm.rank()), 0..len, |bytes| {
                comm.all_gather_bytes(bytes, &parts.times(width))
            })
        })
    }

    /// Runs [`Self::gather`] on all `buckets`, and waits for them.
    pub fn gather_all(&mut self, buckets: &mut Vec<Bucket<Tensor>>) -> Result<(), Error> {
        let pending: Vec<_> = buckets.drain(..).map(|bucket| self.gather(bucket)).collect();
        for bucket in pending {
            buckets.push(self.wait(bucket)?);
        }
        Ok(())
    }

    /// Waits for the bucket.
    pub fn wait(&mut self, pending: PendingBucket) -> Result<Bucket<Tensor>, Error> {
        match pending {
            PendingBucket::Ready(bucket) => Ok(*bucket),
            PendingBucket::InFlight(result) => self.wait_for_task(result),
        }
    }

    /// Starts `task` on the communication thread. Its transfers follow the work that is on the
    /// compute stream now.
    ///
    /// # Panics
    /// On a single rank, which has no such thread.
    pub fn start_task<T: Send + 'static>(
        &self,
        task: impl FnOnce(&TensorExchange<'_>) -> Result<T, collective::Error> + Send + 'static,
    ) -> Result<PendingResult<T>, Error> {
        let Some(comm_thread) = &self.comm_thread else { panic!("a single rank has no peers") };
        let kernels = self.kernels.clone();
        let devices = match &self.devices {
            Some(devices) => Some((devices.clone(), devices.record_event()?)),
            None => None,
        };
        Ok(comm_thread
            .submit(move |comm| task(&TensorExchange { comm, kernels: kernels.as_ref(), devices })))
    }

    /// Waits for a task, while the device runs all work that it has been given.
    pub fn wait_for_task<T>(&mut self, task: PendingResult<T>) -> Result<T, Error> {
        self.kernels.flush()?;
        let started = Instant::now();
        let result = task.wait();
        self.waited += started.elapsed();
        Ok(result?)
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
        let kernels = self.kernels.clone();
        let host_buffer = self.host_buffer.clone();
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
        let has_tensors = !bucket.as_ref().into_vec().is_empty();
        let Some(comm_thread) = self.comm_thread.as_ref().filter(|_| has_tensors) else {
            return PendingBucket::Ready(Box::new(bucket));
        };
        let after = devices.record_event();
        let devices = devices.clone();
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

/// What a task on the communication thread uses to reach the other ranks.
pub(crate) struct TensorExchange<'a> {
    /// For data in host memory.
    pub comm: &'a dyn Communicator,
    kernels: &'a dyn Kernels,
    devices: Option<(Arc<dyn DeviceCommunicator>, DeviceEvent)>,
}

impl TensorExchange<'_> {
    /// Sends part r of `send` to rank r, and receives part r of `receive` from it.
    pub fn all_to_all(
        &self,
        send: PartitionedTensor<'_>,
        mut receive: PartitionedTensor<'_>,
    ) -> Result<(), collective::Error> {
        if let Some((devices, after)) = &self.devices {
            return devices.all_to_all(after, send, receive);
        }
        let dtype = send.data.dtype();
        let send_parts = send.parts.times(dtype.size_bytes());
        let receive_parts = receive.parts.times(dtype.size_bytes());
        let mut buffer = HostBuffer::zeroed(0);
        let sent = elementwise::copy_to_host(self.kernels, send.data.as_view(), &mut buffer)
            .map_err(failed)?;
        if let MemMut::Host(bytes) = receive.data.mem() {
            return self.comm.all_to_all(sent, &send_parts, bytes, &receive_parts);
        }
        let mut staged = HostBuffer::zeroed(receive_parts.len());
        let bytes = &mut staged.bytes_mut()[..receive_parts.len()];
        self.comm.all_to_all(sent, &send_parts, bytes, &receive_parts)?;
        let received = View::new(Mem::Host(bytes), dtype, receive.data.shape());
        elementwise::copy(self.kernels, receive.data, received).map_err(failed)
    }
}

fn failed(error: OpError) -> collective::Error {
    let what = "a copy between a device and its host".into();
    collective::Error::Transport { what, cause: error.to_string() }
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
        let size_bytes = tensor.size_bytes();
        let dtype = tensor.dtype();
        let len = tensor.shape().len();
        if let MemMut::Host(bytes) = tensor.view_mut().into_mem() {
            return work(bytes);
        }
        if host_buffer.bytes().len() < size_bytes {
            *host_buffer = HostBuffer::zeroed(size_bytes);
        }
        let host_buffer = &mut host_buffer.bytes_mut()[..size_bytes];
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
