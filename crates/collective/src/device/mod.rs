//! Collectives on device tensors, with the summation order of the fixed reduction tree.
//!
//! A [`DeviceLink`] (NCCL) only moves bytes between devices. [`new_device_group`] builds reductions
//! on it with the backend's own kernel, in tree order (docs/internals/arithmetic.md, section 15).
//! All of this runs on a second stream, overlapped with computation.
//!
//! The ranks compare each call on the host before any device sends. A rank that is slow, dead or in
//! a different call is thus named in an error, and no GPU waits for it. Everything that allocates
//! comes before that comparison, and no thread allocates while a transfer is queued.
//!
//! Without a GPU, tests run the same code on devices in host memory. Their streams run their work
//! as late as possible, so a missing wait changes the result.

mod choose;
pub(crate) mod fake;
mod group;
mod schedule;
#[cfg(test)]
mod tests;

use std::fmt::Debug;

pub use choose::{DeviceTransport, connect_devices};
pub use group::new_device_group;
use neuroshard_kernels::backend::cuda::device::{CudaDevice, DeviceAddress, Event};
use neuroshard_kernels::tensor::ViewMut;
pub use schedule::RECEIVE_BUFFER_BYTES;

use super::{Error, Partition};

/// The handle of one rank on the collectives in device memory. Every rank must call the same
/// methods in the same order with the same sizes. A call returns when its result is ready.
pub trait DeviceCommunicator: Debug + Send + Sync {
    /// This rank, from 0.
    fn rank(&self) -> usize;
    /// Number of ranks.
    fn size(&self) -> usize;
    /// The transport, for logs: `NCCL 2.30.3`.
    fn describe(&self) -> String;
    /// Records an event after all compute work enqueued so far, for the communication thread.
    fn record_event(&self) -> Result<DeviceEvent, Error>;
    /// Returns once the device of every rank has passed its event `after`. It launches nothing.
    fn barrier(&self, after: &DeviceEvent) -> Result<(), Error>;
    /// In place, after the event `after`: of each f32 tensor, `tensor.parts.range_of(rank)` becomes
    /// its sum over all ranks, in tree order. The other elements are undefined afterwards.
    fn reduce_scatter(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error>;
    /// In place, after the event `after`: copies `tensor.parts.range_of(r)` of every rank r to all
    /// ranks. Elements may have any type.
    fn all_gather(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error>;
    /// In place, after the event `after`: every element becomes its sum over all ranks, in tree
    /// order.
    fn all_reduce(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error>;
    /// After the event `after`: sends part r of `send` to rank r, and receives part r of `receive`
    /// from it. Elements may have any type. The two ranks of a pair must agree on the lengths.
    fn all_to_all(
        &self,
        after: &DeviceEvent,
        send: PartitionedTensor<'_>,
        receive: PartitionedTensor<'_>,
    ) -> Result<(), Error>;
}

/// A tensor, and which rank owns which elements.
#[derive(Debug)]
pub struct PartitionedTensor<'a> {
    /// The elements, in the memory of this rank's device.
    pub data: ViewMut<'a>,
    /// The division of the elements among the ranks.
    pub parts: Partition,
}

/// An event on the stream of a device. The default is for a device that runs all work immediately.
#[derive(Clone, Debug, Default)]
pub struct DeviceEvent(Event);

/// Carries bytes between the devices of the ranks of a group.
pub trait DeviceLink: Debug + Send + Sync {
    /// This rank, from 0.
    fn rank(&self) -> usize;
    fn size(&self) -> usize;
    /// Its name, for logs.
    fn describe(&self) -> String;
    /// Adds `exchanges` to `stream`. All their transfers run at the same time. The i-th send of one
    /// rank is the i-th receive of its peer, with the same length. No range is empty. No other link
    /// of the device may have unfinished transfers.
    fn exchange(&self, stream: &dyn CudaDevice, exchanges: &[SendRecv]) -> Result<(), Error>;
    /// Returns a failure that happened since the last call and was not yet reported.
    fn check(&self) -> Result<(), Error>;
    /// Aborts all transfers in flight. This frees the stream and makes the link unusable.
    fn abort(&self);
}

/// What one rank exchanges with another.
#[derive(Clone, Debug)]
pub struct SendRecv {
    pub peer: usize,
    /// Sent to the other rank.
    pub sends: Vec<DeviceRange>,
    /// Received from the other rank.
    pub receives: Vec<DeviceRange>,
}

/// A range of device memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceRange {
    pub at: DeviceAddress,
    pub bytes: usize,
}
