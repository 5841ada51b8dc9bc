//! Decides which symbolic links within a folder of inputs are followed.
//!
//! A dataset can be decoded, and a federation shares it. So a corpus that a stranger has packed
//! must not choose other files of this machine: what is read lies within a path that the user has
//! named, or is an object of the Hub's cache or of git-annex, whose folders consist of such links.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use neuroshard_base::files;

use crate::DataError;

/// Refuses a `link` whose `target` may not be read. That and the named `roots` are canonical.
pub(super) fn check_link(
    link: &Path,
    target: &Path,
    roots: &HashSet<PathBuf>,
) -> Result<(), DataError> {
    let is_named = |path: &Path| roots.contains(path);
    if target.ancestors().any(is_named)
        || files::resolve_trusted_link(link).is_ok()
        || target.ancestors().any(is_store)
    {
        return Ok(());
    }
    let reason = format!(
        "a link that leaves the folder, to {}; to read that too, name it as another input, or \
         else remove the link",
        target.display()
    );
    Err(DataError::Input { path: link.to_path_buf(), reason })
}

/// Whether `dir` is the part of the Hub's cache for one repository.
pub(super) fn is_hub_repository(dir: &Path) -> bool {
    dir.join("snapshots").is_dir() && dir.join("blobs").is_dir()
}

/// Whether `dir` holds the files of the Hub's cache or of git-annex. Unlike the files of a model, a
/// corpus may link to them from anywhere.
fn is_store(dir: &Path) -> bool {
    let is_hub = (dir.ends_with("blobs") || dir.ends_with("snapshots"))
        && dir.parent().is_some_and(is_hub_repository);
    // A submodule has its objects in `.git/modules/NAME`.
    is_hub || dir.ends_with("annex/objects") && dir.iter().any(|part| part == ".git")
}
