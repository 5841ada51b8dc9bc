//! The layout of a run directory: `config.toml`, `device.json`, `metrics.jsonl`, `receipts.jsonl`,
//! `checkpoints/`, `exports/`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnostic;
use crate::files;
use crate::format::Format;

/// The paths in a run directory.
#[derive(Clone, Debug)]
pub struct RunDir {
    path: PathBuf,
}

impl RunDir {
    /// The directory at `path`, which may not exist yet.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The effective settings, including defaults.
    pub fn config(&self) -> PathBuf {
        self.path.join("config.toml")
    }

    /// A federation member has its settings here instead.
    pub fn genesis(&self) -> PathBuf {
        self.path.join("genesis.toml")
    }

    /// Whether it is the directory of a federation member. Its node logs each round as one step.
    pub fn is_member(&self) -> bool {
        !files::exists(&self.config()) && files::exists(&self.genesis())
    }

    /// The device of rank 0 and its kernel choices: a `DeviceRecord`.
    pub fn device(&self) -> PathBuf {
        self.path.join("device.json")
    }

    /// The metrics log: one line per step and per evaluation.
    pub fn metrics(&self) -> PathBuf {
        self.path.join("metrics.jsonl")
    }

    /// The result of each sequence or item of each evaluation. A private run has none.
    pub fn scores(&self) -> PathBuf {
        self.path.join("scores.jsonl")
    }

    /// Why its last process has failed, until another one trains it.
    pub fn failure(&self) -> PathBuf {
        self.path.join("failure.json")
    }

    /// The receipt log, if the run writes receipts.
    pub fn receipts(&self) -> PathBuf {
        self.path.join("receipts.jsonl")
    }

    /// The checkpoints, one directory each.
    pub fn checkpoints(&self) -> PathBuf {
        self.path.join("checkpoints")
    }

    /// The frozen weights of a LoRA run: a checkpoint without optimizer state.
    pub fn lora_base(&self) -> PathBuf {
        self.path.join("lora-base")
    }

    /// The checkpoint of another run that this one began with, in a directory like that run's.
    pub fn parent_state(&self) -> PathBuf {
        self.path.join("parent-state")
    }

    /// Hugging Face directories that were written during the run.
    pub fn exports(&self) -> PathBuf {
        self.path.join("exports")
    }

    /// The noise secret of a private run. Anyone who has it can remove the noise.
    pub fn privacy_secret(&self) -> PathBuf {
        self.path.join("privacy-secret")
    }

    /// Whether there is a run here.
    pub fn has_run(&self) -> bool {
        let has_checkpoint = visible_names(&self.checkpoints()).next().is_some();
        has_checkpoint || files::exists(&self.config()) || files::exists(&self.metrics())
    }

    /// Returns the name of an entry that an earlier start of a run cannot have created.
    pub fn other_contents(&self) -> Option<String> {
        // Other ranks may have started already. Their rendezvous file has the job id in its name.
        let left_by_a_start = |name: &String| {
            ["checkpoints", "device.json", "lora-base", "parent-state"].contains(&name.as_str())
                || name.starts_with(RENDEZVOUS)
        };
        visible_names(&self.path).find(|name| !left_by_a_start(name))
    }

    /// Fails if a symlink leads out of it, because the run may be a stranger's.
    pub fn reject_links(&self) -> Result<(), files::Error> {
        files::reject_links_out_of(&self.path)
    }

    /// Whether the `bytes` of `config.toml` have lost settings in a way that no edit explains: they
    /// are empty, not text, or only the start of the `copy` in a checkpoint.
    pub fn is_config_damaged(bytes: &[u8], copy: &str) -> bool {
        let Ok(text) = str::from_utf8(bytes).map(str::trim_end) else { return true };
        let is_cut = copy.starts_with(text) && text.len() < copy.trim_end().len();
        text.is_empty() || text.contains('\0') || is_cut
    }

    /// Writes the settings.
    pub fn write_config(&self, text: &str) -> Result<(), files::Error> {
        files::replace(&self.config(), text.as_bytes())
    }

    /// Records the device of rank 0.
    pub fn write_device(&self, record: &DeviceRecord) -> Result<(), files::Error> {
        let text = DEVICE_FORMAT.to_text(record).map_err(std::io::Error::other);
        let path = self.device();
        files::replace(&path, text.map_err(files::Error::new("write", &path))?.as_bytes())
    }

    /// The device of rank 0; empty if the run has not recorded it.
    pub fn read_device(&self) -> Option<DeviceRecord> {
        DEVICE_FORMAT.read(&self.device()).ok()?
    }

    /// Records the error that has ended the run.
    pub fn write_failure(&self, failure: Diagnostic) -> Result<(), Diagnostic> {
        FAILURE_FORMAT.write(&self.failure(), &FailureRecord { failure: failure.bounded() })
    }

    /// That error, if the run has a readable record of one.
    pub fn read_failure(&self) -> Option<Diagnostic> {
        let path = self.failure();
        files::check_link(&path).ok()?;
        let bytes = files::read_regular(&path, MAX_FAILURE_BYTES).ok()?;
        FAILURE_FORMAT.parse::<FailureRecord>(&bytes).ok().map(|record| record.failure.bounded())
    }
}

/// The names in a directory, without hidden ones. None if there is no directory.
fn visible_names(dir: &Path) -> impl Iterator<Item = String> {
    let names = files::list_names(dir).unwrap_or_default().into_iter();
    names.filter(|name| !name.starts_with('.'))
}

const DEVICE_FORMAT: Format = Format::json(1, &[]).beside_program_version();

const FAILURE_FORMAT: Format = Format::json(1, &[]);
const MAX_FAILURE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct FailureRecord {
    failure: Diagnostic,
}

/// The rendezvous file through which ranks find each other.
const RENDEZVOUS: &str = "rendezvous";

/// A rank's device. It never affects results. Missing fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceRecord {
    /// The device's description of itself.
    pub device: String,
    /// The numerics profile of its matmuls.
    pub profile: String,
    /// Version of this program.
    pub version: String,
}
