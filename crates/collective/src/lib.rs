//! Deterministic collectives (all-reduce, reduce-scatter, all-gather) between a cluster's ranks.
//!
//! A [`Link`] carries bytes between two ranks: MPI, sockets, or channels between threads. A
//! [`Communicator`] builds collectives on it. Sums follow the fixed binary tree of
//! docs/internals/arithmetic.md: rank r and rank r+1 (r even) first, then pairs of pairs, and so
//! on. The reductions of MPI and other libraries are not used, so the result does not depend on the
//! transport.
//!
//! `start` finds the ranks and opens a `Link`. `group` builds a communicator on it. Ranks of one
//! host that form an aligned block of 2^k ranks share memory, and add the lower levels of the tree
//! there. Ranks with the same local rank on different hosts add the upper levels over the link.
//!
//! All ranks compare every call (number, operation, length, parts) before they use its result, and
//! every sum counts its contributors. Every wait has a timeout, which allows for the other rank's
//! work and for an outage (`timeout`). If a rank dies, hangs or makes a different call, the errors
//! of the other ranks name it.
//!
//! It knows nothing of models or training, and starts no async runtime.

#![allow(unsafe_code, reason = "MPI, NCCL and shared memory")]

mod affinity;
mod bind;
mod call;
mod channels;
mod comm_thread;
mod contexts;
mod device;
mod error;
mod fallback;
mod frame;
mod group;
mod group_link;
mod hosts;
mod launcher;
mod mailbox;
pub mod mpi;
pub mod nccl;
mod open_mpi;
mod outcome;
mod own_file;
mod panics;
mod parts;
mod request;
mod shared_memory;
pub mod socket;
mod start;
mod sum;
mod threads;
mod timeout;
mod topology;
mod transport;
mod tree;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

pub use bind::{BindPreference, Binding, CpuAssignment, Oversubscription, bind};
pub use channels::thread_links;
pub use comm_thread::{CommThread, PendingResult};
#[doc(hidden)]
pub use device::fake::on_devices as on_fake_devices;
pub use device::{
    DeviceCommunicator, DeviceEvent, DeviceLink, DeviceRange, DeviceTransport, PartitionedTensor,
    RECEIVE_BUFFER_BYTES, SendRecv, connect_devices, new_device_group,
};
pub use error::Error;
pub use group::new_group;
pub use hosts::{host_group_size, host_name};
pub use mailbox::Mailbox;
use neuroshard_base::files::Storage;
pub use open_mpi::open_mpi_kill_timeout;
pub use outcome::{SharedError, agree, agree_after_io, merge_outcomes, run_on_rank_zero};
pub use parts::Partition;
pub use request::{Completer, Request, StallWatch};
pub use start::{ConnectedRanks, StartOptions, is_rank_zero, launched_processes, start};
pub use threads::{single_rank, thread_ranks};
pub use timeout::{default_timeout, disk_timeout, timeout_after};
pub use topology::{format_list, numa_nodes};

/// The handle of one rank on its group. Every rank must call the same methods in the same order
/// with the same sizes. If a rank does not, or does not respond before the timeout, the error names
/// it.
pub trait Communicator: Debug + Send + Sync {
    /// This rank, from 0.
    fn rank(&self) -> usize;
    /// Number of ranks. Sums in host memory are fastest with a power of two.
    fn size(&self) -> usize;
    /// The host of each rank. Equal numbers mean the same host.
    fn hosts(&self) -> Vec<u64>;
    /// The transport, for logs: `Open MPI 4.1.4, shared memory inside a host`.
    fn describe(&self) -> String;
    /// Returns when every rank has called it.
    fn barrier(&self) -> Result<(), Error>;
    /// Copies `bytes` from rank `root` to all ranks.
    fn broadcast(&self, root: usize, bytes: &mut [u8]) -> Result<(), Error>;
    /// `all = mine of rank 0, mine of rank 1, …`; every `mine` has the same length.
    fn all_gather(&self, mine: &[u8], all: &mut [u8]) -> Result<(), Error>;
    /// In place: `data[parts.range_of(rank)]` becomes its sum over all ranks, in tree order. The
    /// other elements are undefined afterwards.
    fn reduce_scatter(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error>;
    /// In place: copies `data[parts.range_of(r)]` of every rank r to all ranks.
    fn all_gather_parts(&self, data: &mut [f32], parts: &Partition) -> Result<(), Error> {
        self.all_gather_bytes(bytemuck::cast_slice_mut(data), &parts.times(size_of::<f32>()))
    }
    /// Like [`Self::all_gather_parts`], for elements of any type. `parts` are ranges of bytes.
    fn all_gather_bytes(&self, data: &mut [u8], parts: &Partition) -> Result<(), Error>;
    /// In place: every element becomes its sum over all ranks, in tree order.
    fn all_reduce(&self, data: &mut [f32]) -> Result<(), Error> {
        let parts = Partition::even(data.len(), self.size(), 1);
        self.reduce_scatter(data, &parts)?;
        self.all_gather_parts(data, &parts)
    }
    /// Sends part r of `send` to rank r, and receives part r of `receive` from it. Parts are ranges
    /// of bytes, and the two ranks of a pair must agree on their lengths.
    fn all_to_all(
        &self,
        send: &[u8],
        send_parts: &Partition,
        receive: &mut [u8],
        receive_parts: &Partition,
    ) -> Result<(), Error> {
        let mut sent = Vec::new();
        let mut awaited = Vec::new();
        for peer in 0..self.size() {
            let outgoing = &send[send_parts.range_of(peer)];
            let incoming = receive_parts.range_of(peer);
            if peer == self.rank() {
                receive[incoming].copy_from_slice(outgoing);
                continue;
            }
            if !incoming.is_empty() {
                awaited.push((self.receive(peer, ALL_TO_ALL_TAG, incoming.len()), incoming));
            }
            if !outgoing.is_empty() {
                sent.push(self.send(peer, ALL_TO_ALL_TAG, outgoing.to_vec()));
            }
        }
        for (request, incoming) in awaited {
            receive[incoming].copy_from_slice(&request.wait(self.timeout())?);
        }
        sent.into_iter().try_for_each(|request| request.wait(self.timeout()).map(drop))
    }
    /// Starts sending `bytes` to rank `to`. Messages with the same sender, receiver and tag arrive
    /// in the order in which they were sent. Tags are below 30.
    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request;
    /// Starts receiving exactly `len` bytes from rank `from`.
    fn receive(&self, from: usize, tag: u32, len: usize) -> Request;
    /// Creates a new group of the ranks that give the same `color`, in rank order. A rank must not
    /// split groups from two threads at once. The new groups may be used at the same time.
    fn split(&self, color: usize) -> Result<Arc<dyn Communicator>, Error>;
    /// A new group of the same ranks with its own timeout, for work that takes longer or shorter.
    /// Collective.
    fn duplicate(&self) -> Result<Arc<dyn Communicator>, Error>;
    /// How long a rank may take to respond.
    fn timeout(&self) -> Duration;
    /// Sets the timeout of this group and of the groups split from it.
    fn set_timeout(&self, timeout: Duration);
    /// Whether `rank` is known to have exited, for waits that do not pass through this group.
    fn has_exited(&self, _rank: usize) -> bool {
        false
    }
    /// How this rank reaches the files of the job.
    fn storage(&self) -> Storage {
        Storage::Shared
    }
    /// Called when `done` optimizer steps are complete. A pool tests its machine here, while
    /// nothing else uses the device.
    fn after_step(&self, _done: u64) {}
    /// Terminates every rank of the job now, with this exit code.
    fn abort(&self, code: i32) -> !;
}

/// Carries bytes between the ranks of a job.
pub trait Link: Debug + Send + Sync {
    /// This rank, from 0.
    fn rank(&self) -> usize;
    fn size(&self) -> usize;
    /// Its name, for logs.
    fn describe(&self) -> String;
    /// Starts a send. Messages with the same sender, receiver and tag arrive in the order in which
    /// they were sent. Tags are below 32,767.
    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request;
    /// Starts receiving exactly `len` bytes. A length mismatch is an error on both ranks.
    fn receive(&self, from: usize, tag: u32, len: usize) -> Request;
    /// See [`Communicator::has_exited`]. MPI need not know, because its launcher ends the job.
    fn has_exited(&self, _rank: usize) -> bool {
        false
    }
    /// How this rank reaches the files of the job.
    fn storage(&self) -> Storage {
        Storage::Shared
    }
    /// See [`Communicator::after_step`].
    fn after_step(&self, _done: u64) {}
    /// Terminates every rank of the job now, on a best-effort basis.
    fn abort(&self, code: i32) -> !;
}

/// The tag of the messages of [`Communicator::all_to_all`].
const ALL_TO_ALL_TAG: u32 = 29;
