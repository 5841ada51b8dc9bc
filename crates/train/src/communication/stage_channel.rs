//! Double-buffered transfers in one direction between the devices of two pipeline stages.
//!
//! A thread launches and awaits each transfer, so the stage computes meanwhile. In 1F1B at most
//! two micro-batches are between neighboring stages, so a sender never waits for a buffer there.

use std::collections::VecDeque;
use std::sync::Arc;

use neuroshard_collective::{
    CommThread, Communicator, DeviceCommunicator, Partition, PartitionedTensor, PendingResult,
};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};

use crate::Error;

/// One end of a stream of equally shaped tensors.
#[derive(Debug)]
pub(super) struct StageChannel {
    kernels: Arc<dyn Kernels>,
    devices: Arc<dyn DeviceCommunicator>,
    thread: CommThread,
    end: ChannelEnd,
    free: Vec<Tensor>,
    in_flight: VecDeque<PendingResult<Tensor>>,
    /// Receives of this step that have not been posted yet.
    unposted: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChannelEnd {
    Sender,
    Receiver,
}

impl StageChannel {
    /// A channel over `devices`, which links the two ranks of `pair`.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        pair: Arc<dyn Communicator>,
        devices: Arc<dyn DeviceCommunicator>,
        end: ChannelEnd,
    ) -> Result<Self, Error> {
        let thread = CommThread::new(pair)?;
        Ok(Self {
            kernels,
            devices,
            thread,
            end,
            free: Vec::new(),
            in_flight: VecDeque::new(),
            unposted: 0,
        })
    }

    /// Prepares for `count` tensors. Their `dtype` and `shape` are the same in every step.
    pub fn start_step(&mut self, dtype: DType, shape: &[usize], count: usize) -> Result<(), Error> {
        while self.free.len() + self.in_flight.len() < BUFFERS {
            self.free.push(self.kernels.zeros(dtype, shape)?);
        }
        if self.end == ChannelEnd::Receiver {
            self.unposted = count;
        }
        self.post_receives()
    }

    /// Starts to send a copy of `tensor`.
    pub fn send(&mut self, tensor: &Tensor) -> Result<(), Error> {
        let mut buffer = match self.free.pop() {
            Some(buffer) => buffer,
            None => self.wait_for_oldest()?,
        };
        elementwise::copy(self.kernels.as_ref(), buffer.view_mut(), tensor.view())?;
        self.start_transfer(buffer)
    }

    /// Waits for the next tensor, and copies it to `out`.
    pub fn receive(&mut self, out: &mut Tensor) -> Result<(), Error> {
        let buffer = self.wait_for_oldest()?;
        elementwise::copy(self.kernels.as_ref(), out.view_mut(), buffer.view())?;
        self.free.push(buffer);
        self.post_receives()
    }

    /// Waits until all sends have completed.
    pub fn flush(&mut self) -> Result<(), Error> {
        while self.end == ChannelEnd::Sender && !self.in_flight.is_empty() {
            let buffer = self.wait_for_oldest()?;
            self.free.push(buffer);
        }
        Ok(())
    }

    fn post_receives(&mut self) -> Result<(), Error> {
        while self.unposted > 0
            && let Some(buffer) = self.free.pop()
        {
            self.unposted -= 1;
            self.start_transfer(buffer)?;
        }
        Ok(())
    }

    /// An all-to-all of two ranks in which only one part is not empty.
    fn start_transfer(&mut self, mut buffer: Tensor) -> Result<(), Error> {
        let devices = self.devices.clone();
        let end = self.end;
        let mut empty = self.kernels.zeros(buffer.dtype(), &[0])?;
        let after = devices.record_event()?;
        self.in_flight.push_back(self.thread.submit(move |_| {
            let mut lengths = [0; 2];
            let nothing = PartitionedTensor {
                data: empty.view_mut(),
                parts: Partition::from_lengths(lengths),
            };
            lengths[1 - devices.rank()] = buffer.shape().len();
            let payload = PartitionedTensor {
                data: buffer.view_mut(),
                parts: Partition::from_lengths(lengths),
            };
            match end {
                ChannelEnd::Sender => devices.all_to_all(&after, payload, nothing)?,
                ChannelEnd::Receiver => devices.all_to_all(&after, nothing, payload)?,
            }
            Ok(buffer)
        }));
        Ok(())
    }

    fn wait_for_oldest(&mut self) -> Result<Tensor, Error> {
        let Some(pending) = self.in_flight.pop_front() else {
            unreachable!("more transfers than were announced")
        };
        self.kernels.flush()?;
        Ok(pending.wait()?)
    }
}

impl Drop for StageChannel {
    fn drop(&mut self) {
        // After a failed step, the neighbor will never answer. Waiting for the timeout would hold
        // back this rank's error, which is the one that explains the failure.
        if !self.in_flight.is_empty() {
            self.thread.detach();
        }
    }
}

const BUFFERS: usize = 2;

#[cfg(test)]
mod tests {
    use neuroshard_collective::on_fake_devices;

    use super::*;

    #[test]
    fn dropping_does_not_wait_for_posted_receives() {
        on_fake_devices(2, |rank| {
            let end = [ChannelEnd::Sender, ChannelEnd::Receiver][rank.comm.rank()];
            let channel =
                StageChannel::new(rank.kernels.clone(), rank.comm.clone(), rank.devices, end);
            let mut channel = channel.unwrap();
            channel.start_step(DType::F32, &[4], 1).unwrap();
            if end == ChannelEnd::Receiver {
                drop(channel);
                return rank.comm.barrier().unwrap();
            }
            rank.comm.barrier().unwrap();
            channel.send(&rank.kernels.zeros(DType::F32, &[4]).unwrap()).unwrap();
            channel.flush().unwrap();
        });
    }
}
