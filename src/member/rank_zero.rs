//! Decisions that rank 0 makes for all ranks.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Error;
use crate::collective::{Communicator, Wire, run_on_rank_zero};

/// Runs `read` on rank 0, however long it takes, and returns its small result on every rank.
/// Collective.
pub(crate) fn from_rank_zero<T: Serialize + DeserializeOwned>(
    world: &dyn Communicator,
    read: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    Ok(run_on_rank_zero(world, || read().map(Json))?.0)
}

struct Json<T>(T);

impl<T: Serialize + DeserializeOwned> Wire for Json<T> {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().map(Self)
    }
}
