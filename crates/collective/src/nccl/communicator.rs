//! A non-blocking NCCL communicator. Every wait has a timeout; it is finalized on success and
//! aborted only after a failure.

use std::ffi::{c_int, c_void};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, mem};

use cudarc::nccl::sys::ncclDataType_t::ncclUint8;
use cudarc::nccl::sys::{ncclComm_t, ncclConfig_t, ncclResult_t, ncclUniqueId};
use neuroshard_base::timeout::Countdown;
use neuroshard_kernels::backend::cuda::device::CudaDevice;
use neuroshard_kernels::backend::cuda::driver;

use super::error::Error;
use super::library::{Library, pointer};
use crate::device::SendRecv;

pub(super) struct NcclCommunicator {
    nccl: Library,
    /// The device that it works on.
    device: Arc<dyn CudaDevice>,
    /// Null once destroyed. Locked during every call.
    comm: Mutex<Handle>,
    /// How long Finalize may take.
    timeout: Duration,
}

/// A communicator that one thread uses at a time.
struct Handle(ncclComm_t);

// SAFETY: NCCL lets any thread use a communicator, one at a time; the mutex ensures that.
unsafe impl Send for Handle {}

impl NcclCommunicator {
    /// Creates the unique id of a new communicator, on one rank for all.
    pub fn new_id(library: &Library) -> Result<ncclUniqueId, Error> {
        let mut id = ncclUniqueId { internal: [0; 128] };
        // SAFETY: the result is in scope.
        let rc = unsafe { (library.calls.get_unique_id)(&mut id) };
        library.check("ncclGetUniqueId", std::ptr::null_mut(), rc)?;
        Ok(id)
    }

    /// Joins the `size` ranks that share `id`. Collective: all must arrive within `timeout`.
    pub fn start(
        library: &Library,
        device: Arc<dyn CudaDevice>,
        id: ncclUniqueId,
        rank: usize,
        size: usize,
        max_ctas: u16,
        timeout: Duration,
    ) -> Result<Self, Error> {
        const CALL: &str = "ncclCommInitRankConfig";
        let number = |n: usize| c_int::try_from(n).map_err(|_| Error::Ranks(format!("{n} ranks")));
        let rank = number(rank)?;
        let size = number(size)?;
        device.bind_thread().map_err(|error| Error::Device(error.to_string()))?;
        let mut config = non_blocking_config(max_ctas);
        let mut comm = std::ptr::null_mut();
        // SAFETY: `config` is at least as large as its size says, and NCCL copies it; the handle
        // goes where this value keeps it.
        let rc = unsafe {
            (library.calls.comm_init_rank_config)(&mut comm, size, id, rank, &mut config)
        };
        let started = library.check(CALL, comm, rc);
        let this = Self { nccl: library.clone(), device, comm: Mutex::new(Handle(comm)), timeout };
        let ready = started.and_then(|()| this.wait_until_done(CALL, &this.lock(), timeout));
        ready.inspect_err(|_| this.abort())?;
        Ok(this)
    }

    /// Enqueues the sends and receives on the stream of `device`; returns once NCCL has accepted
    /// them.
    pub fn exchange(
        &self,
        device: &dyn CudaDevice,
        exchanges: &[SendRecv],
        timeout: Duration,
    ) -> Result<(), Error> {
        device.bind_thread().map_err(|error| Error::Device(error.to_string()))?;
        let Some(stream) = device.stream() else {
            return Err(Error::NoGpu { device: device.describe() });
        };
        let calls = &self.nccl.calls;
        let stream = pointer(stream.handle);
        let handle = self.lock();
        let comm = handle.alive()?;
        // SAFETY: allowed at any time; every group start is matched by an end below.
        let mut outcome = self.nccl.check("ncclGroupStart", comm, unsafe { (calls.group_start)() });
        for exchange in exchanges {
            // `start` has checked that all ranks fit.
            let peer = exchange.peer as c_int;
            for span in &exchange.sends {
                let at = pointer::<c_void>(span.at.0).cast_const();
                // SAFETY: the span is live device memory, which the caller keeps, unchanged, until
                // the stream is past this; `comm` is alive and `stream` is of its device.
                let rc = || unsafe { (calls.send)(at, span.bytes, ncclUint8, peer, comm, stream) };
                outcome = outcome.and_then(|()| self.nccl.check("ncclSend", comm, rc()));
            }
            for span in &exchange.receives {
                let at = pointer(span.at.0);
                // SAFETY: as above; nothing else accesses the receive buffer.
                let rc =
                    || unsafe { (calls.receive)(at, span.bytes, ncclUint8, peer, comm, stream) };
                outcome = outcome.and_then(|()| self.nccl.check("ncclRecv", comm, rc()));
            }
        }
        // SAFETY: ends the group begun above, on the same thread.
        let ended = self.nccl.check("ncclGroupEnd", comm, unsafe { (calls.group_end)() });
        outcome.and(ended)?;
        self.wait_until_done("ncclGroupEnd", &handle, timeout)
    }

    /// Reports an asynchronous error of this or another rank.
    pub fn check(&self) -> Result<(), Error> {
        self.poll_state("ncclCommGetAsyncError", self.lock().alive()?).map(drop)
    }

    /// Aborts the communicator and its operations in flight.
    pub fn abort(&self) {
        let mut handle = self.lock();
        let comm = mem::replace(&mut handle.0, std::ptr::null_mut());
        if !comm.is_null() && self.device.bind_thread().is_ok() {
            // SAFETY: alive until here; it is not used again.
            let _ = unsafe { (self.nccl.calls.comm_abort)(comm) };
        }
    }

    /// Finalizes the communicator once its operations have completed on all ranks.
    fn finalize(&self) -> Result<(), Error> {
        const CALL: &str = "ncclCommFinalize";
        let mut handle = self.lock();
        let comm = handle.alive()?;
        self.device.bind_thread().map_err(|error| Error::Device(error.to_string()))?;
        // SAFETY: alive, and finalized once: this is the only reference when this is called.
        self.nccl.check(CALL, comm, unsafe { (self.nccl.calls.comm_finalize)(comm) })?;
        self.wait_until_done(CALL, &handle, self.timeout.min(FINALIZE_TIMEOUT))?;
        handle.0 = std::ptr::null_mut();
        // This frees device memory.
        let _gate = driver::begin_allocation();
        // SAFETY: finalized; it is not used again.
        let rc = unsafe { (self.nccl.calls.comm_destroy)(comm) };
        self.nccl.check("ncclCommDestroy", std::ptr::null_mut(), rc)
    }

    /// Waits for the non-blocking `call` to complete.
    fn wait_until_done(
        &self,
        call: &'static str,
        handle: &Handle,
        timeout: Duration,
    ) -> Result<(), Error> {
        let comm = handle.alive()?;
        let countdown = Countdown::new(timeout);
        let mut pause = SHORTEST_PAUSE;
        while self.poll_state(call, comm)? == ncclResult_t::ncclInProgress {
            if countdown.left().is_zero() {
                return Err(Error::TimedOut { call, seconds: timeout.as_secs_f64() });
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        Ok(())
    }

    /// Returns success or in-progress. An error is attributed to `call`.
    fn poll_state(&self, call: &'static str, comm: ncclComm_t) -> Result<ncclResult_t, Error> {
        let mut state = ncclResult_t::ncclSuccess;
        // SAFETY: `comm` is alive, the result in scope.
        let rc = unsafe { (self.nccl.calls.comm_get_async_error)(comm, &mut state) };
        self.nccl.check("ncclCommGetAsyncError", comm, rc)?;
        self.nccl.check(call, comm, state).map(|()| state)
    }

    fn lock(&self) -> MutexGuard<'_, Handle> {
        // The handle stays valid even if the mutex is poisoned.
        self.comm.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Handle {
    fn alive(&self) -> Result<ncclComm_t, Error> {
        if self.0.is_null() {
            Err(Error::Ranks("the NCCL communicator has ended after a failure".into()))
        } else {
            Ok(self.0)
        }
    }
}

impl Drop for NcclCommunicator {
    fn drop(&mut self) {
        if self.lock().0.is_null() {
            return;
        }
        if self.finalize().is_err() {
            self.abort();
        }
    }
}

impl fmt::Debug for NcclCommunicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NcclCommunicator({:?} on {})", self.nccl, self.device.describe())
    }
}

/// The config of a non-blocking communicator, limited to `max_ctas` thread blocks.
///
/// NCCL reads `size` bytes and keeps its defaults for the rest. The size is that of version 2.18,
/// because a later NCCL would take the padding at the end of the whole struct for a field.
fn non_blocking_config(max_ctas: u16) -> ncclConfig_t {
    /// `NCCL_CONFIG_UNDEF_INT`.
    const UNDEFINED: c_int = c_int::MIN;
    // SAFETY: all fields are integers or raw pointers, for which zero is valid.
    let zeroed: ncclConfig_t = unsafe { mem::zeroed() };
    ncclConfig_t {
        size: mem::offset_of!(ncclConfig_t, commName),
        magic: 0xcafe_beef,
        version: 21_800,
        blocking: 0,
        cgaClusterSize: UNDEFINED,
        minCTAs: UNDEFINED,
        maxCTAs: max_ctas.into(),
        splitShare: UNDEFINED,
        trafficClass: UNDEFINED,
        ..zeroed
    }
}

/// The shortest pause between polls of a non-blocking call.
const SHORTEST_PAUSE: Duration = Duration::from_micros(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(1);
/// A rank that takes longer than this to finalize is presumed dead.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(20);
