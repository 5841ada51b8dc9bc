//! A member's genesis file, and the settings that follow from it.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_train as train;

use crate::config;
use crate::config::{GenesisFile, RunConfig, load_genesis};
use crate::job::{Error, FederationError};

/// The copy of the genesis file in the member or the archive `dir`.
pub fn genesis_in(dir: &Path) -> Result<Genesis, Error> {
    let path = dir.join(GENESIS_FILE);
    if !files::retry(&path, || path.try_exists()).map_err(files::Error::new("read", &path))? {
        return Err(FederationError::NoNode(dir.to_owned()).into());
    }
    let mut genesis = read_genesis(&path).map_err(|error| match error {
        Error::Config(why @ config::Error::Syntax { .. }) => {
            why.diagnose().with_remedy("restore the file from any other member").into()
        }
        other => other,
    })?;
    // The federation's hash does not cover this path, and anybody can republish an archive.
    if History::is_in(dir) {
        genesis.data.dir = None;
    }
    Ok(genesis)
}

/// The settings of a federation as the config of a run in `dir`.
pub fn federation_settings(genesis: &Genesis, dir: &Path) -> RunConfig {
    RunConfig {
        run: train::Run {
            dir: dir.to_owned(),
            seed: genesis.federation.seed,
            ..Default::default()
        },
        model: genesis.model.clone(),
        data: genesis.data.clone(),
        numerics: genesis.numerics.clone(),
        parallel: genesis.parallel.clone(),
        train: genesis.train.clone(),
        optim: genesis.optim.clone(),
        ..RunConfig::default()
    }
}

/// Reads and validates a genesis file.
pub fn read_genesis(path: &Path) -> Result<Genesis, Error> {
    Ok(load_genesis(&GenesisFile::read(path)?, &[])?)
}

/// The name of the genesis file in a node's directory.
pub const GENESIS_FILE: &str = "genesis.toml";
