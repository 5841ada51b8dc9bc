//! The model in the directory of a federation's member, or in an archive.
//!
//! A member stores a snapshot and the updates since then. [`AgreedModel`] derives each weight from
//! those when it is read, so it needs no trainer, and writes nothing.
//!
//! `chain` verifies the members' blocks, and `signed` reads a history only through those. `clean`
//! chooses the rounds without work in doubt, `work` counts their tokens, and `statement` measures
//! them. `genesis` and `history` find the model's settings and files. `site` leaves out the files
//! that strangers do not get, and `tokenizer` hands those about text to the preparation of a
//! dataset.

mod agreed;
mod chain;
mod clean;
mod genesis;
mod history;
mod signed;
mod site;
mod statement;
mod tokenizer;
mod work;

use std::path::{Path, PathBuf};

pub use agreed::AgreedModel;
pub use chain::{seat_name, verify_chain};
pub use clean::{last_clean_point, last_clean_snapshot, lineage_with_history};
pub use genesis::{GENESIS_FILE, federation_settings, genesis_in, read_genesis};
pub use history::{
    RoundMixture, lineage_of, missing_dataset, model_files, newest_mixture, newest_sources,
    node_history, note_later_corpora, origin_of, training_texts, with_local_data,
};
pub use signed::{CHAIN_FILE, SignedHistory, check_bundle, check_file, read_model_history};
pub(super) use tokenizer::tokenizer_dir;
pub use work::ModelWork;

use super::MemberWeights;
use super::store::MemberModel;
use crate::job::Error;

/// Opens these `weights` of the archive or the member in `dir`.
pub fn open(dir: &Path, weights: MemberWeights) -> Result<Box<dyn MemberModel>, Error> {
    Ok(Box::new(AgreedModel::open(dir, weights)?))
}

/// Where `dir` keeps its datasets, if it is a member's.
pub fn dataset_folder(dir: &Path) -> Option<PathBuf> {
    dir.join(GENESIS_FILE).is_file().then(|| node_history(dir).bundles_dir())
}

pub fn is_invitation(word: &str) -> bool {
    neuroshard_node::invitation::InvitationKind::detect(word).is_ok()
}
