//! Collectives over a link between devices. The ranks compare every call, and every wait has a
//! timeout.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use neuroshard_kernels::backend::cuda::device::Event;
use neuroshard_kernels::backend::cuda::{CommStream, Cuda, PreparedSums, driver};
use neuroshard_kernels::tensor::DType;

use super::schedule::{DeviceTensor, Schedule, TransferStep, failed};
use super::{DeviceCommunicator, DeviceEvent, DeviceLink, PartitionedTensor, schedule};
use crate::call::{Call, Operation};
use crate::timeout::RankWait;
use crate::{Communicator, Error};

/// Collectives of the ranks of `comm` over `link`. The tensors are on the device of `cuda`.
/// Collective. `name` is this rank's number in errors.
pub fn new_device_group(
    comm: &dyn Communicator,
    cuda: &Cuda,
    link: Arc<dyn DeviceLink>,
    name: usize,
) -> Result<Arc<dyn DeviceCommunicator>, Error> {
    let size = comm.size();
    if (link.size(), link.rank()) != (size, comm.rank()) {
        let what = format!(
            "rank {} of {size} cannot sum as rank {} of {} over {}",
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
    let schedule = Schedule::new(comm.rank(), &comm.hosts());
    Ok(Arc::new(Group { control, names, schedule, link, cuda: cuda.clone(), state }))
}

/// The devices of a group of ranks.
#[derive(Debug)]
struct Group {
    /// Compares the calls of the ranks, in host memory.
    control: Arc<dyn Communicator>,
    /// The ranks' numbers in error messages.
    names: Vec<usize>,
    schedule: Schedule,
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
    /// Locks the group, unless it is broken.
    fn state(&self) -> Result<MutexGuard<'_, State>, Error> {
        // A panic while the lock is held is a bug here. The sequence number is still right.
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.broken.clone().map_or(Ok(state), Err)
    }

    fn make(
        &self,
        operation: Operation,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
        plan: impl FnOnce(&mut CommStream, &[DeviceTensor]) -> Result<Vec<TransferStep>, Error>,
    ) -> Result<(), Error> {
        let mut state = self.state()?;
        // An error here reaches no other rank, so the group can still be used.
        let placed =
            tensors.into_iter().map(|share| self.place(operation, &state.comm_stream, share));
        let placed = placed.collect::<Result<Vec<_>, _>>()?;
        let sequence = state.sequence;
        state.sequence += 1;
        let comm_stream = &mut state.comm_stream;
        // Outlives the abort below, which ends a failed transfer.
        let mut _gate = None;
        let ordered = comm_stream.device().wait_event(&after.0).map_err(|error| failed(&error));
        let outcome = ordered.and_then(|()| {
            let mut steps = plan(comm_stream, &placed)?;
            for step in &mut steps {
                step.exchanges.retain(|it| !it.sends.is_empty() || !it.receives.is_empty());
            }
            let sums: Vec<_> = steps.iter().map(|step| &step.sums[..]).collect();
            let sums = comm_stream.prepare(&sums).map_err(|error| failed(&error))?;
            self.agree(operation, sequence, &placed)?;
            _gate = Some(driver::begin_transfer());
            self.run(comm_stream, &steps, &sums)
        });
        outcome.inspect_err(|error| {
            self.link.abort();
            // The caller may free the tensors next. The first error is the one to report.
            let _ = state.comm_stream.device().synchronize();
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
        let dtype = data.dtype();
        let size = self.names.len();
        parts.check(data.shape().len(), size)?;
        if matches!(operation, Operation::ReduceScatter | Operation::AllReduce)
            && dtype != DType::F32
        {
            let what = format!("a sum between ranks needs f32, not {dtype:?}");
            return Err(Error::Group { what });
        }
        let parts = parts.times(dtype.size_bytes());
        let at = comm_stream.tensor_address(data).map_err(|error| failed(&error))?;
        Ok(DeviceTensor { at, ranges: (0..size).map(|r| parts.range_of(r)).collect() })
    }

    /// Returns when every rank has made this call. Fails if the calls differ.
    fn agree(
        &self,
        operation: Operation,
        sequence: u64,
        placed: &[DeviceTensor],
    ) -> Result<(), Error> {
        if let (Operation::AllToAll, [send, receive]) = (operation, placed) {
            return self.agree_on_all_to_all(sequence, send, receive);
        }
        let bytes =
            placed.iter().flat_map(|tensor| tensor.ranges.last()).map(|last| last.end).sum();
        let ranges = placed.iter().flat_map(|tensor| tensor.ranges.iter().cloned());
        let mine = Call { sequence, ..Call::new(operation, bytes).with_ranges(ranges) };
        let all = self.gather_calls(mine)?;
        all.iter().zip(&self.names).try_for_each(|(theirs, name)| mine.check(*name, theirs))
    }

    /// In an all-to-all every rank has its own lengths. Each transfer enters the digest of its
    /// sender and of its receiver, so the digests cancel out if all pairs agree.
    fn agree_on_all_to_all(
        &self,
        sequence: u64,
        send: &DeviceTensor,
        receive: &DeviceTensor,
    ) -> Result<(), Error> {
        let call = Call { sequence, ..Call::new(Operation::AllToAll, 0) };
        let digest = |from, to, bytes| call.with_ranges([from..to, 0..bytes].into_iter()).shape;
        let mut mine = call;
        for peer in 0..self.size() {
            mine.shape ^= digest(self.rank(), peer, send.part(peer).bytes);
            mine.shape ^= digest(peer, self.rank(), receive.part(peer).bytes);
        }
        let mut balance = 0;
        for (theirs, name) in self.gather_calls(mine)?.into_iter().zip(&self.names) {
            call.check(*name, &Call { shape: 0, ..theirs })?;
            balance ^= theirs.shape;
        }
        if balance != 0 {
            let what = format!("ranks {:?} disagree on the lengths of an all-to-all", self.names);
            return Err(Error::Group { what });
        }
        Ok(())
    }

    fn gather_calls(&self, mine: Call) -> Result<Vec<Call>, Error> {
        let mut calls = vec![mine; self.names.len()];
        self.control.all_gather(bytemuck::bytes_of(&mine), bytemuck::cast_slice_mut(&mut calls))?;
        Ok(calls)
    }

    /// Enqueues the steps, and waits for them.
    fn run(
        &self,
        comm_stream: &CommStream,
        steps: &[TransferStep],
        sums: &[PreparedSums],
    ) -> Result<(), Error> {
        for (step, sums) in steps.iter().zip(sums) {
            if !step.exchanges.is_empty() {
                self.link.exchange(comm_stream.device().as_ref(), &step.exchanges)?;
            }
            comm_stream.add(sums).map_err(|error| failed(&error))?;
        }
        let end = comm_stream.device().record_event().map_err(|error| failed(&error))?;
        self.wait(comm_stream, &end, || self.partners(steps))
    }

    /// Waits until the device has passed `end`, which depends on the `awaited` ranks.
    fn wait(
        &self,
        comm_stream: &CommStream,
        end: &Event,
        awaited: impl Fn() -> Vec<usize>,
    ) -> Result<(), Error> {
        let device = comm_stream.device();
        let started = Instant::now();
        let mut wait = RankWait::new(self.control.timeout());
        let mut pause = SHORTEST_PAUSE;
        loop {
            let passed = device.query_event(end).map_err(|error| failed(&error))?;
            self.link.check()?;
            if passed {
                return Ok(());
            }
            // NCCL does not notice the exit of a rank whose GPU it reaches without a network.
            if started.elapsed() > EXIT_GRACE
                && let Some(rank) = (0..self.size()).find(|rank| self.control.has_exited(*rank))
            {
                return Err(Error::Lost { rank: self.names[rank] });
            }
            wait.next_sleep(&awaited)?;
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// The ranks with which this one exchanges data. If data is missing, it should have come from
    /// one of them.
    fn partners(&self, steps: &[TransferStep]) -> Vec<usize> {
        let exchanges = steps.iter().flat_map(|step| &step.exchanges);
        let names: BTreeSet<_> = exchanges.map(|exchange| self.names[exchange.peer]).collect();
        names.into_iter().collect()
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

    fn barrier(&self, after: &DeviceEvent) -> Result<(), Error> {
        let state = self.state()?;
        self.wait(&state.comm_stream, &after.0, || vec![self.names[self.rank()]])?;
        self.control.barrier()
    }

    fn reduce_scatter(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::ReduceScatter, after, tensors, |comm_stream, all| {
            self.schedule.reduce_scatter(comm_stream, all)
        })
    }

    fn all_gather(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::AllGatherParts, after, tensors, |_, all| {
            Ok(self.schedule.all_gather(all))
        })
    }

    fn all_reduce(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        self.make(Operation::AllReduce, after, tensors, |comm_stream, all| {
            let mut steps = self.schedule.reduce_scatter(comm_stream, all)?;
            steps.extend(self.schedule.all_gather(all));
            Ok(steps)
        })
    }

    fn all_to_all(
        &self,
        after: &DeviceEvent,
        send: PartitionedTensor<'_>,
        receive: PartitionedTensor<'_>,
    ) -> Result<(), Error> {
        self.make(Operation::AllToAll, after, vec![send, receive], |comm_stream, both| {
            let from = both[0].part(self.rank());
            let to = both[1].part(self.rank());
            // If the lengths differ, the comparison of the calls fails next.
            let copied = comm_stream.device().copy(to.at, from.at, from.bytes.min(to.bytes));
            copied.map_err(|error| failed(&error))?;
            Ok(vec![schedule::all_to_all(self.link.as_ref(), &both[0], &both[1])])
        })
    }
}

/// A rank may finish its part of a call, and exit, a little before this one.
const EXIT_GRACE: Duration = Duration::from_secs(1);
/// The first pause between two checks of the device.
const SHORTEST_PAUSE: Duration = Duration::from_micros(5);
const LONGEST_PAUSE: Duration = Duration::from_micros(200);
