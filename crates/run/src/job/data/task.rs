//! The multiple-choice tasks that a run is evaluated on. It keeps a copy of their items in the
//! cache, so every evaluation scores the same ones, whatever becomes of the files.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{ChoiceTask, Dataset, InputList, NamedSplit, TaskFiles};

use super::evaluation::files_of;
use super::{LocatedText, cache};
use crate::job::Error;

impl LocatedText {
    /// Its items and their files, if it is a task.
    pub(super) fn read_task(&self) -> Result<Option<(ChoiceTask, TaskFiles)>, Error> {
        let Some(mut files) = TaskFiles::find(&self.paths) else { return Ok(None) };
        let hub = self.sample.as_ref().map(|sample| sample.source.clone());
        let name = match &hub {
            Some(hub) => {
                let name = hub.repository.rsplit('/').next().unwrap_or_default();
                if hub.subset == "default" { name.into() } else { format!("{name}-{}", hub.subset) }
            }
            None => {
                files.choose_split(None);
                let path = std::path::absolute(&self.paths[0]).unwrap_or_default();
                let name = if path.is_dir() { path.file_name() } else { path.file_stem() };
                name.unwrap_or_default().to_string_lossy().into_owned()
            }
        };
        let mut task = files.read(&name)?;
        task.hub = hub;
        Ok(Some((task, files)))
    }
}

/// Stores `task`, which the user calls `name`, for the run in `run` that trains on `dataset`.
pub(super) fn store(
    name: &Path,
    (task, files): &(ChoiceTask, TaskFiles),
    dataset: &Dataset,
    run: &Path,
) -> Result<PathBuf, Error> {
    let own = files.hashes()?;
    for corpus in dataset.corpora() {
        let list = InputList::load(corpus.dir(), &corpus.manifest().recipe)?;
        if !files_of(&list, NamedSplit::Train).is_disjoint(&own) {
            let problem = format!("the run trains on files of the task {}", name.display());
            let remedy = "evaluate on other files, or move these out of the corpus";
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
    }
    cache::store_task(task, &files.readers(), run)
}
