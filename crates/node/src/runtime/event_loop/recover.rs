//! Opens the node's database, and decides what follows from the loss of it.

use std::path::Path;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_protocol::Ledger;

use crate::runtime::database;
use crate::store::{Restored, Store};
use crate::{Error, NodeStatus};

/// Loads the database of the member `own`. `first` is the genesis ledger, and `last` the status of
/// its last run.
///
/// A founder can get the blocks again from the others, and abstains until it cannot vote twice.
/// Without others, a new database would begin the run again, and overwrite its history.
pub(super) fn load_store(
    dir: &Path,
    first: &Ledger,
    own: PeerId,
    last: Option<&NodeStatus>,
) -> Result<(Store, Restored), Error> {
    let path = database(dir);
    let mut known = last.iter().flat_map(|status| &status.members);
    let has_peers =
        first.members().iter().count() > 1 || known.any(|it| it.id != own && !it.is_volunteer);
    let is_founder = first.members().contains_key(&own);
    let (store, restored) = match Store::load(&path, first) {
        Err(Error::DamagedDatabase { .. }) if is_founder && has_peers => {
            files::set_aside(&path)?;
            Store::load(&path, first)?
        }
        loaded => loaded?,
    };
    let has_had_blocks = last.is_some_and(|status| status.height > 0 && status.member == own);
    if has_had_blocks && restored.ledger.height() == 0 && !(is_founder && has_peers) {
        let why = "it was empty or missing, although this node has had blocks".to_owned();
        return Err(Error::DamagedDatabase { path, why });
    }
    Ok((store, restored))
}
