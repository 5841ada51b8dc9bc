//! [`Recorder`]: communicators that pass every call on to others, and can list the collectives.

// A method that is left to its default would bypass the group's own.
#![deny(clippy::missing_trait_methods)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use neuroshard_base::files::Storage;
use neuroshard_collective::{
    Communicator, DeviceCommunicator, DeviceEvent, Error, Partition, PartitionedTensor, Request,
};
use neuroshard_kernels::tensor::DType;

use crate::parallel::Mesh;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Collective {
    AllReduce,
    ReduceScatter,
    AllGather,
    AllToAll,
}

/// One call of a collective, without its data. An all-to-all has two buffers: the one that it
/// sends, then the one that it receives.
#[derive(Debug)]
pub(super) enum CollectiveCall {
    /// The parts of each buffer: of f32 elements in a sum, and else of bytes.
    Host(Collective, Vec<Partition>),
    /// The type and the parts of each tensor.
    Device(Collective, Vec<(DType, Partition)>),
}

/// Calls, each with the number of its group.
type Calls = Vec<(usize, CollectiveCall)>;

/// Lists the collectives of a mesh, and of all groups that are split from it.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    groups: AtomicUsize,
    /// `None` while nothing is recorded.
    calls: Mutex<Option<Calls>>,
}

impl Recorder {
    /// A mesh of the same ranks and links as `mesh`, which has one stage.
    pub fn wrap_mesh(self: &Arc<Self>, mesh: &Mesh) -> Result<Mesh, Error> {
        let world = self.wrap(mesh.world().clone());
        let devices = mesh.devices().map(|devices| self.wrap(devices.clone()) as _);
        Ok(Mesh::new(world, 1, mesh.shards())?.with_devices(devices))
    }

    /// The collectives of `work`, in an order that is the same on all ranks.
    pub fn record<E>(
        &self,
        work: impl FnOnce() -> Result<(), E>,
    ) -> Result<Vec<CollectiveCall>, E> {
        *self.lock() = Some(Calls::new());
        work()?;
        let mut calls = self.lock().take().unwrap_or_default();
        // Different threads use the groups, so only the calls of each have a fixed order.
        calls.sort_by_key(|(group, _)| *group);
        Ok(calls.into_iter().map(|(_, call)| call).collect())
    }

    fn wrap<G: ?Sized>(self: &Arc<Self>, inner: Arc<G>) -> Arc<Recorded<G>> {
        let number = self.groups.fetch_add(1, Ordering::Relaxed);
        Arc::new(Recorded { inner, number, recorder: self.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Calls>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A group whose collectives a [`Recorder`] sees.
#[derive(Debug)]
struct Recorded<G: ?Sized> {
    inner: Arc<G>,
    number: usize,
    recorder: Arc<Recorder>,
}

impl<G: ?Sized> Recorded<G> {
    fn note(&self, call: impl FnOnce() -> CollectiveCall) {
        if let Some(calls) = &mut *self.recorder.lock() {
            calls.push((self.number, call()));
        }
    }

    fn note_on_host(&self, collective: Collective, buffers: &[&Partition]) {
        let buffers = buffers.iter().copied().cloned();
        self.note(|| CollectiveCall::Host(collective, buffers.collect()));
    }

    fn note_on_device<'a, 'b: 'a>(
        &self,
        collective: Collective,
        tensors: impl IntoIterator<Item = &'a PartitionedTensor<'b>>,
    ) {
        let tensors = tensors.into_iter().map(|it| (it.data.dtype(), it.parts.clone()));
        self.note(|| CollectiveCall::Device(collective, tensors.collect()));
    }
}

/// Writes methods that are the inner group's.
macro_rules! delegate {
    ($($method:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $method(&self, $($arg: $type),*) -> $result {
            self.inner.$method($($arg),*)
        }
    )*};
}

impl Communicator for Recorded<dyn Communicator> {
    delegate! {
        rank() -> usize;
        size() -> usize;
        hosts() -> Vec<u64>;
        describe() -> String;
        barrier() -> Result<(), Error>;
        broadcast(root: usize, bytes: &mut [u8]) -> Result<(), Error>;
        send(to: usize, tag: u32, bytes: Vec<u8>) -> Request;
        receive(from: usize, tag: u32, len: usize) -> Request;
        timeout() -> Duration;
        set_timeout(timeout: Duration) -> ();
        has_exited(rank: usize) -> bool;
        storage() -> Storage;
        after_step(done: u64) -> ();
    }

    fn all_gather(&self, mine: &[u8], all: &mut [u8]) -> Result<(), Error> {
        self.note_on_host(Collective::AllGather, &[&Partition::even(all.len(), self.size(), 1)]);
        self.inner.all_gather(mine, all)
    }

    fn reduce_scatter(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        self.note_on_host(Collective::ReduceScatter, &[parts]);
        self.inner.reduce_scatter(data, parts)
    }

    fn all_gather_parts(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        self.note_on_host(Collective::AllGather, &[&parts.times(size_of::<f32>())]);
        self.inner.all_gather_parts(data, parts)
    }

    fn all_gather_bytes(&self, data: &mut [u8], parts: &Partition) -> Result<(), Error> {
        self.note_on_host(Collective::AllGather, &[parts]);
        self.inner.all_gather_bytes(data, parts)
    }

    fn all_reduce(&self, data: &mut [f32]) -> Result<(), Error> {
        self.note_on_host(Collective::AllReduce, &[&Partition::even(data.len(), self.size(), 1)]);
        self.inner.all_reduce(data)
    }

    fn all_to_all(
        &self,
        send: &[u8],
        send_parts: &Partition,
        receive: &mut [u8],
        receive_parts: &Partition,
    ) -> Result<(), Error> {
        self.note_on_host(Collective::AllToAll, &[send_parts, receive_parts]);
        self.inner.all_to_all(send, send_parts, receive, receive_parts)
    }

    fn split(&self, color: usize) -> Result<Arc<dyn Communicator>, Error> {
        Ok(self.recorder.wrap::<dyn Communicator>(self.inner.split(color)?))
    }

    fn duplicate(&self) -> Result<Arc<dyn Communicator>, Error> {
        Ok(self.recorder.wrap::<dyn Communicator>(self.inner.duplicate()?))
    }

    fn abort(&self, code: i32) -> ! {
        self.inner.abort(code)
    }
}

/// Writes the in-place collectives of a device group.
macro_rules! in_place {
    ($($method:ident = $collective:ident;)*) => {$(
        fn $method(
            &self,
            after: &DeviceEvent,
            tensors: Vec<PartitionedTensor<'_>>,
        ) -> Result<(), Error> {
            self.note_on_device(Collective::$collective, &tensors);
            self.inner.$method(after, tensors)
        }
    )*};
}

impl DeviceCommunicator for Recorded<dyn DeviceCommunicator> {
    delegate! {
        rank() -> usize;
        size() -> usize;
        describe() -> String;
        record_event() -> Result<DeviceEvent, Error>;
        barrier(after: &DeviceEvent) -> Result<(), Error>;
    }

    in_place! {
        reduce_scatter = ReduceScatter;
        all_gather = AllGather;
        all_reduce = AllReduce;
    }

    fn all_to_all(
        &self,
        after: &DeviceEvent,
        send: PartitionedTensor<'_>,
        receive: PartitionedTensor<'_>,
    ) -> Result<(), Error> {
        self.note_on_device(Collective::AllToAll, [&send, &receive]);
        self.inner.all_to_all(after, send, receive)
    }
}
