//! The manifest and the model card that every export has (docs/internals/provenance.md).
//!
//! [`publish`] adds them to what a writer has produced, and [`ExportLocation`] reads and checks
//! them.

mod budgets;
mod card;
mod convictions;
mod heldout;
mod lineage;
mod location;
mod manifest;
mod run_origin;
mod stages;
mod statement;
mod texts;

use std::path::Path;

pub use budgets::FederationBudget;
pub use card::license_metadata;
pub use convictions::{ConvictedWork, InheritedConviction, KeptWork, describe_rounds};
pub use heldout::HeldOutLoss;
pub use lineage::Lineage;
pub use location::{CARD_FILE, ExportLocation, is_fixed_path};
pub use manifest::{
    AgreedSnapshot, ChainSummary, DatasetShare, ExportFormat, ExportManifest, ExportWriter,
    ExportedFile, ExportedWeights, FederationOrigin, ModelOrigin, TokenCounts,
};
use neuroshard_base::files::{self, StagedFile};
pub use neuroshard_data::DatasetIdentity;
use neuroshard_formats::export;
use neuroshard_formats::export::Error;
pub use run_origin::{RunOrigin, public_name};
pub use stages::{Stage, StageRecord};
pub use statement::{
    Contribution, CorpusCredit, CorpusLoss, MemberCredit, Statement, StatementTable,
};
pub use texts::{SharedText, TrainingTexts};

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
    check_destination(out, manifest.export)?;
    if !manifest.is_gguf() {
        let staged = export::stage(out)?;
        let written = write(staged.dir())?;
        add_provenance(&ExportLocation::new(staged.dir()), manifest, parent_card)?;
        staged.publish().map_err(Error::from)?;
        return Ok(written);
    }
    let staged = StagedGguf::create(out).map_err(Error::from)?;
    let written = write(&staged.model.path())?;
    add_provenance(&ExportLocation::new(&staged.model.path()), manifest, parent_card)?;
    staged.publish().map_err(Error::from)?;
    Ok(written)
}

/// Checks that nothing is at `out` that an export in this `format` would have to replace.
///
/// # Errors
/// If there is.
pub fn check_destination(out: &Path, format: ExportFormat) -> Result<(), Error> {
    match format {
        ExportFormat::Gguf(_) if out.symlink_metadata().is_ok() => {
            Err(Error::rejected(out, "exists", "choose another path, or remove it"))
        }
        ExportFormat::Gguf(_) => Ok(()),
        _ if files::is_occupied(out)? => Err(Error::Occupied { path: out.to_owned() }),
        _ => Ok(()),
    }
}

/// The drafts of a GGUF file and of the files beside it. Those of a removed model are replaced.
struct StagedGguf {
    model: StagedFile,
    card: StagedFile,
    manifest: StagedFile,
    input_lists: StagedFile,
}

impl StagedGguf {
    fn create(out: &Path) -> Result<Self, files::Error> {
        fn has(start: &[u8], words: &str) -> bool {
            String::from_utf8_lossy(start).contains(words)
        }
        out.parent().map_or(Ok(()), |dir| files::create_dir(dir, 0o777))?;
        let location = ExportLocation::new(out);
        let is_card = |start: &[u8]| has(start, "`neuroshard verify EXPORT`");
        let is_manifest = |start: &[u8]| has(start, "\"neuroshard export\"");
        let is_list = |start: &[u8]| start.starts_with(b"{\"file\":");
        Ok(Self {
            model: StagedFile::create(out)?,
            card: StagedFile::replacing(&location.card_path(), is_card)?,
            manifest: StagedFile::replacing(&location.manifest_path(), is_manifest)?,
            input_lists: StagedFile::replacing(&location.input_lists_path(), is_list)?,
        })
    }

    /// The model comes last, so that it never exists without the others.
    fn publish(self) -> Result<(), files::Error> {
        let draft = ExportLocation::new(&self.model.path());
        let beside = [(draft.card_path(), self.card), (draft.manifest_path(), self.manifest)];
        let lists = Some((draft.input_lists_path(), self.input_lists));
        for (written, staged) in lists.filter(|it| files::exists(&it.0)).into_iter().chain(beside) {
            files::rename(&written, &staged.path()).map_err(files::Error::new("move", &written))?;
            staged.publish()?;
        }
        self.model.publish()
    }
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
    if !manifest.lists.bytes().is_empty() {
        files::replace(&draft.input_lists_path(), manifest.lists.bytes())?;
        manifest.input_lists = Some(ExportedFile::from_path(&draft.input_lists_path())?);
    }
    Ok(files::replace(&draft.manifest_path(), manifest.to_json().as_bytes())?)
}
