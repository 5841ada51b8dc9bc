//! One launch order for all groups that share devices.
//!
//! NCCL demands that the operations of all communicators of a GPU are serialized, in an order on
//! which all ranks agree (its user guide, "Using multiple NCCL communicators concurrently"). A
//! pipeline stage has up to five, each with a thread of its own.
//!
//! So each rank has a lock, and an operation holds the locks of all its ranks until it has ended on
//! them. The moments at which operations have all their locks are the global order.
//!
//! An operation takes no lock before the data of all its ranks is ready, so a holder never waits
//! for computation. It takes the lock of its rank 0 first, which in a link is the earlier stage. So
//! a link that holds a lock waits only for one of the next stage, and a stage's data-parallel
//! operation only for links. Every chain of waits leads to later stages, and none is a cycle.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use neuroshard_collective::{DeviceCommunicator, DeviceEvent, Error, PartitionedTensor};

/// The lock of one rank's device.
#[derive(Clone, Debug, Default)]
pub(super) struct LaunchOrder(Arc<Mutex<()>>);

impl LaunchOrder {
    /// `group`, with its operations in this order. All its ranks must do the same.
    pub fn apply_to(&self, group: Arc<dyn DeviceCommunicator>) -> Arc<dyn DeviceCommunicator> {
        Arc::new(OrderedGroup { group, order: self.clone() })
    }
}

#[derive(Debug)]
struct OrderedGroup {
    group: Arc<dyn DeviceCommunicator>,
    order: LaunchOrder,
}

impl OrderedGroup {
    /// Takes this rank's lock, after rank 0 has taken its own. Collective.
    fn lock(&self, after: &DeviceEvent) -> Result<MutexGuard<'_, ()>, Error> {
        // A holder's waits have timeouts, so this one ends too.
        let lock = || self.order.0.lock().unwrap_or_else(PoisonError::into_inner);
        self.group.barrier(after)?;
        let first = (self.rank() == 0).then(lock);
        self.group.barrier(after)?;
        // The operation begins with a comparison of the calls, which waits for the other ranks.
        Ok(first.unwrap_or_else(lock))
    }
}

impl DeviceCommunicator for OrderedGroup {
    fn rank(&self) -> usize {
        self.group.rank()
    }

    fn size(&self) -> usize {
        self.group.size()
    }

    fn describe(&self) -> String {
        self.group.describe()
    }

    fn record_event(&self) -> Result<DeviceEvent, Error> {
        self.group.record_event()
    }

    fn barrier(&self, after: &DeviceEvent) -> Result<(), Error> {
        self.group.barrier(after)
    }

    fn reduce_scatter(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        let _device = self.lock(after)?;
        self.group.reduce_scatter(after, tensors)
    }

    fn all_gather(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        let _device = self.lock(after)?;
        self.group.all_gather(after, tensors)
    }

    fn all_reduce(
        &self,
        after: &DeviceEvent,
        tensors: Vec<PartitionedTensor<'_>>,
    ) -> Result<(), Error> {
        let _device = self.lock(after)?;
        self.group.all_reduce(after, tensors)
    }

    fn all_to_all(
        &self,
        after: &DeviceEvent,
        send: PartitionedTensor<'_>,
        receive: PartitionedTensor<'_>,
    ) -> Result<(), Error> {
        let _device = self.lock(after)?;
        self.group.all_to_all(after, send, receive)
    }
}
