//! NCCL as a point-to-point transport between GPUs. It never reduces.
//!
//! The library is loaded at run time. The ranks share its unique id over their host communicator
//! (MPI, sockets, threads), so NCCL needs no rendezvous of its own. NCCL's reductions are not used,
//! because their summation order is unspecified (docs/internals/arithmetic.md, section 15).
//!
//! **It has not run on a GPU yet.** Tests use a fake and a stand-in library. With the real library
//! (2.32.3, no driver), only loading, the version, the unique id and the failure to initialize have
//! been exercised.

use neuroshard_base::diagnostic::Diagnose;

mod calls;
mod communicator;
mod error;
#[cfg(test)]
mod fake;
mod gpu_location;
mod library;
mod memory;
#[cfg(test)]
mod tests;

use std::env;
use std::sync::Arc;
use std::time::Duration;

use communicator::NcclCommunicator;
use cudarc::nccl::sys::ncclUniqueId;
pub use error::Error;
use gpu_location::GpuLocation;
pub(crate) use library::Library;
pub use library::Version;
pub use memory::memory_bytes;
use neuroshard_kernels::backend::cuda::device::CudaDevice;

use super::Communicator;
use super::device::{DeviceLink, SendRecv};
use super::outcome::{agree, of_rank};

/// The NCCL that would be used here, or why there is none. Needs no GPU.
pub fn probe() -> Result<Library, Error> {
    Library::load()
}

/// A link between the devices of the ranks of `comm`; collective, and all ranks fail with the same
/// error. `name` is this rank's number in errors.
pub fn connect(
    comm: &dyn Communicator,
    device: &Arc<dyn CudaDevice>,
    name: usize,
) -> Result<Arc<dyn DeviceLink>, Error> {
    link_with_loader(comm, device, name, Library::load)
}

fn link_with_loader(
    comm: &dyn Communicator,
    device: &Arc<dyn CudaDevice>,
    name: usize,
    load: impl FnOnce() -> Result<Library, Error>,
) -> Result<Arc<dyn DeviceLink>, Error> {
    let found =
        load().and_then(|library| Ok((locate_gpu(device, name, library.version())?, library)));
    let (mine, library) = agree_as(comm, name, found)?;
    let locations = gpu_location::gather(comm, &mine)?;
    let variable = |name: &str| env::var(name).ok();
    let max_ctas = agree_as(comm, name, gpu_location::max_ctas(&locations, &variable))?;
    let id = match comm.rank() {
        0 => NcclCommunicator::new_id(&library),
        _ => Ok(ncclUniqueId { internal: [0; 128] }),
    };
    let mut id = agree_as(comm, name, id)?;
    comm.broadcast(0, bytemuck::cast_slice_mut(&mut id.internal))?;
    let rank = comm.rank();
    let size = comm.size();
    let timeout = comm.timeout();
    let started =
        NcclCommunicator::start(&library, device.clone(), id, rank, size, max_ctas, timeout);
    // A rank that failed has aborted its communicator; the others abort theirs on drop.
    let communicator = agree_as(comm, name, started)?;
    Ok(Arc::new(Nccl { communicator, rank, size, name, version: library.version(), timeout }))
}

/// [`agree`] in a subgroup. A rank that has failed keeps its own error, and the others know it by
/// its rank in the job, `name`.
fn agree_as<T>(comm: &dyn Communicator, name: usize, mine: Result<T, Error>) -> Result<T, Error> {
    let failure = mine.as_ref().map(drop).map_err(|error| of_rank(name, error.diagnose()));
    let agreed = agree(comm, failure);
    let value = mine?;
    Ok(agreed.map(|()| value)?)
}

fn locate_gpu(
    device: &Arc<dyn CudaDevice>,
    name: usize,
    version: Version,
) -> Result<GpuLocation, Error> {
    let stream = device.stream().ok_or_else(|| Error::NoGpu { device: device.describe() })?;
    let host = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Ok(GpuLocation { name, host: host.trim().to_owned(), bus_id: stream.bus_id, version })
}

/// A [`DeviceLink`] over NCCL.
#[derive(Debug)]
struct Nccl {
    communicator: NcclCommunicator,
    rank: usize,
    size: usize,
    /// This rank's number in errors.
    name: usize,
    version: Version,
    /// How long NCCL may take to enqueue a transfer. The first one also sets up connections.
    timeout: Duration,
}

impl DeviceLink for Nccl {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.size
    }

    fn describe(&self) -> String {
        format!("NCCL {}", self.version)
    }

    fn exchange(
        &self,
        stream: &dyn CudaDevice,
        exchanges: &[SendRecv],
    ) -> Result<(), super::Error> {
        let begun = self.communicator.exchange(stream, exchanges, self.timeout);
        begun.map_err(|error| error.on_rank(self.name))
    }

    fn check(&self) -> Result<(), super::Error> {
        self.communicator.check().map_err(|error| error.on_rank(self.name))
    }

    fn abort(&self) {
        self.communicator.abort();
    }
}
