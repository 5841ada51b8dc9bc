//! Decisions that rank 0 makes for all ranks, and results that it collects from them.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_collective::{Communicator, merge_outcomes, run_on_rank_zero};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Error;

/// Runs `read` on rank 0, however long it takes, and returns its small result on every rank.
/// Collective.
pub fn from_rank_zero<T: Serialize + DeserializeOwned>(
    world: &dyn Communicator,
    read: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    Ok(run_on_rank_zero(world, || read().map(Json))?.0)
}

/// Merges every rank's small value in the order of the ranks, and returns the result on all of
/// them. It waits as long as for disk I/O. Collective.
pub(super) fn from_all_ranks<T: Serialize + DeserializeOwned>(
    world: &dyn Communicator,
    mine: T,
    merge: impl Fn(T, T) -> T,
) -> Result<T, Error> {
    let merged =
        merge_outcomes::<_, Error>(world, Ok(Json(mine)), |a, b| Ok(Json(merge(a.0, b.0))));
    Ok(merged?.0)
}

/// The bytes of all ranks in order, on rank 0; the others get none. `None` on all ranks if one has
/// `None`. Collective.
pub(super) fn concatenate(
    world: &dyn Communicator,
    mine: Option<Vec<u8>>,
) -> Result<Option<Vec<u8>>, Error> {
    let length = vec![mine.as_ref().map(Vec::len)];
    let lengths = from_all_ranks(world, length, |a, b| [a, b].concat())?;
    let (Some(lengths), Some(mut bytes)) = (lengths.into_iter().collect::<Option<Vec<_>>>(), mine)
    else {
        return Ok(None);
    };
    bytes.reserve_exact(if world.rank() == 0 { lengths[1..].iter().sum() } else { 0 });
    for (rank, length) in lengths.into_iter().enumerate().skip(1) {
        for first in (0..length).step_by(MESSAGE_BYTES) {
            let piece = first..length.min(first + MESSAGE_BYTES);
            if world.rank() == 0 {
                bytes.extend(world.receive(rank, TAG, piece.len()).wait(world.timeout())?);
            } else if world.rank() == rank {
                world.send(0, TAG, bytes[piece].to_vec()).wait(world.timeout())?;
            }
        }
    }
    Ok(Some(if world.rank() == 0 { bytes } else { Vec::new() }))
}

const MESSAGE_BYTES: usize = 1 << 24;
const TAG: u32 = 26;

/// A value that ranks exchange in the form that it has in the spool.
struct Json<T>(T);

impl<T: Serialize> BorshSerialize for Json<T> {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(&serde_json::to_vec(&self.0)?, writer)
    }
}

impl<T: DeserializeOwned> BorshDeserialize for Json<T> {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        Ok(Self(serde_json::from_slice(&Vec::<u8>::deserialize_reader(reader)?)?))
    }
}
