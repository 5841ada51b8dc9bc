//! The multiple-choice tasks that a run is evaluated on. It keeps a copy of their items in the
//! cache, so every evaluation scores the same ones, whatever becomes of the files.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{ChoiceTask, Dataset, HubSource, InputList, NamedSplit, TaskFiles, TaskForm};

use super::evaluation::files_of;
use super::name::at_commit;
use super::{LocatedText, cache};
use crate::job::Error;
use crate::progress;

/// How to read a task.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::job) struct TaskRequest {
    pub split: Option<NamedSplit>,
    pub form: Option<TaskForm>,
    pub shots: usize,
}

/// A task, and where it was found.
pub(in crate::job) struct LocatedTask {
    pub task: ChoiceTask,
    pub files: TaskFiles,
    /// Whether it has more files on the Hub.
    pub is_sample: bool,
}

impl LocatedText {
    /// Its items, if it is a task. The user has called it `name`.
    pub(in crate::job) fn read_task(
        &self,
        name: &Path,
        request: &TaskRequest,
    ) -> Result<Option<LocatedTask>, Error> {
        let Some(sample) = &self.sample else { return read_files(&self.paths, name, request) };
        let form = request.form.or_else(|| TaskForm::from_path(sample.source.repository.as_ref()));
        let Some(files) = TaskFiles::find(&self.paths, form)? else { return Ok(None) };
        let (scored, examples) = files.form.hub_splits();
        let usual = scored.filter(|_| request.split.is_none());
        let usual = usual.and_then(|split| Self::find_for_evaluation(name, Some(split)).ok());
        let located = usual.as_ref().unwrap_or(self);
        let read = |located: &Self| {
            let files = TaskFiles::find(&located.paths, Some(files.form))?;
            let read = |files: TaskFiles| Ok((files.read(&located.describe_sample())?, files));
            files.map(read).transpose().map_err(Error::Data)
        };
        let Some((mut task, files)) = read(located)? else { return Ok(None) };
        let HubSource { repository, commit, subset, .. } = &sample.source;
        let find = |split: &str| {
            let name = at_commit(format!("{repository}:{subset}:{split}").as_ref(), commit);
            read(&Self::find_for_evaluation(&name, None)?)
        };
        let examples = examples.filter(|_| request.shots > 0).map(find).transpose()?.flatten();
        task.add_examples(request.shots, examples.as_ref().map(|(examples, _)| examples))?;
        task.hub = located.sample.as_ref().map(|sample| sample.source.clone());
        let is_sample = located.sample.as_ref().is_some_and(|sample| sample.has_more_files);
        Ok(Some(LocatedTask { task, files, is_sample }))
    }
}

fn read_files(
    paths: &[PathBuf],
    name: &Path,
    request: &TaskRequest,
) -> Result<Option<LocatedTask>, Error> {
    let Some(mut files) = TaskFiles::find(paths, request.form)? else { return Ok(None) };
    files.choose_split(request.split)?;
    let name = name.to_string_lossy();
    let mut task = files.read(&name)?;
    if request.shots > 0 {
        task.add_examples(request.shots, files.read_examples(&name)?.as_ref())?;
    }
    Ok(Some(LocatedTask { task, files, is_sample: false }))
}

/// What a run calls the task `name`.
fn short_name(name: &Path, hub: Option<&HubSource>) -> String {
    let Some(hub) = hub else {
        let path = std::path::absolute(name).unwrap_or_default();
        let name = if path.is_dir() { path.file_name() } else { path.file_stem() };
        return name.unwrap_or_default().to_string_lossy().into_owned();
    };
    let name = hub.repository.rsplit('/').next().unwrap_or_default();
    if hub.subset == "default" { name.into() } else { format!("{name}-{}", hub.subset) }
}

/// Stores `task`, which the user calls `name`, for the run in `run` that trains on `dataset`.
pub(super) fn store(
    name: &Path,
    LocatedTask { mut task, files, .. }: LocatedTask,
    dataset: &Dataset,
    run: &Path,
) -> Result<PathBuf, Error> {
    task.name = short_name(name, task.hub.as_ref());
    progress::note(format_args!("scoring {} {}", task.name, task.describe_prompts()));
    let own = files.hashes()?;
    for corpus in dataset.corpora() {
        let list = InputList::load(corpus.dir(), &corpus.manifest().recipe)?;
        if !files_of(&list, NamedSplit::Train).is_disjoint(&own) {
            let problem = format!("the run trains on files of the task {}", name.display());
            let remedy = "evaluate on other files, or move these out of the corpus";
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
    }
    cache::store_task(&task, &files.readers(), run)
}
