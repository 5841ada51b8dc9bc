//! Collectives between fake devices. Their group in host memory is hidden, so trainers use only
//! device memory.
//!
//! A call ends only when all its ranks have made it, and a device takes one call at a time. So a
//! run ends only if its calls have one global order, as NCCL demands.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use neuroshard_collective::{
    Communicator, DeviceCommunicator, DeviceEvent, Error, PartitionedTensor,
};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, HostBuffer, Mem, MemMut, Shape, View, ViewMut};

/// The devices of a group of ranks.
#[derive(Debug)]
pub struct FakeDeviceGroup {
    kernels: Arc<dyn Kernels>,
    comm: Arc<dyn Communicator>,
    /// Locked during a call. All groups of a device share it.
    busy: Arc<Mutex<()>>,
    /// Number of calls so far.
    pub calls: AtomicUsize,
}

impl FakeDeviceGroup {
    /// The devices of the ranks of `comm`. Collective.
    pub fn new(
        comm: &dyn Communicator,
        kernels: Arc<dyn Kernels>,
        busy: Arc<Mutex<()>>,
    ) -> Arc<Self> {
        let comm = comm.split(0).unwrap();
        Arc::new(Self { kernels, comm, busy, calls: AtomicUsize::new(0) })
    }

    /// Copies the bytes of each tensor to host memory, runs `work` on them, and copies them back.
    fn each(
        &self,
        tensors: Vec<PartitionedTensor<'_>>,
        mut work: impl FnMut(&mut [u8], DType, &PartitionedTensor<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let _busy = self.busy.try_lock().expect("two groups use one device at the same time");
        self.comm.barrier()?;
        self.calls.fetch_add(1, Ordering::Relaxed);
        for mut share in tensors {
            let dtype = share.data.dtype();
            let len = share.data.shape().len();
            assert_eq!((share.parts.ranks(), share.parts.len()), (self.comm.size(), len));
            let mut room = HostBuffer::zeroed(len * dtype.size_bytes());
            let bytes = &mut room.bytes_mut()[..len * dtype.size_bytes()];
            let shape = Shape::new(&[len]);
            let here = ViewMut::new(MemMut::Host(bytes), dtype, shape);
            let there = share.data.as_view().reshape(&[len]);
            elementwise::copy(self.kernels.as_ref(), here, there).unwrap();
            work(bytes, dtype, &share)?;
            let here = View::new(Mem::Host(bytes), dtype, shape);
            let there = share.data.reborrow().reshape(&[len]);
            elementwise::copy(self.kernels.as_ref(), there, here).unwrap();
        }
        Ok(())
    }
}

impl DeviceCommunicator for FakeDeviceGroup {
    fn rank(&self) -> usize {
        self.comm.rank()
    }

    fn size(&self) -> usize {
        self.comm.size()
    }

    fn describe(&self) -> String {
        "fake devices".into()
    }

    fn record_event(&self) -> Result<DeviceEvent, Error> {
        Ok(DeviceEvent::default())
    }

    fn barrier(&self, _: &DeviceEvent) -> Result<(), Error> {
        self.comm.barrier()
    }

    fn reduce_scatter(
        &self,
        _: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.each(tensors, |bytes, dtype, share| {
            assert_eq!(dtype, DType::F32);
            let data: &mut [f32] = bytemuck::cast_slice_mut(bytes);
            self.comm.reduce_scatter(data, &share.parts)?;
            // The elements of other ranks are undefined afterwards and must not be used.
            let own = share.parts.range_of(self.comm.rank());
            data[..own.start].fill(f32::NAN);
            data[own.end..].fill(f32::NAN);
            Ok(())
        })
    }

    fn all_gather(
        &self,
        _: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.each(tensors, |bytes, dtype, share| {
            self.comm.all_gather_bytes(bytes, &share.parts.times(dtype.size_bytes()))
        })
    }

    fn all_to_all(
        &self,
        _: &DeviceEvent,
        send: PartitionedTensor<'_>,
        receive: PartitionedTensor<'_>,
    ) -> Result<(), Error> {
        let width = send.data.dtype().size_bytes();
        let mut buffer = HostBuffer::zeroed(0);
        let sent =
            elementwise::copy_to_host(self.kernels.as_ref(), send.data.as_view(), &mut buffer)
                .unwrap();
        self.each(vec![receive], |bytes, _, share| {
            self.comm.all_to_all(sent, &send.parts.times(width), bytes, &share.parts.times(width))
        })
    }

    fn all_reduce(
        &self,
        _: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.each(tensors, |bytes, dtype, share| {
            assert_eq!(dtype, DType::F32);
            let data: &mut [f32] = bytemuck::cast_slice_mut(bytes);
            self.comm.reduce_scatter(data, &share.parts)?;
            self.comm.all_gather_parts(data, &share.parts)
        })
    }
}
