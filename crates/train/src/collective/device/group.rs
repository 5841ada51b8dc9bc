//! Collectives over a link between devices. The ranks compare every call, and every wait has a
//! timeout.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::tree::{self, DeviceTensor, failed};
use super::{DeviceCommunicator, DeviceEvent, DeviceLink, PartitionedTensor};
use crate::backend::cuda::{CommStream, Cuda};
use crate::collective::call::{Call, Operation};
use crate::collective::{Communicator, Error};
use crate::tensor::DType;

/// Collectives of the ranks of `comm` over `link`. The tensors are on the device of `cuda`.
/// Collective. `name` is this rank's number in errors.
pub fn new_device_group(
    comm: &dyn Communicator,
    cuda: &Cuda,
    link: Arc<dyn DeviceLink>,
    name: usize,
) -> Result<Arc<dyn DeviceCommunicator>, Error> {
    let size = comm.size();
    if !size.is_power_of_two() || (link.size(), link.rank()) != (size, comm.rank()) {
        let what = format!(
            "rank {} of {size} cannot sum as rank {} of {} over {}: use a power of two of \
             ranks, the same in both groups, or set parallel.device_link = \"host\"",
            comm.rank(),
            link.rank(),
            link.size(),
            link.describe()
        );
        return Err(Error::Group { what });
    }
    // A group of its own: another thread may use `comm` at the same time.
    let control = comm.split(0)?;
    let mut names = vec![0u64; size];
    control.all_gather(bytemuck::bytes_of(&(name as u64)), bytemuck::cast_slice_mut(&mut names))?;
    let comm_stream = CommStream::new(cuda).map_err(|error| failed(&error))?;
    let names = names.into_iter().map(|name| name as usize).collect();
    let state = Mutex::new(State { comm_stream, sequence: 0, broken: None });
    Ok(Arc::new(Group { control, names, link, cuda: cuda.clone(), state }))
}

/// The devices of a group of ranks.
#[derive(Debug)]
struct Group {
    /// Compares the calls of the ranks, in host memory.
    control: Arc<dyn Communicator>,
    /// The ranks' numbers in errors.
    names: Vec<usize>,
    link: Arc<dyn DeviceLink>,
    cuda: Cuda,
    state: Mutex<State>,
}

/// Locked during a call.
#[derive(Debug)]
struct State {
    comm_stream: CommStream,
    /// Number of the next call.
    sequence: u64,
    /// Why the group is no longer usable.
    broken: Option<Error>,
}

impl Group {
    fn make(
        &self,
        operation: Operation,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
        work: impl FnOnce(&mut CommStream, &[DeviceTensor]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // A panic while the lock is held is a bug here. The sequence number is still right.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = &state.broken {
            return Err(error.clone());
        }
        // An error here reaches no other rank, so the group can still be used.
        let placed =
            tensors.into_iter().map(|share| self.place(operation, &state.comm_stream, share));
        let placed = placed.collect::<Result<Vec<_>, _>>()?;
        let sequence = state.sequence;
        state.sequence += 1;
        let outcome = self.agree(operation, sequence, &placed).and_then(|()| {
            let comm_stream = &mut state.comm_stream;
            comm_stream.device().wait_event(&after.0).map_err(|error| failed(&error))?;
            work(comm_stream, &placed)?;
            self.wait(comm_stream)
        });
        outcome.inspect_err(|error| {
            self.link.abort();
            state.broken = Some(error.clone());
        })
    }

    /// The addresses of a tensor and its parts, if they match each other and the operation.
    fn place(
        &self,
        operation: Operation,
        comm_stream: &CommStream,
        share: PartitionedTensor<'_>,
    ) -> Result<DeviceTensor, Error> {
        let PartitionedTensor { data, parts } = share;
        let (dtype, len, size) = (data.dtype(), data.shape().len(), self.names.len());
        if parts.ranks() != size || parts.len() != len {
            let what = format!(
                "{} parts of {} elements do not divide {len} elements among {size} ranks",
                parts.ranks(),
                parts.len()
            );
            return Err(Error::Group { what });
        }
        if operation != Operation::AllGatherParts && dtype != DType::F32 {
            let what = format!("a sum between ranks needs f32, not {dtype:?}");
            return Err(Error::Group { what });
        }
        let parts = parts.times(dtype.size_bytes());
        let at = comm_stream.tensor_address(data).map_err(|error| failed(&error))?;
        Ok(DeviceTensor { at, ranges: (0..size).map(|r| parts.range_of(r)).collect() })
    }

    /// Returns when every rank has made this call. An error if the calls differ.
    fn agree(
        &self,
        operation: Operation,
        sequence: u64,
        placed: &[DeviceTensor],
    ) -> Result<(), Error> {
        let bytes =
            placed.iter().flat_map(|tensor| tensor.ranges.last()).map(|last| last.end).sum();
        let ranges = placed.iter().flat_map(|tensor| tensor.ranges.iter().cloned());
        let mine = Call { sequence, ..Call::new(operation, bytes).with_ranges(ranges) };
        let mut all = vec![mine; self.names.len()];
        self.control.all_gather(bytemuck::bytes_of(&mine), bytemuck::cast_slice_mut(&mut all))?;
        all.iter().zip(&self.names).try_for_each(|(theirs, name)| mine.check(*name, theirs))
    }

    /// Waits until the device has finished the work of this call.
    fn wait(&self, comm_stream: &CommStream) -> Result<(), Error> {
        let device = comm_stream.device();
        let end = device.record_event().map_err(|error| failed(&error))?;
        let (started, mut pause) = (Instant::now(), SHORTEST_PAUSE);
        loop {
            let passed = device.query_event(&end).map_err(|error| failed(&error))?;
            self.link.check()?;
            if passed {
                return Ok(());
            }
            let (waited, timeout) = (started.elapsed(), self.control.timeout());
            if waited > timeout {
                return Err(Error::Silent { ranks: self.partners(), waited });
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// The ranks with which this one exchanges data. If data is missing, it should have come from
    /// one of them.
    fn partners(&self) -> Vec<usize> {
        let (rank, size) = (self.link.rank(), self.names.len());
        (0..size.ilog2()).map(|level| self.names[rank ^ (1 << level)]).collect()
    }
}

impl DeviceCommunicator for Group {
    fn rank(&self) -> usize {
        self.link.rank()
    }

    fn size(&self) -> usize {
        self.names.len()
    }

    fn describe(&self) -> String {
        self.link.describe()
    }

    fn record_event(&self) -> Result<DeviceEvent, Error> {
        Ok(DeviceEvent(self.cuda.device().record_event().map_err(|error| failed(&error))?))
    }

    fn reduce_scatter(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::ReduceScatter, after, tensors, |comm_stream, all| {
            tree::reduce_scatter(self.link.as_ref(), comm_stream, all)
        })
    }

    fn all_gather(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::AllGatherParts, after, tensors, |comm_stream, all| {
            tree::all_gather(self.link.as_ref(), comm_stream, all)
        })
    }

    fn all_reduce(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::AllReduce, after, tensors, |comm_stream, all| {
            tree::reduce_scatter(self.link.as_ref(), comm_stream, all)?;
            tree::all_gather(self.link.as_ref(), comm_stream, all)
        })
    }
}

/// The first pause between two checks of the device.
const SHORTEST_PAUSE: Duration = Duration::from_micros(5);
const LONGEST_PAUSE: Duration = Duration::from_micros(200);
