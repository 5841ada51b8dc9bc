//! The manifest and the model card that every export has (docs/internals/provenance.md).
//!
//! [`publish`] adds them to what a writer has produced, and [`ExportLocation`] reads and checks
//! them.

mod card;
mod convictions;
mod lineage;
mod location;
mod manifest;
mod run_origin;

use std::path::Path;

pub use card::license_metadata;
pub use convictions::{ConvictedWork, describe_rounds, rounds_in_model};
pub use lineage::Lineage;
pub use location::{CARD_FILE, ExportLocation, is_fixed_path};
pub use manifest::{
    AgreedSnapshot, ChainSummary, DatasetShare, ExportFormat, ExportManifest, ExportedFile,
    ExportedWeights, FederationOrigin, ModelOrigin, TokenCounts,
};
use neuroshard_base::files::{self, StagedDir};
pub use run_origin::{DatasetIdentity, RunOrigin, SmallerModel, public_name};

use crate::export::{self, Error};

/// Creates the export `out`. `write` creates the model's directory or GGUF file at the path that it
/// is given. The card is then added, and `manifest` with the hashes of all others. `parent_card` is
/// the card that the model came with. An error leaves nothing behind.
///
/// # Errors
/// Those of `write`, and if `out` is occupied or cannot be written.
pub fn publish<T, E: From<Error>>(
    out: &Path,
    manifest: ExportManifest,
    parent_card: Option<&[u8]>,
    write: impl FnOnce(&Path) -> Result<T, E>,
) -> Result<T, E> {
    let is_gguf = manifest.is_gguf();
    let name = out.file_name().unwrap_or_default();
    let staged = if is_gguf { stage_file(out)? } else { export::stage(out)? };
    let path = if is_gguf { staged.dir().join(name) } else { staged.dir().to_owned() };
    let written = write(&path)?;
    let draft = ExportLocation::new(&path);
    add_provenance(&draft, manifest, parent_card)?;
    if is_gguf {
        // The model comes last, so that it never exists without the other two.
        for file in [draft.card_path(), draft.manifest_path(), path] {
            let to = out.with_file_name(file.file_name().unwrap_or_default());
            files::rename(&file, &to).map_err(Error::io("write", &to))?;
        }
    } else {
        staged.publish().map_err(Error::from)?;
    }
    Ok(written)
}

fn stage_file(out: &Path) -> Result<StagedDir, Error> {
    if out.symlink_metadata().is_ok() {
        return Err(Error::rejected(out, "exists", "choose another path, or remove it"));
    }
    Ok(StagedDir::create(out)?)
}

fn add_provenance(
    draft: &ExportLocation,
    mut manifest: ExportManifest,
    parent_card: Option<&[u8]>,
) -> Result<(), Error> {
    let card = card::render(&manifest, &String::from_utf8_lossy(parent_card.unwrap_or_default()));
    files::replace(&draft.card_path(), card.as_bytes())?;
    for (name, path) in draft.list_files()? {
        let name = if manifest.is_gguf() { manifest::GGUF_NAME.to_owned() } else { name };
        manifest.files.insert(name, ExportedFile::from_path(&path)?);
    }
    Ok(files::replace(&draft.manifest_path(), manifest.to_json().as_bytes())?)
}
