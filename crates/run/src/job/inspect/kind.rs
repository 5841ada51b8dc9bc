//! Recognizes what a path holds.
//!
//! Only the names in a directory and the two ends of a file are read. A damaged thing keeps its
//! kind wherever possible, so that its own reader can say what is wrong with it.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::export::{HfListing, HfPart};
use serde::Serialize;

use crate::job::model::{ModelSource, StoredModel, checkpoints_of, did_you_mean, similar_run};
use crate::job::{Error, ModelError, command_line};

/// What a path holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PathKind {
    /// A training run, or only the directory of its checkpoints.
    Run,
    /// One checkpoint.
    Checkpoint,
    /// A run's `receipts.jsonl`.
    ReceiptLog,
    /// A model in the format of transformers.
    HuggingFaceModel,
    /// A LoRA adapter in the format of PEFT, without its base model.
    Adapter,
    /// A model in the format of llama.cpp.
    Gguf,
    /// A prepared dataset.
    Dataset,
    /// A proof that a sequence is in a dataset.
    InclusionProof,
    /// A file of training data that has not been prepared.
    Text,
    /// A file of settings.
    Config,
    /// A saved response of the inference server.
    Completion,
    /// A secret key.
    Key,
    /// The directory of a federation's member.
    Member,
    /// A published copy of a federation's history.
    Archive,
    /// The directory of a demo, with a directory for each member.
    Demo,
    /// The directory in which the leader of a pool keeps its key and its status.
    Pool,
    /// The genesis file of a federation.
    Genesis,
    /// An invitation for a member, a volunteer or a pool's machine.
    Invitation,
    /// A proof that a member has miscomputed.
    FraudProof,
    /// An exported chain.
    Chain,
    /// A directory that contains runs, members, models or datasets.
    Runs,
    /// Any other directory.
    Directory,
    /// A pipe or a device. Looking into it would consume it.
    Stream,
    /// Any other file.
    Unknown,
}

impl PathKind {
    /// The error for `path`, which holds this part of a federation, in a build without them.
    #[doc(hidden)]
    pub fn needs_federation(self, path: &Path) -> Diagnostic {
        Diagnostic::new(format!(
            "{} is {self}, which needs the cargo feature `federation`",
            path.display()
        ))
        .with_remedy("rebuild without --no-default-features")
    }

    /// The error of an operation that does not apply to `path`, which holds this. `problem` says
    /// why, as a relative clause.
    #[doc(hidden)]
    pub fn refuse(self, path: &Path, problem: &str) -> Diagnostic {
        Diagnostic::new(format!("{} is {self}, {problem}. {}", path.display(), self.advice(path)))
    }

    /// Says what `path` holds. This reads a bounded number of bytes, and verifies nothing.
    ///
    /// # Errors
    /// If the path does not exist, cannot be read, or holds more than one model.
    pub fn detect(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let unreadable = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => Diagnostic::new(format!(
                "{} does not exist{}",
                path.display(),
                did_you_mean(similar_run(path).as_deref())
            )),
            _ => files::Error::new("read", path)(error).into(),
        };
        let found = fs::metadata(path).map_err(unreadable)?;
        if found.is_file() {
            return Ok(file_kind(path, found.len()).map_err(unreadable)?);
        } else if !found.is_dir() {
            return Ok(Self::Stream);
        }
        let model = StoredModel::find(path)?;
        if let Some(kind) = directory_kind(path, model) {
            return Ok(kind);
        }
        fs::read_dir(path).map_err(unreadable)?;
        Ok(if list_directory(path).is_empty() { Self::Directory } else { Self::Runs })
    }

    /// Like [`Self::detect`], but a path that does not exist may name a model on the Hugging Face
    /// Hub, or be `BASE+ADAPTER`. This downloads the model's settings, and not its weights.
    ///
    /// # Errors
    /// Also if the Hub cannot be reached, or has no such model.
    pub fn resolve(name: impl AsRef<Path>) -> Result<Self, Error> {
        let name = name.as_ref();
        match Self::detect(name) {
            Err(missing) if missing.diagnose().errno().is_none() && !files::exists(name) => {
                match ModelSource::resolve(name) {
                    Ok(ModelSource::HuggingFace(files)) if files.adapter.is_some() => {
                        Ok(Self::Adapter)
                    }
                    Ok(_) => Ok(Self::HuggingFaceModel),
                    Err(ModelError::NoSuchDirectory(path, _)) if path == name => Err(missing),
                    Err(error) => Err(error.into()),
                }
            }
            detected => detected,
        }
    }

    /// What one can do with a `path` of this kind, with a command that is ready to paste.
    #[doc(hidden)]
    pub fn advice(self, path: &Path) -> String {
        let (purpose, command) = self.next_command(path);
        format!("To {purpose}:\n  {command}")
    }

    /// The most useful command for a `path` of this kind, after its purpose.
    #[doc(hidden)]
    pub fn next_command(self, path: &Path) -> (&'static str, String) {
        let name = &*path.to_string_lossy();
        match self {
            Self::Run | Self::Member | Self::Archive => {
                ("replay its work", command_line(["audit", name]))
            }
            Self::Checkpoint | Self::ReceiptLog if run_of(path).is_some() => {
                let run = run_of(path).unwrap_or(path).to_string_lossy();
                ("replay its run", command_line(["audit", &run]))
            }
            Self::Checkpoint
            | Self::ReceiptLog
            | Self::HuggingFaceModel
            | Self::Adapter
            | Self::Gguf
            | Self::Dataset
            | Self::Genesis
            | Self::FraudProof
            | Self::Chain => ("check it", command_line(["verify", name])),
            Self::InclusionProof => ("check it", command_line(["verify", name, "--trust", "ROOT"])),
            Self::Completion => ("replay it", command_line(["audit", name, "--model", "MODEL"])),
            Self::Text => ("train on it", command_line(["train", name])),
            Self::Directory => ("train on the text in it", command_line(["train", name])),
            Self::Config => ("see what it would train", command_line(["plan", "--config", name])),
            Self::Key => ("print its public key", command_line(["key", name])),
            Self::Invitation => ("accept it", command_line(["join", name])),
            Self::Pool => ("see its machines", command_line(["status", name])),
            Self::Demo | Self::Runs => ("list what it contains", command_line(["status", name])),
            Self::Stream | Self::Unknown => {
                ("see what can be inspected", command_line(["status", "--help"]))
            }
        }
    }
}

impl fmt::Display for PathKind {
    /// A noun with its article.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Run => "a run",
            Self::Checkpoint => "a checkpoint",
            Self::ReceiptLog => "a run's receipt log",
            Self::HuggingFaceModel => "a Hugging Face model",
            Self::Adapter => "a LoRA adapter",
            Self::Gguf => "a GGUF model for llama.cpp or Ollama",
            Self::Dataset => "a dataset",
            Self::InclusionProof => "a dataset's inclusion proof",
            Self::Text => "raw training data",
            Self::Config => "a config file",
            Self::Completion => "a completion",
            Self::Key => "a secret key",
            Self::Member => "a member's directory",
            Self::Archive => "a federation's archive",
            Self::Demo => "a demo's directory of members",
            Self::Pool => "a pool's directory",
            Self::Genesis => "a genesis file",
            Self::Invitation => "an invitation",
            Self::FraudProof => "a fraud proof",
            Self::Chain => "an exported chain",
            Self::Runs => "a directory of runs or other results",
            Self::Directory => "a directory without a run, model, dataset or member",
            Self::Stream => "a pipe or a device",
            Self::Unknown => "a file of an unknown format",
        })
    }
}

/// The directories of a known kind in `dir`, `dir/runs` and `dir/data`, sorted by path.
pub fn list_directory(dir: &Path) -> Vec<(PathBuf, PathKind)> {
    // An ambiguous directory is listed, and is refused when it is opened.
    let kind_of = |path: &Path| directory_kind(path, StoredModel::list(path).into_iter().next());
    let mut found = Vec::new();
    for path in subdirectories(dir) {
        if let Some(kind) = kind_of(&path) {
            found.push((path, kind));
        } else if path.ends_with("runs") || path.ends_with("data") {
            let with_kind = |path: PathBuf| kind_of(&path).map(|kind| (path, kind));
            found.extend(subdirectories(&path).filter_map(with_kind));
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

/// The command that continues the run `dir`, which `is_paused` if it has reached its
/// `train.stop_after`. `None` for a pool's run, whose leader needs the flags that it began with.
pub fn resume_command(dir: &Path, is_paused: bool) -> Option<String> {
    let run = dir.to_string_lossy();
    let mut words = vec!["train", "--resume", &run];
    if is_paused {
        words.extend(["--set", "train.stop_after=0"]);
    }
    pool_directory(dir).is_none().then(|| command_line(words))
}

/// The directory of the pool that trains for the run or member `dir`, if there is one.
pub fn pool_directory(dir: &Path) -> Option<PathBuf> {
    let beside = std::path::absolute(dir).ok()?.with_added_extension("pool");
    let candidates = [beside, dir.join("trainer/pool"), dir.join("auditor/pool")];
    candidates.into_iter().find(|it| it.join(POOL_STATUS).is_file())
}

/// The directory with the checkpoints of the run `dir`, which may be `dir` itself.
pub fn checkpoints_directory(dir: &Path) -> Result<PathBuf, ModelError> {
    Ok(checkpoints_of(dir)?.unwrap_or_else(|| RunDir::new(dir).checkpoints()))
}

/// The run that a checkpoint or a receipt log is in.
fn run_of(path: &Path) -> Option<&Path> {
    let mut parents = path.ancestors().skip(1).take(2);
    parents.find(|dir| !dir.as_os_str().is_empty() && RunDir::new(dir).config().is_file())
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().take(MAX_ENTRIES).flatten();
    let visible = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
    let maybe_dirs = visible.filter(|entry| !entry.file_type().is_ok_and(|it| it.is_file()));
    maybe_dirs.map(|entry| entry.path()).filter(|path| path.is_dir())
}

/// The kind of `dir`, which holds `model`.
fn directory_kind(dir: &Path, model: Option<StoredModel>) -> Option<PathKind> {
    let has = |name: &str| dir.join(name).exists();
    let head = |name: &str| read_text_at(&dir.join(name), 0).unwrap_or_default();
    let has_members = || !has("key") && subdirectories(dir).any(|it| it.join("key").exists());
    Some(match model {
        _ if has(POOL_STATUS) => PathKind::Pool,
        Some(StoredModel::Archive) => PathKind::Archive,
        Some(StoredModel::Member) if has_members() => PathKind::Demo,
        Some(StoredModel::Member) => PathKind::Member,
        Some(StoredModel::Checkpoint) => PathKind::Checkpoint,
        Some(StoredModel::HuggingFace) => match HfListing::read(dir).map(|it| it.main_part()) {
            Ok(HfPart::Adapter) => PathKind::Adapter,
            Ok(HfPart::Model) | Err(_) => PathKind::HuggingFaceModel,
        },
        Some(StoredModel::Run(_)) => PathKind::Run,
        // An export that has lost its config.
        None if head("provenance.json").contains("\"neuroshard export\"") => {
            PathKind::HuggingFaceModel
        }
        None if has("shard-000000.tokens") || head("manifest.json").contains("\"token_bytes\"") => {
            PathKind::Dataset
        }
        None if RunDir::new(dir).metrics().exists() => PathKind::Run,
        None if head("config.toml").contains("[train]") => PathKind::Run,
        // It has a key, and has not joined yet.
        None if head("key").starts_with(KEY_PREFIX) => PathKind::Member,
        None => return None,
    })
}

fn file_kind(path: &Path, size_bytes: u64) -> io::Result<PathKind> {
    let head = read_text_at(path, 0)?;
    if let Some((_, kind)) = PREFIXES.iter().find(|(prefix, _)| head.starts_with(prefix)) {
        return Ok(*kind);
    }
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let is_json = head.trim_start_matches('\u{feff}').trim_start().starts_with('{');
    let has_line = |wanted: &str| head.lines().any(|line| line.trim() == wanted);
    // A long answer has the field only near its end.
    let has_finish_reason = || -> io::Result<bool> {
        let tail = read_text_at(path, size_bytes.saturating_sub(SAMPLE_BYTES))?;
        Ok([&head, &tail].iter().any(|text| text.contains("\"finish_reason\"")))
    };
    Ok(if extension == "proof" {
        PathKind::FraudProof
    } else if is_json && head.contains("\"format\":\"neuroshard receipts\"") {
        PathKind::ReceiptLog
    } else if (is_json || head.starts_with("data:")) && has_finish_reason()? {
        PathKind::Completion
    } else if head.lines().any(is_invitation) {
        PathKind::Invitation
    } else if has_line("[[members]]") || has_line("[federation]") && has_line("[model]") {
        PathKind::Genesis
    } else if extension == "toml" {
        PathKind::Config
    } else if size_bytes > 0 && (!head.contains('\0') || BINARY_DATA.contains(&&*extension)) {
        PathKind::Text
    } else {
        PathKind::Unknown
    })
}

/// Whether a line begins an invitation of any kind.
fn is_invitation(line: &str) -> bool {
    let is_code = |text: &str| text.len() > 32 && text.bytes().all(|it| it.is_ascii_alphanumeric());
    if line.split_whitespace().count() == 1 && crate::job::model::member::is_invitation(line) {
        return true;
    }
    line.trim().strip_prefix("neuroshard").is_some_and(is_code)
}

/// Up to [`SAMPLE_BYTES`] of a regular file, from `offset` on.
fn read_text_at(path: &Path, offset: u64) -> io::Result<String> {
    let file = files::open_regular(path)?;
    let length = file.metadata()?.len().saturating_sub(offset).min(SAMPLE_BYTES);
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// How files begin. Their versions are left out, because each reader explains a wrong one.
const PREFIXES: [(&str, PathKind); 6] = [
    ("neuroshard fraud proof ", PathKind::FraudProof),
    ("neuroshard chain ", PathKind::Chain),
    (KEY_PREFIX, PathKind::Key),
    ("NSPROOF", PathKind::InclusionProof),
    ("GGUF", PathKind::Gguf),
    ("PAR1", PathKind::Text),
];
const KEY_PREFIX: &str = "neuroshard key ";
const POOL_STATUS: &str = "machines.json";
/// The extensions of training data that is not plain text.
const BINARY_DATA: [&str; 6] = ["gz", "zst", "bin", "idx", "npy", "txt"];
const SAMPLE_BYTES: u64 = 64 << 10;
/// A corpus may be a directory of millions of files.
const MAX_ENTRIES: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden");

    #[test]
    fn the_golden_files_are_recognized() {
        for (name, kind) in [
            ("muon-run", PathKind::Run),
            ("muon-run/checkpoints", PathKind::Run),
            ("muon-run/checkpoints/00000004", PathKind::Checkpoint),
            ("muon-run/receipts.jsonl", PathKind::ReceiptLog),
            ("muon-run/config.toml", PathKind::Config),
            ("dataset", PathKind::Dataset),
            ("hf-folder", PathKind::HuggingFaceModel),
            ("hf-architectures", PathKind::Runs),
            ("archive", PathKind::Archive),
            ("archive/chain", PathKind::Chain),
            ("archive/genesis.toml", PathKind::Genesis),
            ("formats/node/invitation", PathKind::Invitation),
            ("formats/pool/invitation", PathKind::Invitation),
            ("formats/volunteer/address", PathKind::Invitation),
            ("formats/serve/completion.json", PathKind::Completion),
            ("formats/serve/chat.sse", PathKind::Completion),
            ("fraud.proof", PathKind::FraudProof),
            ("chats.parquet", PathKind::Text),
            ("chat/expected.jsonl", PathKind::Text),
            ("chat", PathKind::Directory),
            ("llama-tied.safetensors", PathKind::Unknown),
        ] {
            assert_eq!(PathKind::detect(Path::new(GOLDEN).join(name)).unwrap(), kind, "{name}");
        }
    }

    #[test]
    fn contents_decide_over_names() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("book.txt");
        fs::copy(Path::new(GOLDEN).join("fraud.proof"), &path).unwrap();
        assert_eq!(PathKind::detect(&path).unwrap(), PathKind::FraudProof);

        let dated = dir.path().join("20270101");
        fs::create_dir(&dated).unwrap();
        fs::write(dated.join("metrics.jsonl"), "").unwrap();
        assert_eq!(PathKind::detect(dir.path()).unwrap(), PathKind::Runs);
    }

    #[test]
    fn a_demo_is_told_from_its_members() {
        let dir = tempfile::tempdir().unwrap();
        let anna = dir.path().join("anna");
        fs::create_dir(&anna).unwrap();
        for file in ["genesis.toml", "anna/genesis.toml", "anna/key", "anna/metrics.jsonl"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        assert_eq!(PathKind::detect(dir.path()).unwrap(), PathKind::Demo);
        assert_eq!(list_directory(dir.path()), [(anna, PathKind::Member)]);
    }

    #[test]
    fn huge_files_and_pipes_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let sparse = dir.path().join("sparse");
        fs::File::create(&sparse).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(PathKind::detect(&sparse).unwrap(), PathKind::Unknown);

        let pipe = dir.path().join("manifest.json");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        assert_eq!(PathKind::detect(&pipe).unwrap(), PathKind::Stream);
        assert_eq!(PathKind::detect(dir.path()).unwrap(), PathKind::Directory);
    }
}
