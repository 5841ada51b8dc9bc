//! The thread that makes all MPI calls, from Init to Finalize.
//!
//! MPI makes progress only inside its calls, so this thread starts transfers and polls them.
//! Between polls it sleeps for 1/64 of the time waited so far (20 us to 1 ms), which adds little
//! latency and leaves the cores to the computation.
//!
//! An exiting rank sends an empty *goodbye* message to all others, so that none spins in
//! MPI_Finalize, which would burn a core and hide failures. Waiting for a rank that has said
//! goodbye fails with [`Error::Lost`].

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::calls::Calls;
use super::transfer::Transfer;
use crate::{Completer, Error};

/// A command to the owner thread.
pub enum MpiCommand {
    /// Sends the bytes.
    Send(Message, Vec<u8>),
    /// Receives this many bytes.
    Receive(Message, usize),
    /// Aborts all ranks.
    Abort(i32),
}

/// The address of a transfer.
pub struct Message {
    pub peer: usize,
    /// The tag, equal on both ranks.
    pub tag: u32,
    /// Receives the result.
    pub completion: Completer,
}

/// The state of the thread.
pub struct Owner<C: Calls> {
    calls: C,
    rank: usize,
    size: usize,
    /// Bytes per MPI call, at most 2^31 - 1.
    piece_bytes: usize,
    transfers: Vec<Transfer<C>>,
    /// Receives for the other ranks' goodbyes; `None` once it has arrived.
    goodbyes: Vec<Option<Transfer<C>>>,
    /// When the goodbye of a rank came.
    left: Vec<Option<Instant>>,
    goodbyes_checked: Instant,
}

impl<C: Calls> Owner<C> {
    /// An owner for an initialized MPI.
    pub fn new(calls: C, rank: usize, size: usize, piece_bytes: usize) -> Result<Self, Error> {
        let now = Instant::now();
        let transfers = Vec::new();
        let goodbyes = Vec::new();
        let left = vec![None; size];
        let mut owner = Self {
            calls,
            rank,
            size,
            piece_bytes,
            transfers,
            goodbyes,
            left,
            goodbyes_checked: now,
        };
        for peer in 0..size {
            let receive = (peer != rank)
                .then(|| Transfer::receive(&owner.calls, peer, GOODBYE, 0, piece_bytes, None));
            owner.goodbyes.push(receive.transpose()?);
        }
        Ok(owner)
    }

    /// Runs until `jobs` is closed, then says goodbye and finalizes MPI.
    pub fn run(mut self, jobs: &Receiver<MpiCommand>) -> Result<(), Error> {
        let mut pause = Pause::new();
        loop {
            if self.poll() {
                pause = Pause::new();
            }
            match pause.job(jobs, !self.transfers.is_empty(), self.size > 1) {
                Ok(job) => {
                    self.start(job);
                    while let Ok(job) = jobs.try_recv() {
                        self.start(job);
                    }
                    pause = Pause::new();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.end(),
            }
        }
    }

    fn start(&mut self, job: MpiCommand) {
        let piece = self.piece_bytes;
        let calls = &self.calls;
        let started = match job {
            MpiCommand::Send(Message { peer, tag, completion }, bytes) => {
                Transfer::send(calls, peer, tag + 1, bytes, piece, Some(completion))
            }
            MpiCommand::Receive(Message { peer, tag, completion }, len) => {
                Transfer::receive(calls, peer, tag + 1, len, piece, Some(completion))
            }
            MpiCommand::Abort(code) => return (calls.aborter())(code),
        };
        // The completion has already reported a failure. The other transfers continue.
        if let Ok(transfer) = started {
            self.transfers.push(transfer);
        }
    }

    /// Polls all transfers. Returns whether one has completed.
    fn poll(&mut self) -> bool {
        let before = self.transfers.len();
        let transfers = std::mem::take(&mut self.transfers);
        self.transfers = transfers.into_iter().filter_map(|t| t.poll(&self.calls)).collect();
        if self.goodbyes_checked.elapsed() >= GOODBYE_CHECK {
            self.goodbyes_checked = Instant::now();
            self.poll_goodbyes();
        }
        self.transfers.len() < before
    }

    fn poll_goodbyes(&mut self) {
        for (peer, goodbye) in self.goodbyes.iter_mut().enumerate() {
            if let Some(transfer) = goodbye.take() {
                *goodbye = transfer.poll(&self.calls);
                if goodbye.is_none() {
                    self.left[peer] = Some(Instant::now());
                }
            }
        }
        // Messages sent before the goodbye may arrive a little later than it.
        for transfer in &mut self.transfers {
            if self.left[transfer.peer()].is_some_and(|left| left.elapsed() > GRACE) {
                transfer.fail(Error::Lost { rank: transfer.peer() });
            }
        }
    }

    /// Says goodbye, waits for the goodbyes of the others, and finalizes MPI.
    ///
    /// If a transfer never completed, MPI is not finalized, because Finalize would wait for it. The
    /// launcher then ends the job, which is right for a failed one.
    fn end(mut self) -> Result<(), Error> {
        let asked = Instant::now();
        while self.transfers.iter().any(Transfer::is_send) && asked.elapsed() < GRACE {
            self.poll();
            thread::sleep(LONGEST_PAUSE);
        }
        for peer in (0..self.size).filter(|peer| *peer != self.rank) {
            let goodbye = Transfer::send(&self.calls, peer, GOODBYE, Vec::new(), 1, None)?;
            self.transfers.push(goodbye);
        }
        let mut clean = true;
        loop {
            self.poll();
            let open = self.goodbyes.iter().flatten().count();
            if open == 0 && asked.elapsed() > GRACE {
                clean = self.transfers.is_empty();
                break;
            }
            if open == 0 && self.transfers.is_empty() {
                break;
            }
            thread::sleep(LONGEST_PAUSE);
        }
        if !clean {
            // Leaked: MPI owns the memory of these transfers until the process exits.
            std::mem::forget(self);
            return Ok(());
        }
        if self.size > 1 {
            thread::sleep(QUIET_PERIOD);
        }
        self.calls.finalize().map_err(|error| error.during("MPI_Finalize"))
    }
}

/// The pause between polls. It grows with the time waited.
struct Pause {
    since: Instant,
    polls: u32,
}

impl Pause {
    fn new() -> Self {
        Self { since: Instant::now(), polls: 0 }
    }

    /// The next command, if one arrives before the next poll.
    fn job(
        &mut self,
        jobs: &Receiver<MpiCommand>,
        waiting: bool,
        peers: bool,
    ) -> Result<MpiCommand, RecvTimeoutError> {
        self.polls = self.polls.saturating_add(1);
        if waiting && self.polls < YIELDS {
            thread::yield_now();
            return jobs.try_recv().map_err(|error| match error {
                std::sync::mpsc::TryRecvError::Empty => RecvTimeoutError::Timeout,
                std::sync::mpsc::TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
            });
        }
        let pause = self.since.elapsed() / 64;
        if waiting {
            jobs.recv_timeout(pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE))
        } else if peers {
            // The library may still have to send messages that it has accepted.
            jobs.recv_timeout(pause.clamp(SHORTEST_PAUSE, GOODBYE_CHECK))
        } else {
            jobs.recv().map_err(|_| RecvTimeoutError::Disconnected)
        }
    }
}

/// The tag of goodbyes. All other tags are shifted by one.
const GOODBYE: u32 = 0;
/// How often to check for goodbyes.
const GOODBYE_CHECK: Duration = Duration::from_millis(20);
/// How long a message may remain in flight after its sender has exited.
const GRACE: Duration = Duration::from_secs(2);
/// Lets every rank stop polling before any finalizes. Over UCX, a rank that still polls serves its
/// peer's disconnect, and that peer then blocks in a PMI barrier without serving the reverse one
/// (<https://github.com/pmodels/mpich/pull/6596>). With MPICH 4.0, one run in four hung.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// Polls before the first sleep.
const YIELDS: u32 = 50;
const SHORTEST_PAUSE: Duration = Duration::from_micros(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(1);
