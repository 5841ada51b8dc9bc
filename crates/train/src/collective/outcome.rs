//! How ranks agree on the outcome of an operation that each of them performs alone.
//!
//! It may fail on some of them. The others must find out before they continue, or they would wait
//! for a rank that never arrives. So all ranks succeed, or all return the [`Diagnostic`] of the
//! lowest rank that has failed.
//!
//! Outcomes travel in point-to-point messages along a binary tree, with their own timeout, because
//! that of collectives is tuned to a training step, and not to disk I/O.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::diagnostic::{Diagnostic, Origin};

use super::{Communicator, Error, host_name};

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

/// Runs `job` on rank 0 and broadcasts its result. No rank returns before it finishes.
pub fn run_on_rank_zero<T: BorshSerialize + BorshDeserialize, E: SharedError>(
    comm: &dyn Communicator,
    job: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    if comm.size() == 1 {
        return job();
    }
    let outcome = (comm.rank() == 0).then(|| Outcome::from_result(comm, job()));
    broadcast(comm, outcome)?.into_result(comm)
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
    let size = comm.size();
    let (mut step, outcome) = match (rank, outcome) {
        (0, Some(outcome)) => (size.next_power_of_two(), outcome),
        (0, None) => return Err(unexpected(rank)),
        // A failed receive is itself forwarded to the children.
        _ => {
            let step = 1 << rank.trailing_zeros();
            (step, receive(comm, rank - step))
        }
    };
    let mut sent = Ok(());
    while step > 1 {
        step /= 2;
        if rank + step < size {
            // One dead child must not keep the outcome from the others.
            sent = sent.and(send(comm, rank + step, &outcome));
        }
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
    comm.send(to, TAG, len).wait(TIMEOUT)?;
    comm.send(to, TAG, bytes).wait(TIMEOUT)?;
    Ok(())
}

/// Receives the outcome of rank `from`. A failed receive is an outcome too, and is propagated.
fn receive<T: BorshDeserialize>(comm: &dyn Communicator, from: usize) -> Outcome<T> {
    let received = || -> Result<Outcome<T>, Error> {
        let len = comm.receive(from, TAG, 8).wait(TIMEOUT)?;
        let len = u64::from_le_bytes(len.try_into().map_err(|_| unexpected(from))?);
        // Check the bound before allocating.
        if len > MAX_MESSAGE_BYTES {
            return Err(unexpected(from));
        }
        let bytes = comm.receive(from, TAG, len as usize).wait(TIMEOUT)?;
        borsh::from_slice(&bytes).map_err(|_| unexpected(from))
    };
    received().unwrap_or_else(|error| Outcome::Lost {
        what: format!("rank {} on {}", comm.rank(), host_name()),
        cause: error.to_string(),
    })
}

fn unexpected(rank: usize) -> Error {
    let what = "expected the outcome of a common step, and it sent something else".into();
    Error::OutOfStep { rank, what }
}

/// The tag of these messages.
const TAG: u32 = 4_000;

/// How long a rank's own I/O may take, independent of the communicator's per-step timeout. A dead
/// rank is still detected immediately: by the link or, under MPI, by the launcher.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Hash pieces for ten thousand tensors take about 30 MB; more indicates a bug.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use std::{io, thread};

    use neuroshard_base::diagnostic::{Blame, Diagnose, Section};

    use super::*;
    use crate::collective::thread_ranks;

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
