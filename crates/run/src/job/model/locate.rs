//! Finds the checkpoint that a path names, and explains what a path holds instead.

use std::path::{Path, PathBuf};
use std::{fs, io};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::nearest::nearest;
use neuroshard_base::shell::quote;
use neuroshard_collective as collective;
use neuroshard_data as data;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_formats::export::{HfListing, HfPart};

use super::{ModelError, StoredModel};
use crate::job::command_line;
use crate::job::error::command_with;

/// Opens the checkpoint `dir` or, if `dir` is a run directory, its latest complete checkpoint.
pub fn find_checkpoint(dir: &Path) -> Result<SavedCheckpoint, ModelError> {
    let Some(checkpoints) = checkpoints_of(dir)? else {
        return SavedCheckpoint::open(dir).map_err(|error| explain(dir, error).into());
    };
    let latest = checkpoint::find_latest(&checkpoints, collective::single_rank().as_ref())?;
    for error in &latest.broken {
        tracing::warn!("{error}");
    }
    let none = || Diagnostic::new(format!("{} has no complete checkpoint", checkpoints.display()));
    Ok(latest.found.ok_or_else(none)?)
}

/// The checkpoints directory, if `dir` is one or contains one. `None` if `dir` is a checkpoint.
pub fn checkpoints_of(dir: &Path) -> Result<Option<PathBuf>, ModelError> {
    Ok(match StoredModel::find(dir)? {
        Some(StoredModel::Run(checkpoints)) => Some(checkpoints),
        _ => None,
    })
}

/// The run directory of the checkpoint `path`, if it is still in one.
pub fn run_of(path: &Path) -> Option<&Path> {
    let checkpoints = path.parent()?;
    if checkpoints.ends_with("checkpoints") { checkpoints.parent() } else { None }
}

/// Checks that `dir` is a directory.
pub fn check_directory(dir: &Path) -> Result<(), ModelError> {
    match fs::metadata(dir) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(Diagnostic::new(format!("{} is a file", dir.display()))
            .with_remedy("expected a run directory, or that of another model")
            .into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(ModelError::NoSuchDirectory(dir.to_owned(), similar_run(dir)))
        }
        Err(error) => {
            Err(Diagnostic::from(error).at(format!("cannot read {}", dir.display())).into())
        }
    }
}

/// Refines the `error` of opening `dir` as a checkpoint, by looking at what `dir` holds.
pub fn explain(dir: &Path, error: checkpoint::Error) -> Diagnostic {
    let name = dir.to_string_lossy();
    if let Err(missing) = check_directory(dir) {
        missing.into()
    } else if data::Manifest::load(dir).is_ok() {
        Diagnostic::new(format!("{name} is a dataset, not a run"))
            .with_remedy(format!("to train on it:\n  {}", command_line(["train", &name])))
    } else if !matches!(error, checkpoint::Error::NotACheckpoint { .. }) {
        error.into()
    } else if RunDir::new(dir).is_member() {
        Diagnostic::new(format!(
            "{name} is a federation member's directory, which has no checkpoints"
        ))
        .with_remedy("name a run")
    } else if RunDir::new(dir).has_run() {
        let command =
            command_with(&["train"], &[named("out").with(quote(dir)), named("resume_or_start")]);
        Diagnostic::new(format!("the run {name} has no checkpoint yet"))
            .with_remedy(format!("to resume it:\n  {command}"))
    } else if StoredModel::list(dir).contains(&StoredModel::HuggingFace) {
        Diagnostic::new(format!("{name} is a Hugging Face model, which has no checkpoints"))
            .with_remedy("name a run")
    } else if let Some(run) = runs_in(dir).into_iter().min() {
        Diagnostic::new(format!("{name} is not a run"))
            .with_remedy(format!("choose one inside it, such as {}", dir.join(run).display()))
    } else if StoredModel::list(dir).is_empty()
        && let Ok(listing) = HfListing::read(dir)
        && listing.resembles_model()
        && let Err(refusal) = listing.weight_files(HfPart::Model)
    {
        refusal.into()
    } else {
        error.into()
    }
}

/// The run next to `dir` with the most similar name, if any is similar.
pub fn similar_run(dir: &Path) -> Option<PathBuf> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    let names = runs_in(parent.unwrap_or_else(|| Path::new(".")));
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    nearest(&name, names.iter().map(String::as_str)).map(|near| dir.with_file_name(near))
}

/// The end of an error message that suggests a [`similar_run`].
pub fn did_you_mean(similar: Option<&Path>) -> String {
    similar.map_or_else(String::new, |run| format!("; did you mean {}?", run.display()))
}

fn runs_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let runs = entries.filter(|entry| RunDir::new(&entry.path()).has_run());
    runs.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}
