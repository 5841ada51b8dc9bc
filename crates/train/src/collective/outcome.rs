//! Agreement on the outcome of a slow operation, such as disk I/O. All ranks succeed or all return
//! the same error, and a failed rank blocks no other.
//!
//! It uses point-to-point messages along a binary tree, with its own timeout, because that of
//! collectives is tuned to a training step.

use std::time::Duration;

use super::{Communicator, Error, RankFailure};

/// A value that ranks can exchange.
pub trait Wire: Sized {
    /// Serializes the value.
    fn encode(&self) -> Vec<u8>;
    /// Deserializes a value; `None` if the bytes are invalid.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

/// Runs `job` on rank 0 and broadcasts its result. No rank returns before it finishes.
pub fn run_on_rank_zero<T, E>(
    comm: &dyn Communicator,
    job: impl FnOnce() -> Result<T, E>,
) -> Result<T, E>
where
    T: Wire,
    E: std::error::Error + From<RankFailure> + From<Error>,
{
    if comm.size() == 1 {
        return job();
    }
    let outcome = (comm.rank() == 0).then(|| Outcome::from_result(comm, job()));
    broadcast(comm, outcome)?.into_result()
}

/// Merges all ranks' values in rank order and broadcasts the result, or the lowest rank's failure.
pub fn merge_outcomes<T, E>(
    comm: &dyn Communicator,
    mine: Result<T, E>,
    merge: impl Fn(T, T) -> Result<T, E>,
) -> Result<T, E>
where
    T: Wire,
    E: std::error::Error + From<RankFailure> + From<Error>,
{
    if comm.size() == 1 {
        return mine;
    }
    let mut outcome = Outcome::from_result(comm, mine);
    // Reduce up a binary tree: neighbouring pieces merge early, which keeps messages short.
    let (rank, mut step) = (comm.rank(), 1);
    while step < comm.size() {
        if rank % (2 * step) == step {
            // If this fails, so does the receive in `broadcast`.
            let _ = send(comm, rank - step, outcome.encode());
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
    broadcast(comm, Some(outcome))?.into_result()
}

/// A rank's value or failure.
#[derive(Debug, PartialEq)]
enum Outcome<T> {
    Done(T),
    /// A local failure.
    Failed(RankFailure),
    /// A communication failure.
    Lost(RankFailure),
}

impl<T: Wire> Outcome<T> {
    fn from_result<E: std::error::Error>(comm: &dyn Communicator, result: Result<T, E>) -> Self {
        match result {
            Ok(value) => Self::Done(value),
            Err(error) => Self::Failed(RankFailure::from_error(comm.rank(), &error)),
        }
    }

    fn into_result<E: From<RankFailure> + From<Error>>(self) -> Result<T, E> {
        match self {
            Self::Done(value) => Ok(value),
            Self::Failed(failure) => Err(failure.into()),
            Self::Lost(RankFailure { rank, host, cause }) => {
                let what = format!("rank {rank} on {host}");
                Err(Error::Transport { what, cause }.into())
            }
        }
    }

    fn encode(&self) -> Vec<u8> {
        let (kind, bytes) = match self {
            Self::Done(value) => (DONE, value.encode()),
            Self::Failed(failure) => (FAILED, failure.to_bytes()),
            Self::Lost(failure) => (LOST, failure.to_bytes()),
        };
        [&[kind][..], &bytes].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&kind, bytes) = bytes.split_first()?;
        match kind {
            DONE => T::decode(bytes).map(Self::Done),
            FAILED => RankFailure::from_bytes(bytes).map(Self::Failed),
            LOST => RankFailure::from_bytes(bytes).map(Self::Lost),
            _ => None,
        }
    }
}

/// Broadcasts rank 0's outcome down the same tree.
fn broadcast<T: Wire>(
    comm: &dyn Communicator,
    outcome: Option<Outcome<T>>,
) -> Result<Outcome<T>, Error> {
    let (rank, size) = (comm.rank(), comm.size());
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
            sent = sent.and(send(comm, rank + step, outcome.encode()));
        }
    }
    match outcome {
        Outcome::Done(value) => sent.map(|()| Outcome::Done(value)),
        failed => Ok(failed),
    }
}

fn send(comm: &dyn Communicator, to: usize, bytes: Vec<u8>) -> Result<(), Error> {
    let len = (bytes.len() as u64).to_le_bytes().to_vec();
    comm.send(to, TAG, len).wait(TIMEOUT)?;
    comm.send(to, TAG, bytes).wait(TIMEOUT)?;
    Ok(())
}

/// Receives the outcome of rank `from`. A failed receive is an outcome too, and is propagated.
fn receive<T: Wire>(comm: &dyn Communicator, from: usize) -> Outcome<T> {
    let received = || -> Result<Outcome<T>, Error> {
        let len = comm.receive(from, TAG, 8).wait(TIMEOUT)?;
        let len = u64::from_le_bytes(len.try_into().map_err(|_| unexpected(from))?);
        // Check the bound before allocating.
        if len > MAX_MESSAGE_BYTES {
            return Err(unexpected(from));
        }
        let bytes = comm.receive(from, TAG, len as usize).wait(TIMEOUT)?;
        Outcome::decode(&bytes).ok_or_else(|| unexpected(from))
    };
    let lost = |error| Outcome::Lost(RankFailure::from_error(comm.rank(), &error));
    received().unwrap_or_else(lost)
}

fn unexpected(rank: usize) -> Error {
    let what = "expected the outcome of a common step, and it sent something else".into();
    Error::OutOfStep { rank, what }
}

impl Wire for () {
    fn encode(&self) -> Vec<u8> {
        Vec::new()
    }
    fn decode(_: &[u8]) -> Option<Self> {
        Some(())
    }
}

impl Wire for String {
    fn encode(&self) -> Vec<u8> {
        self.clone().into_bytes()
    }
    fn decode(bytes: &[u8]) -> Option<Self> {
        Self::from_utf8(bytes.to_vec()).ok()
    }
}

impl Wire for Vec<u8> {
    fn encode(&self) -> Vec<u8> {
        self.clone()
    }
    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(bytes.to_vec())
    }
}

impl Wire for Vec<u64> {
    fn encode(&self) -> Vec<u8> {
        self.iter().flat_map(|word| word.to_le_bytes()).collect()
    }
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, rest) = bytes.as_chunks();
        rest.is_empty().then(|| words.iter().map(|&w| u64::from_le_bytes(w)).collect())
    }
}

const DONE: u8 = 0;
const FAILED: u8 = 1;
const LOST: u8 = 2;

/// The tag of these messages.
const TAG: u32 = 4_000;

/// How long a rank's own I/O may take, independent of the communicator's per-step timeout. A dead
/// rank is still detected immediately.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Hash pieces for ten thousand tensors take about 30 MB; more indicates a bug.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_arrive_as_they_were_sent() {
        let failure = RankFailure { rank: 3, host: "höst".into(), cause: "a: b, no space".into() };
        let outcomes = [
            Outcome::Done(vec![7, 1 << 40]),
            Outcome::Failed(failure.clone()),
            Outcome::Lost(failure),
        ];
        for outcome in outcomes {
            let bytes = outcome.encode();
            assert_eq!(Outcome::<Vec<u64>>::decode(&bytes), Some(outcome));
        }
        assert_eq!(Outcome::<Vec<u64>>::decode(&[DONE, 1]), None);
        assert_eq!(Outcome::<()>::decode(&[3]), None);
        assert_eq!(Outcome::<()>::decode(&[]), None);
    }
}
