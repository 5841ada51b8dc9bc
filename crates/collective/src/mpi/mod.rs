//! A [`Link`] over MPI. An [`MpiBinding`] supplies the library: the default, [`LOADER`], loads it
//! at run time, and crates/mpi links it. Everything else is common to both.
//!
//! Only one thread calls MPI (owner.rs); this handle sends commands to it. Every return code is
//! checked, and errors contain the library's message. A panic on any thread of the process aborts
//! the job, because the others would wait for this rank forever.
//!
//! If libmpi and the launcher belong to different MPI families, MPI ends the process, or starts
//! many jobs with one rank each and reports success. fit.rs foresees what it can, and the number of
//! ranks is compared with the launcher's afterwards.

mod abi;
mod calls;
mod error;
#[cfg(test)]
mod fake;
mod fit;
mod library;
mod locate;
mod owner;
mod transfer;

use std::ffi::c_int;
use std::ops::RangeInclusive;
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::{Duration, Instant};
use std::{env, fmt, process};

pub use calls::{Calls, library_name};
pub use error::MpiError;
use library::Loaded;
use owner::{Message, MpiCommand, Owner};

use super::request::LARGEST_TAG;
use super::{Error, Link, Request};
use crate::launcher::Environment;
use crate::{launcher, panics};

/// The binding that loads libmpi at run time. It needs no headers, and one program works with every
/// MPI whose ABI it knows.
pub const LOADER: MpiBinding = MpiBinding::new::<Loaded>(
    "loaded at run time; only an MPI with an unknown ABI needs the cargo feature `mpi`",
);

/// A way to reach an MPI library.
#[derive(Clone, Copy, Debug)]
pub struct MpiBinding {
    /// Where the library comes from, for `neuroshard doctor`.
    pub description: &'static str,
    probe: fn() -> Result<String, MpiError>,
    start: fn() -> Result<Arc<Mpi>, Error>,
    change_library: &'static str,
}

impl MpiBinding {
    /// The binding that makes its calls through `C`.
    pub const fn new<C: Calls>(description: &'static str) -> Self {
        Self {
            description,
            probe: C::probe,
            start: Mpi::start::<C>,
            change_library: C::CHANGE_LIBRARY,
        }
    }

    /// The name and version of the library that a job would use here. Does not start MPI.
    pub fn probe(&self) -> Result<String, MpiError> {
        (self.probe)()
    }

    /// Like [`Self::probe`], but also fails if the library is known not to start under the
    /// launcher of this process.
    pub(super) fn check(&self, environment: Environment<'_>) -> Result<String, MpiError> {
        let library = self.probe()?;
        match fit::obstacle(&library, environment) {
            Some(obstacle) => Err(MpiError::Unfit(library, obstacle, self.change_library)),
            None => Ok(library),
        }
    }

    /// Starts MPI, which is possible once per process. Checks that MPI sees as many ranks as the
    /// launcher started.
    pub fn start(&self) -> Result<Arc<Mpi>, Error> {
        (self.start)()
    }
}

/// One rank's view of the world of an MPI job. MPI is finalized when the last handle is dropped. A
/// process that exits with an error should call [`Link::abort`] instead, so that the other ranks
/// exit too.
pub struct Mpi {
    world: World,
    jobs: Option<Sender<MpiCommand>>,
    owner: Mutex<Option<JoinHandle<()>>>,
    owner_id: ThreadId,
}

/// What the owner thread knows after MPI has started.
struct World {
    rank: usize,
    size: usize,
    description: String,
    aborter: Box<dyn Fn(c_int) + Send + Sync>,
}

impl Mpi {
    fn start<C: Calls>() -> Result<Arc<Self>, Error> {
        let (jobs, queue) = channel();
        let (up, world) = sync_channel(1);
        let body = move || match bring_up::<C>() {
            Ok((world, owner)) => {
                let _ = up.send(Ok(world));
                run(owner, &queue);
            }
            Err(error) => _ = up.send(Err(error)),
        };
        let owner = thread::Builder::new()
            .name("mpi".into())
            .spawn(body)
            .map_err(|e| start_error(format!("cannot start the MPI thread: {e}")))?;
        let world = world
            .recv()
            .unwrap_or_else(|_| Err(start_error("the MPI thread exited during startup")))?;
        let owner_id = owner.thread().id();
        let jobs = Some(jobs);
        let owner = Mutex::new(Some(owner));
        let mpi = Arc::new(Self { world, jobs, owner, owner_id });
        let link: Arc<dyn Link> = mpi.clone();
        panics::abort_on_panic(&link);
        Ok(mpi)
    }

    /// Sends a command to the owner thread. If that thread has exited, the completion is dropped,
    /// and the waiting code gets an error.
    fn submit(&self, job: MpiCommand) {
        if let Some(jobs) = &self.jobs {
            let _ = jobs.send(job);
        }
    }
}

impl Link for Mpi {
    fn rank(&self) -> usize {
        self.world.rank
    }

    fn size(&self) -> usize {
        self.world.size
    }

    fn describe(&self) -> String {
        self.world.description.clone()
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        Request::invalid(to, self.size(), tag).unwrap_or_else(|| {
            let (request, completion) = Request::new(to);
            self.submit(MpiCommand::Send(Message { peer: to, tag, completion }, bytes));
            request
        })
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        Request::invalid(from, self.size(), tag).unwrap_or_else(|| {
            let (request, completion) = Request::new(from);
            self.submit(MpiCommand::Receive(Message { peer: from, tag, completion }, len));
            request
        })
    }

    fn abort(&self, code: i32) -> ! {
        if thread::current().id() != self.owner_id {
            self.submit(MpiCommand::Abort(code));
            thread::sleep(ABORT_TIMEOUT);
        }
        // The owner is this thread, or has exited, or hangs in the library.
        (self.world.aborter)(code);
        process::exit(code)
    }
}

impl Drop for Mpi {
    fn drop(&mut self) {
        self.jobs = None;
        let owner = self.owner.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(owner) = owner
            && owner.thread().id() != thread::current().id()
        {
            // All ranks have said goodbye or will be killed. Finalize can still hang if a rank
            // stalls for longer than the owner's `QUIET_PERIOD`.
            let asked = Instant::now();
            while !owner.is_finished() && asked.elapsed() < END_TIMEOUT {
                thread::sleep(Duration::from_millis(1));
            }
            if owner.is_finished() {
                let _ = owner.join();
            }
        }
    }
}

/// How long Finalize may take before the process exits without it.
const END_TIMEOUT: Duration = Duration::from_secs(5);

impl fmt::Debug for Mpi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let World { rank, size, description, .. } = &self.world;
        write!(f, "Mpi(rank {rank} of {size}, {description})")
    }
}

/// On the owner thread: starts MPI and checks its world.
fn bring_up<C: Calls>() -> Result<(World, Owner<C>), Error> {
    // A library that starts on its own may set a launcher's variables.
    let environment = &|name: &str| env::var(name).ok();
    let launched = launcher::launched_process(environment).map(|process| process.size);
    let launched = launched.map_or(launcher::fewest_processes(environment)..=usize::MAX, |n| n..=n);
    let calls = C::start().map_err(start_error)?;
    let rank = calls.rank().map_err(|e| start_error(format!("MPI_Comm_rank: {e}")))?;
    let size = calls.size().map_err(|e| start_error(format!("MPI_Comm_size: {e}")))?;
    let description = calls.describe();
    let aborter = calls.aborter();
    let checked = check_size::<C>(&description, size, &launched);
    if let Err(error) = checked.and_then(|()| check_tags(&calls)) {
        // Every rank of the job gets the same result, and finalizes MPI here.
        let _ = calls.finalize();
        return Err(error);
    }
    let owner = Owner::new(calls, rank, size, PIECE_BYTES)?;
    Ok((World { rank, size, description, aborter }, owner))
}

fn run(owner: Owner<impl Calls>, jobs: &Receiver<MpiCommand>) {
    if let Err(error) = owner.run(jobs) {
        // The job is over, and no code waits for the end of this thread.
        tracing::warn!("{error}");
    }
}

/// If the launcher belongs to another MPI family, MPI starts as many jobs with one rank each, and
/// reports success. Only the size shows this.
fn check_size<C: Calls>(
    library: &str,
    size: usize,
    launched: &RangeInclusive<usize>,
) -> Result<(), Error> {
    if launched.contains(&size) {
        return Ok(());
    }
    Err(start_error(format!(
        "{library} sees {size} rank{}, but the launcher started {}{}: this library does not belong \
         to this launcher. Start with the mpirun of that library (under Slurm: another srun \
         --mpi=…), or {}",
        if size == 1 { "" } else { "s" },
        if launched.start() == launched.end() { "" } else { "at least " },
        launched.start(),
        C::CHANGE_LIBRARY
    )))
}

fn check_tags(calls: &impl Calls) -> Result<(), Error> {
    // Goodbyes use one more tag.
    let largest = calls.largest_tag().map_err(start_error)?;
    if i64::from(largest) <= i64::from(LARGEST_TAG) {
        let library = calls.describe();
        return Err(start_error(format!(
            "{library} has tags only up to {largest}, fewer than the MPI standard promises"
        )));
    }
    Ok(())
}

fn start_error(what: impl ToString) -> Error {
    Error::Start { what: what.to_string() }
}

/// Bytes per MPI call, whose counts have 31 bits.
const PIECE_BYTES: usize = 1 << 30;
/// How long the owner thread may take to abort the job. After that, the calling thread does it.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);
