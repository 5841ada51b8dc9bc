//! [`StoredModel`]: the one rule for which model a directory holds.
//!
//! Loading, verifying and auditing all use it. Otherwise a stranger's directory could show one
//! model to `verify`, and another to `chat`.

use std::io::Read;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_train::checkpoint;
use neuroshard_train::export::{CONFIG_FILE, PeftAdapter};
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
    /// A model of transformers, an adapter of PEFT, or a model with its adapter.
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

/// Whether `dir` has the weights of a whole Hugging Face model.
pub(super) fn has_model_weights(dir: &Path) -> bool {
    ["model.safetensors", "model.safetensors.index.json"].iter().any(|it| dir.join(it).exists())
}

fn is_checkpoint(dir: &Path) -> bool {
    let [manifest, tensors @ ..] = checkpoint::FILES.map(|name| dir.join(name));
    tensors.iter().any(|file| file.exists())
        || read_start(&manifest).contains("\"neuroshard checkpoint\"")
}

fn is_hugging_face(dir: &Path) -> bool {
    let config = dir.join(CONFIG_FILE);
    let has_weights = has_model_weights(dir) || dir.join("adapter_model.safetensors").exists();
    // Other programs have files of this name too.
    let is_unrelated = || {
        serde_json::from_str::<Map<String, Value>>(&read_start(&config))
            .is_ok_and(|settings| !settings.contains_key("model_type"))
    };
    if has_weights {
        config.exists() || PeftAdapter::is_in(dir)
    } else {
        // A checkpoint keeps the settings of the model that its run began with.
        !is_checkpoint(dir) && (PeftAdapter::is_in(dir) || config.exists() && !is_unrelated())
    }
}

/// The beginning of a regular file. It is empty if the file cannot be read.
fn read_start(path: &Path) -> String {
    let mut bytes = Vec::new();
    _ = files::open_regular(path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}
