//! How ranks agree on a failure.
//!
//! An operation that each rank performs alone may fail on some of them. The others must find out
//! before they continue, or they would wait for a rank that never arrives. [`agree`] is the one
//! mechanism for this.

use super::{Communicator, Error, host_name, merge_outcomes};
use crate::error_chain;

/// Returns `mine` if every rank succeeded, and an error on all ranks otherwise. Collective.
pub fn agree<T, E: RankError>(comm: &dyn Communicator, mine: Result<T, E>) -> Result<T, E> {
    agree_as(comm, comm.rank(), mine)
}

/// [`agree`] after disk I/O, which may outlast the communicator's timeout.
pub fn agree_after_io<T, E: RankError>(
    comm: &dyn Communicator,
    mine: Result<T, E>,
) -> Result<T, E> {
    merge_outcomes::<_, E>(comm, Ok(()), |(), ()| Ok(()))?;
    agree(comm, mine)
}

/// [`agree`] in a subgroup. Errors refer to this rank by its world rank, `name`.
pub(super) fn agree_as<T, E: RankError>(
    comm: &dyn Communicator,
    name: usize,
    mine: Result<T, E>,
) -> Result<T, E> {
    if comm.size() == 1 {
        return mine;
    }
    let failure = mine.as_ref().err().map(|error| RankFailure::from_error(name, error));
    match (first_failure(comm, failure)?, mine) {
        (None, mine) => mine,
        (Some(first), Err(own)) => Err(own.once_agreed(first.rank == name, first)),
        (Some(first), Ok(_)) => Err(first.into()),
    }
}

/// An error type that ranks can [`agree`] on.
pub trait RankError: std::error::Error + From<Error> + From<RankFailure> {
    /// What a rank that failed with `self` returns once all ranks know of `first`, the failure of
    /// the lowest rank. By default every rank returns `first`.
    fn once_agreed(self, _is_first: bool, first: RankFailure) -> Self {
        first.into()
    }
}

/// Which rank failed, where and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rank {rank} on {host}: {cause}")]
pub struct RankFailure {
    /// Its number.
    pub rank: usize,
    /// The name of its host.
    pub host: String,
    /// Its error and causes, on one line.
    pub cause: String,
}

impl RankFailure {
    /// A failure of this rank, whose number is `rank`.
    pub fn new(rank: usize, cause: String) -> Self {
        Self { rank, host: host_name(), cause }
    }

    /// An error of this rank, whose number is `rank`.
    pub fn from_error(rank: usize, error: &dyn std::error::Error) -> Self {
        Self::new(rank, error_chain::one_line(error))
    }

    /// Serializes it, truncated to [`MAX_BYTES`].
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let host = start_of(&self.host, MAX_HOST_BYTES);
        let cause = start_of(&self.cause, MAX_BYTES - HEAD_BYTES - host.len());
        let head = [self.rank as u32, host.len() as u32].map(u32::to_le_bytes).concat();
        [&head, host.as_bytes(), cause.as_bytes()].concat()
    }

    /// Deserializes a failure; `None` if `bytes` hold none.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (numbers, text) = bytes.split_at_checked(HEAD_BYTES)?;
        let [rank, host_len] = bytemuck::pod_read_unaligned::<[[u8; 4]; 2]>(numbers)
            .map(|number| u32::from_le_bytes(number) as usize);
        let (host, cause) = text.split_at_checked(host_len)?;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Some(Self { rank, host: text(host), cause: text(cause) })
    }
}

/// The failure of the first rank that has one; none if all ranks have succeeded. Collective.
pub(super) fn first_failure(
    comm: &dyn Communicator,
    mine: Option<RankFailure>,
) -> Result<Option<RankFailure>, Error> {
    let mut record = [0; RECORD_BYTES];
    if let Some(failure) = mine {
        let bytes = failure.to_bytes();
        record[..4].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        record[4..4 + bytes.len()].copy_from_slice(&bytes);
    }
    let mut all = vec![0; RECORD_BYTES * comm.size()];
    comm.all_gather(&record, &mut all)?;
    for (rank, record) in all.chunks_exact(RECORD_BYTES).enumerate() {
        let (len, bytes) = record.split_at(4);
        let len = len.iter().rev().fold(0, |len, &byte| len << 8 | usize::from(byte));
        if len > 0 {
            let failure = bytes.get(..len).and_then(RankFailure::from_bytes);
            let what = || "its failure cannot be read".into();
            return failure.map(Some).ok_or_else(|| Error::OutOfStep { rank, what: what() });
        }
    }
    Ok(None)
}

/// The longest prefix of `text` within `max` bytes that ends on a character boundary.
fn start_of(text: &str, max: usize) -> &str {
    let ends = (0..=max.min(text.len())).rev().find(|&end| text.is_char_boundary(end));
    &text[..ends.unwrap_or(0)]
}

/// Maximum size of a serialized failure.
const MAX_BYTES: usize = 2044;
/// Exceeds Linux's limit for host names.
const MAX_HOST_BYTES: usize = 64;
/// Size of the fixed fields before the strings.
const HEAD_BYTES: usize = 8;
/// One rank's record: a length and a failure.
const RECORD_BYTES: usize = 4 + MAX_BYTES;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collective::thread_ranks;

    #[test]
    fn all_ranks_know_the_first_failure() {
        std::thread::scope(|scope| {
            for comm in thread_ranks(4) {
                scope.spawn(move || {
                    assert_eq!(first_failure(comm.as_ref(), None).unwrap(), None);
                    let rank = comm.rank();
                    let mine = RankFailure::new(rank, format!("no GPU {rank}"));
                    let first = first_failure(comm.as_ref(), (rank >= 2).then_some(mine)).unwrap();
                    assert_eq!(first, Some(RankFailure::new(2, "no GPU 2".into())));
                    // An empty message is still a failure.
                    let mine = (rank == 3).then(|| RankFailure::new(3, String::new()));
                    assert_eq!(first_failure(comm.as_ref(), mine).unwrap().unwrap().rank, 3);
                });
            }
        });
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        let cause = "ü".repeat(MAX_BYTES);
        let failure = RankFailure { rank: 7, host: "höst".into(), cause: cause.clone() };
        let bytes = failure.to_bytes();
        assert!((MAX_BYTES - 1..=MAX_BYTES).contains(&bytes.len()));
        let back = RankFailure::from_bytes(&bytes).unwrap();
        assert_eq!((back.rank, back.host.as_str()), (7, "höst"));
        assert!(back.cause.len() > 1900 && cause.starts_with(&back.cause));
        for cut in 0..HEAD_BYTES + 5 {
            assert_eq!(RankFailure::from_bytes(&bytes[..cut]), None, "{cut}");
        }
    }
}
