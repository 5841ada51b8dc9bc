//! [`StoredModel`]: the one rule for which model a directory holds.
//!
//! Loading, verifying and auditing all use it. Otherwise a stranger's directory could show one
//! model to `verify`, and another to `chat`.

use std::io::Read;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_formats::export::HfListing;
use serde_json::{Map, Value};

use super::ModelError;

/// The form in which a directory holds a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredModel {
    /// The directory of a federation's member.
    Member,
    /// A copy of a federation's history.
    Archive,
    Checkpoint,
    /// A model of transformers or an adapter of PEFT. [`HfListing`] says which files make it.
    HuggingFace,
    /// Checkpoints, which are in this directory.
    Run(PathBuf),
}

impl StoredModel {
    /// The model in `dir`, if there is one. It may be damaged. Fails only if there are several.
    pub fn find(dir: &Path) -> Result<Option<Self>, ModelError> {
        match &Self::list(dir)[..] {
            [first, second, ..] => Err(Diagnostic::new(format!(
                "{} is ambiguous: it holds {}, and also {}",
                dir.display(),
                first.describe(),
                second.describe()
            ))
            .with_remedy("move one of them elsewhere")
            .into()),
            one => Ok(one.first().cloned()),
        }
    }

    /// All models in `dir`. Use [`Self::find`] to choose one.
    pub fn list(dir: &Path) -> Vec<Self> {
        let run = RunDir::new(dir);
        let steps = |dir: &Path| checkpoint::list_steps(dir).unwrap_or_default();
        let is_archive = dir.join("rounds").is_dir() && dir.join("updates").is_dir();
        // An archive has a genesis file too.
        let is_member = run.is_member() && (!is_archive || dir.join("spool").exists());
        // Runs that are named by their date have names like those of checkpoints.
        let is_saved = |step| is_checkpoint(&checkpoint::path_for_step(dir, step));
        let candidates = [
            (is_archive, Self::Archive),
            (is_member, Self::Member),
            (is_checkpoint(dir), Self::Checkpoint),
            (!steps(&run.checkpoints()).is_empty(), Self::Run(run.checkpoints())),
            (steps(dir).into_iter().any(is_saved), Self::Run(dir.to_owned())),
            (is_hugging_face(dir), Self::HuggingFace),
        ];
        candidates.into_iter().filter_map(|(is_here, model)| is_here.then_some(model)).collect()
    }

    fn describe(&self) -> String {
        match self {
            Self::Member => "a member's files".to_owned(),
            Self::Archive => "a federation's archive".to_owned(),
            Self::Checkpoint => "the files of a checkpoint".to_owned(),
            Self::HuggingFace => "the files of a Hugging Face model".to_owned(),
            Self::Run(dir) => format!("checkpoints in {}", dir.display()),
        }
    }
}

fn is_checkpoint(dir: &Path) -> bool {
    let [manifest, tensors @ ..] = checkpoint::FILES.map(|name| dir.join(name));
    tensors.iter().any(|file| file.exists())
        || read_start(&manifest).contains("\"neuroshard checkpoint\"")
}

fn is_hugging_face(dir: &Path) -> bool {
    let [config, adapter_config] = HfListing::CONFIG_FILES.map(|name| dir.join(name));
    let has_weights = HfListing::WEIGHT_FILES.iter().any(|name| dir.join(name).exists());
    // Other programs have files of this name too.
    let is_unrelated = || {
        serde_json::from_str::<Map<String, Value>>(&read_start(&config))
            .is_ok_and(|settings| !settings.contains_key("model_type"))
    };
    if has_weights {
        config.exists() || adapter_config.exists()
    } else {
        // A checkpoint keeps the settings of the model that its run began with.
        !is_checkpoint(dir) && (adapter_config.exists() || config.exists() && !is_unrelated())
    }
}

/// The beginning of a regular file. It is empty if the file cannot be read.
fn read_start(path: &Path) -> String {
    let mut bytes = Vec::new();
    _ = files::open_regular(path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}
