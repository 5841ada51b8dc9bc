//! Finds a federation's datasets on this machine, and adds new ones to a node.

use std::path::Path;

use crate::data::{self, Manifest};
use crate::genesis::Genesis;
use crate::history::{Bundle, History};
use crate::job::Error;
use crate::protocol::BlobRef;

/// The bundle of the genesis dataset, if neither `history` nor `local` has that dataset.
pub(super) fn missing_dataset(
    genesis: &Genesis,
    history: &History,
    local: &data::Config,
) -> Option<BlobRef> {
    let is_copy = |dir: &Path| Manifest::load(dir).is_ok_and(|it| genesis.is_dataset(&it));
    let id = genesis.federation.data_bundle.filter(|id| !history.has_bundle(*id));
    id.filter(|_| !local.dir.as_deref().is_some_and(is_copy))
}

/// `genesis` with the `data.dir` of this machine: the copy in `history`, or else the operator's.
pub fn with_local_data(genesis: &Genesis, history: &History) -> Result<Genesis, Error> {
    if let Some(id) = missing_dataset(genesis, history, &genesis.data) {
        history.require_bundle(id)?;
    }
    let mut genesis = genesis.clone();
    if let Some(id) = genesis.federation.data_bundle.filter(|id| history.has_bundle(*id)) {
        genesis.data.dir = Some(history.bundle_dir(id));
    }
    Ok(genesis)
}

/// Verifies the prepared dataset in `dir` and adds it to `history`, from where the node serves it.
/// `original` is as for [`Genesis::check_dataset`].
pub fn add_dataset(
    genesis: &Genesis,
    history: &History,
    dir: &Path,
    original: Option<&Path>,
) -> Result<BlobRef, Error> {
    genesis.check_dataset(dir, original)?;
    let bundle = Bundle::from_dataset(dir, &Manifest::load(dir)?)?;
    if history.has_bundle(bundle.id()) {
        return Ok(bundle.id());
    }
    history.add_bundle(&bundle, |file| dir.join(&file.name), |_| Ok(()))
}
