//! A communicator whose sums and gathers of f32 go through device memory. All other calls use host
//! memory, so the communicator contract can also be tested with devices.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_collective::{
    Communicator, DeviceCommunicator, DeviceEvent, Error, Partition, PartitionedTensor, Request,
};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

#[derive(Debug)]
pub struct OnDevices {
    pub comm: Arc<dyn Communicator>,
    pub kernels: Arc<dyn Kernels>,
    pub devices: Arc<dyn DeviceCommunicator>,
}

type Call =
    fn(&dyn DeviceCommunicator, &DeviceEvent, Vec<PartitionedTensor<'_>>) -> Result<(), Error>;

impl OnDevices {
    fn through(&self, data: &mut [f32], parts: &Partition, call: Call) -> Result<(), Error> {
        let k = self.kernels.as_ref();
        let shape = [data.len()];
        let mut tensor = k.zeros(DType::F32, &shape).unwrap();
        elementwise::copy(k, tensor.view_mut(), View::from_slice(data, &shape)).unwrap();
        let after = self.devices.record_event()?;
        let share = PartitionedTensor { data: tensor.view_mut(), parts: parts.clone() };
        call(self.devices.as_ref(), &after, vec![share])?;
        elementwise::copy(k, ViewMut::from_slice(data, &shape), tensor.view()).unwrap();
        Ok(())
    }
}

impl Communicator for OnDevices {
    fn rank(&self) -> usize {
        self.comm.rank()
    }

    fn size(&self) -> usize {
        self.comm.size()
    }

    fn hosts(&self) -> Vec<u64> {
        self.comm.hosts()
    }

    fn describe(&self) -> String {
        self.devices.describe()
    }

    fn barrier(&self) -> Result<(), Error> {
        self.comm.barrier()
    }

    fn broadcast(&self, root: usize, bytes: &mut [u8]) -> Result<(), Error> {
        self.comm.broadcast(root, bytes)
    }

    fn all_gather(&self, mine: &[u8], all: &mut [u8]) -> Result<(), Error> {
        self.comm.all_gather(mine, all)
    }

    fn reduce_scatter(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        self.through(data, parts, |devices, after, tensors| devices.reduce_scatter(after, tensors))
    }

    fn all_gather_parts(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        self.through(data, parts, |devices, after, tensors| devices.all_gather(after, tensors))
    }

    fn all_gather_bytes(&self, data: &mut [u8], parts: &Partition) -> Result<(), Error> {
        self.comm.all_gather_bytes(data, parts)
    }

    fn all_reduce(&self, data: &mut [f32]) -> Result<(), Error> {
        let parts = Partition::even(data.len(), self.size(), 16);
        self.through(data, &parts, |devices, after, tensors| devices.all_reduce(after, tensors))
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        self.comm.send(to, tag, bytes)
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        self.comm.receive(from, tag, len)
    }

    fn split(&self, color: usize) -> Result<Arc<dyn Communicator>, Error> {
        self.comm.split(color)
    }

    fn duplicate(&self) -> Result<Arc<dyn Communicator>, Error> {
        self.comm.duplicate()
    }

    fn timeout(&self) -> Duration {
        self.comm.timeout()
    }

    fn set_timeout(&self, timeout: Duration) {
        self.comm.set_timeout(timeout);
    }

    fn abort(&self, code: i32) -> ! {
        self.comm.abort(code)
    }
}
