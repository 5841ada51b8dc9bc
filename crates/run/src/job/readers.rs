//! Who can read the inputs of a run or a member, whose directory is then closed to all others.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::files::Readers;

use super::data::is_stories;
use super::inputs::JobInputs;
use super::model::HfFiles;

impl JobInputs {
    /// The directories of the model that a new run starts from.
    pub(super) fn parent_dirs(&self) -> Vec<PathBuf> {
        match &self.pretrained {
            Some(model) => model_dirs(&model.files),
            None => Vec::from_iter(self.parent_checkpoint().map(Path::to_owned)),
        }
    }

    /// Who may read the run, once the `parent_dirs` have all their files.
    pub(super) fn readers(&self, parent_dirs: &[PathBuf]) -> Readers {
        if self.config.privacy.is_on() {
            return Readers::OWNER;
        }
        let data = &self.config.data;
        let others = data.validation.iter().chain(parent_dirs).map(PathBuf::as_path);
        readers_of_inputs(data.dirs().chain(others))
    }
}

/// Who can read all of these datasets and models. The built-in stories are no secret wherever they
/// lie, and nothing is copied from a directory that is gone.
pub fn readers_of_inputs(dirs: impl IntoIterator<Item = impl AsRef<Path>>) -> Readers {
    let dirs = dirs.into_iter().filter(|it| !is_stories(it.as_ref()) && files::is_dir(it.as_ref()));
    dirs.map(|dir| Readers::from_dir(dir.as_ref())).fold(Readers::EVERYBODY, Readers::and)
}

pub fn model_dirs(files: &HfFiles) -> Vec<PathBuf> {
    files.parts().map(|(location, _)| location.dir().to_owned()).collect()
}
