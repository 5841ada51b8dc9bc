//! How ranks agree on the outcome of an operation that each of them performs alone.
//!
//! It may fail on some of them. The others must find out before they continue, or they would wait
//! for a rank that never arrives. So all ranks succeed, or all return the [`Diagnostic`] of the
//! lowest rank that has failed.
//!
//! Outcomes travel in point-to-point messages along a binary tree, with their own timeout, because
//! that of collectives is tuned to a training step, and not to disk I/O. While rank 0 works alone,
//! it sends heartbeats down that tree, so its work may take any time.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::diagnostic::{Diagnostic, Origin};

use super::{Communicator, Error, disk_timeout, host_name, timeout_after};

/// An error type whose failures all ranks can share.
pub trait SharedError: Into<Diagnostic> + From<Diagnostic> + From<Error> {}

impl<E: Into<Diagnostic> + From<Diagnostic> + From<Error>> SharedError for E {}

/// Returns `mine` if every rank has succeeded, and the same error on all ranks otherwise. Every
/// rank must arrive within the communicator's timeout. Collective.
pub fn agree<T, E: SharedError>(comm: &dyn Communicator, mine: Result<T, E>) -> Result<T, E> {
    if comm.size() == 1 {
        return mine;
    }
    // A collective names the rank that hangs. In the tree, it could be any rank that waits for it.
    let mut has_failed = vec![0; comm.size()];
    comm.all_gather(&[u8::from(mine.is_err())], &mut has_failed)?;
    if has_failed.contains(&1) { agree_after_io(comm, mine) } else { mine }
}

/// [`agree`] after disk I/O, which may outlast the communicator's timeout.
pub fn agree_after_io<T, E: SharedError>(
    comm: &dyn Communicator,
    mine: Result<T, E>,
) -> Result<T, E> {
    let mut value = None;
    merge_outcomes(comm, mine.map(|mine| value = Some(mine)), |(), ()| Ok(()))?;
    value.ok_or_else(|| unexpected(0).into())
}

/// Runs `job` on rank 0 and broadcasts its result. No rank returns before it finishes, and none
/// times out as long as rank 0 can be reached.
pub fn run_on_rank_zero<T: BorshSerialize + BorshDeserialize, E: SharedError>(
    comm: &dyn Communicator,
    job: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    if comm.size() == 1 {
        return job();
    }
    let result = (comm.rank() == 0).then(|| with_heartbeats(comm, job));
    broadcast(comm, result.map(|result| Outcome::from_result(comm, result)))?.into_result(comm)
}

/// Runs `job` while another thread sends heartbeats, which therefore never wait for a file.
fn with_heartbeats<T>(comm: &dyn Communicator, job: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (_working, finished) = channel::<()>();
        let beat = move || {
            while finished.recv_timeout(HEARTBEAT_PERIOD) == Err(RecvTimeoutError::Timeout) {
                send_heartbeat(comm);
            }
        };
        // Without the thread, the other ranks still wait as long as for a disk.
        _ = thread::Builder::new().name("heartbeat".into()).spawn_scoped(scope, beat);
        job()
    })
}

/// Tells this rank's children that rank 0 is alive. A dead child is noticed with the outcome.
fn send_heartbeat(comm: &dyn Communicator) {
    for child in children(comm) {
        drop(comm.send(child, TAG, HEARTBEAT.to_le_bytes().to_vec()));
    }
}

/// The ranks below this one in the tree, with the largest subtree first.
fn children(comm: &dyn Communicator) -> impl Iterator<Item = usize> {
    let rank = comm.rank();
    let size = comm.size();
    let levels = if rank == 0 { size.next_power_of_two() } else { rank }.trailing_zeros();
    (0..levels).rev().map(move |level| rank + (1 << level)).filter(move |child| *child < size)
}

/// Merges all ranks' values in rank order and broadcasts the result, or the lowest rank's failure.
pub fn merge_outcomes<T: BorshSerialize + BorshDeserialize, E: SharedError>(
    comm: &dyn Communicator,
    mine: Result<T, E>,
    merge: impl Fn(T, T) -> Result<T, E>,
) -> Result<T, E> {
    if comm.size() == 1 {
        return mine;
    }
    let mut outcome = Outcome::from_result(comm, mine);
    // Reduce up a binary tree: neighbouring pieces merge early, which keeps messages short.
    let rank = comm.rank();
    let mut step = 1;
    while step < comm.size() {
        if rank % (2 * step) == step {
            // If this fails, so does the receive in `broadcast`.
            let _ = send(comm, rank - step, &outcome);
            break;
        }
        if rank + step < comm.size() {
            outcome = match (outcome, receive(comm, rank + step)) {
                (Outcome::Done(a), Outcome::Done(b)) => Outcome::from_result(comm, merge(a, b)),
                (Outcome::Done(_), failed) | (failed, _) => failed,
            };
        }
        step *= 2;
    }
    broadcast(comm, Some(outcome))?.into_result(comm)
}

/// A rank's value or failure.
#[derive(BorshSerialize, BorshDeserialize)]
enum Outcome<T> {
    Done(T),
    /// A local failure, with its origin.
    Failed(Diagnostic),
    /// A communication failure, with the fields of an [`Error::Transport`].
    Lost {
        what: String,
        cause: String,
    },
}

impl<T> Outcome<T> {
    fn from_result(comm: &dyn Communicator, result: Result<T, impl Into<Diagnostic>>) -> Self {
        match result.map_err(Into::into) {
            Ok(value) => Self::Done(value),
            // After an earlier agreement, this may be the failure of another rank.
            Err(failure) if failure.origin().is_some() => Self::Failed(failure),
            Err(failure) => Self::Failed(of_rank(comm.rank(), failure)),
        }
    }

    fn into_result<E: SharedError>(self, comm: &dyn Communicator) -> Result<T, E> {
        match self {
            Self::Done(value) => Ok(value),
            Self::Failed(failure) => {
                let origin = failure.origin().ok_or_else(|| unexpected(0))?.clone();
                let origin = Origin { is_this_rank: origin.rank == comm.rank(), ..origin };
                Err(failure.with_origin(origin).into())
            }
            Self::Lost { what, cause } => Err(Error::Transport { what, cause }.into()),
        }
    }
}

/// Prepares a `failure` of this rank, whose number is `rank`, for the other ranks.
pub(super) fn of_rank(rank: usize, failure: Diagnostic) -> Diagnostic {
    failure.bounded().with_origin(Origin { rank, host: host_name(), is_this_rank: false })
}

/// Broadcasts rank 0's outcome down the same tree.
fn broadcast<T: BorshSerialize + BorshDeserialize>(
    comm: &dyn Communicator,
    outcome: Option<Outcome<T>>,
) -> Result<Outcome<T>, Error> {
    let rank = comm.rank();
    let outcome = match (rank, outcome) {
        (0, outcome) => outcome.ok_or_else(|| unexpected(rank))?,
        // A failed receive is itself forwarded to the children.
        _ => receive(comm, rank - (1 << rank.trailing_zeros())),
    };
    let mut sent = Ok(());
    for child in children(comm) {
        // One dead child must not keep the outcome from the others.
        sent = sent.and(send(comm, child, &outcome));
    }
    match outcome {
        Outcome::Done(value) => sent.map(|()| Outcome::Done(value)),
        failed => Ok(failed),
    }
}

fn send(comm: &dyn Communicator, to: usize, outcome: &impl BorshSerialize) -> Result<(), Error> {
    // Bytes that are missing are an error on the other rank, which must not wait for them.
    let bytes = borsh::to_vec(outcome).unwrap_or_default();
    let len = (bytes.len() as u64).to_le_bytes().to_vec();
    comm.send(to, TAG, len).wait(disk_timeout())?;
    comm.send(to, TAG, bytes).wait(disk_timeout())?;
    Ok(())
}

/// Receives the outcome of rank `from`. A failed receive is an outcome too, and is propagated.
fn receive<T: BorshDeserialize>(comm: &dyn Communicator, from: usize) -> Outcome<T> {
    let received = || -> Result<Outcome<T>, Error> {
        let len = receive_length(comm, from)?;
        // Check the bound before allocating.
        if len > MAX_MESSAGE_BYTES {
            return Err(unexpected(from));
        }
        let bytes = comm.receive(from, TAG, len as usize).wait(disk_timeout())?;
        borsh::from_slice(&bytes).map_err(|_| unexpected(from))
    };
    received().unwrap_or_else(|error| Outcome::Lost {
        what: format!("rank {} on {}", comm.rank(), host_name()),
        cause: error.to_string(),
    })
}

/// Receives the length of an outcome, and passes on the heartbeats that come before it.
fn receive_length(comm: &dyn Communicator, from: usize) -> Result<u64, Error> {
    let mut timeout = disk_timeout();
    loop {
        let word = comm.receive(from, TAG, 8).wait(timeout)?;
        match u64::from_le_bytes(word.try_into().map_err(|_| unexpected(from))?) {
            HEARTBEAT if from < comm.rank() => send_heartbeat(comm),
            len => return Ok(len),
        }
        timeout = timeout_after(HEARTBEAT_PERIOD);
    }
}

fn unexpected(rank: usize) -> Error {
    let what = "expected the outcome of a common step, and it sent something else".into();
    Error::OutOfStep { rank, what }
}

/// The tag of these messages.
const TAG: u32 = 28;

/// Takes the place of an outcome's length while rank 0 is still working.
const HEARTBEAT: u64 = u64::MAX;
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);

/// Hash pieces for ten thousand tensors take about 30 MB; more indicates a bug.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Barrier;

    use neuroshard_base::diagnostic::{Blame, Diagnose, Section};

    use super::*;
    use crate::thread_ranks;

    fn on_ranks(ranks: usize, body: impl Fn(&dyn Communicator) + Sync) {
        let body = &body;
        thread::scope(|scope| {
            for comm in thread_ranks(ranks) {
                scope.spawn(move || body(comm.as_ref()));
            }
        });
    }

    #[test]
    fn the_first_failure_reaches_all_ranks_with_its_remedy() {
        on_ranks(5, |comm| {
            let rank = comm.rank();
            assert_eq!(agree::<_, Diagnostic>(comm, Ok(rank)), Ok(rank));
            let own = io::Error::from_raw_os_error(rank as i32 + 1).diagnose();
            let own = own.with_remedy(format!("mend {rank}")).see(Section::Gpu);
            let first = agree(comm, if rank >= 2 { Err(own) } else { Ok(()) });
            // A second agreement does not blame rank 0, which has only heard of the failure.
            let first = agree(comm, first).unwrap_err();
            let origin = first.origin().unwrap();
            assert_eq!((origin.rank, origin.is_this_rank), (2, rank == 2));
            assert_eq!((first.remedy(), first.section()), (Some("mend 2"), Some(Section::Gpu)));
            assert_eq!(first.errno().unwrap().raw_os_error(), 3);
        });
    }

    #[test]
    fn heartbeats_reach_every_rank_and_precede_the_result() {
        let heard = Barrier::new(2);
        on_ranks(6, |comm| {
            let slow = || {
                heard.wait();
                Ok::<_, Diagnostic>(7u8)
            };
            if comm.rank() != 3 {
                return assert_eq!(run_on_rank_zero(comm, slow), Ok(7));
            }
            // This leaf hears from rank 0 only through rank 2.
            let first = comm.receive(2, TAG, 8).wait(Duration::from_secs(60));
            heard.wait();
            assert_eq!(first.unwrap(), HEARTBEAT.to_le_bytes());
            assert_eq!(run_on_rank_zero(comm, slow), Ok(7));
        });
    }

    #[test]
    fn only_io_may_outlast_the_timeout() {
        on_ranks(4, |comm| {
            comm.barrier().unwrap();
            comm.set_timeout(Duration::from_millis(500));
            if comm.rank() == 3 {
                thread::sleep(Duration::from_secs(1));
            }
            agree_after_io::<_, Diagnostic>(comm, Ok(())).unwrap();
            if comm.rank() == 3 {
                return thread::sleep(Duration::from_secs(2));
            }
            let silent = agree::<_, Diagnostic>(comm, Ok(())).unwrap_err();
            assert!(matches!(silent.blame(), Blame::Ranks(all) if all.contains(&3)), "{silent}");
        });
    }
}
