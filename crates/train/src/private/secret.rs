//! Storage of a private run's secret.

use std::path::Path;

use neuroshard_base::crypto::{Hash, random_bytes};
use neuroshard_base::files;
use neuroshard_collective::{Communicator, agree};

use super::PrivacySecret;
use crate::Error;

impl PrivacySecret {
    /// Reads the file `path`.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let missing = || Error::NoPrivacySecret { path: path.to_owned() };
        let bytes = files::read(path)?.ok_or_else(missing)?;
        bytes.try_into().map(Self).map_err(|_| missing())
    }

    /// Reads the file `path`, creating it with a new secret if it does not exist.
    pub fn read_or_make(path: &Path) -> Result<Self, Error> {
        if !files::exists(path) {
            let secret: [u8; 32] = random_bytes().map_err(Error::file("read", RANDOM))?;
            files::replace_private(path, &secret)?;
        }
        Self::read(path)
    }

    /// Broadcasts the result of `read` on rank 0. Collective.
    pub fn share(
        world: &dyn Communicator,
        read: impl FnOnce() -> Result<Self, Error>,
    ) -> Result<Self, Error> {
        let mut secret = agree(world, if world.rank() == 0 { read() } else { Ok(Self([0; 32])) })?;
        world.broadcast(0, &mut secret.0)?;
        Ok(secret)
    }

    /// An identifier of the secret that reveals nothing about it.
    pub fn name(&self) -> Hash {
        Hash(blake3::derive_key(SECRET_NAME, &self.0))
    }
}

const RANDOM: &str = "/dev/urandom";
/// The domain tag of that identifier.
const SECRET_NAME: &str = "neuroshard 2026 name of the secret of a private run";
