//! The layout of a run directory: `config.toml`, `device.json`, `metrics.jsonl`, `receipts.jsonl`,
//! `checkpoints/`, `exports/`.

use std::fs;
use std::path::Path;
use std::path::PathBuf;

use serde::Deserialize;
use serde::Serialize;

use crate::files;

/// Where a run is kept.
#[derive(Clone, Debug)]
pub struct RunFolder {
    path: PathBuf,
}

impl RunFolder {
    /// The directory at `path`, which may not exist yet.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The settings in force, with defaults written out.
    pub fn config(&self) -> PathBuf {
        self.path.join("config.toml")
    }

    /// What the first rank computes on, and what its kernels have decided: `DeviceRecord`.
    pub fn device(&self) -> PathBuf {
        self.path.join("device.json")
    }

    /// One line a step and evaluation.
    pub fn metrics(&self) -> PathBuf {
        self.path.join("metrics.jsonl")
    }

    /// What the training claims to have computed, if it writes receipts.
    pub fn receipts(&self) -> PathBuf {
        self.path.join("receipts.jsonl")
    }

    /// One directory a checkpoint.
    pub fn checkpoints(&self) -> PathBuf {
        self.path.join("checkpoints")
    }

    /// Hugging Face directories that were written during the run.
    pub fn exports(&self) -> PathBuf {
        self.path.join("exports")
    }

    /// The secret of a private run. Who has it can learn what the noise hides.
    pub fn privacy_secret(&self) -> PathBuf {
        self.path.join("privacy-secret")
    }

    /// Whether there is a run here.
    pub fn has_run(&self) -> bool {
        let has_checkpoint = visible_names(&self.checkpoints()).next().is_some();
        has_checkpoint || self.config().exists() || self.metrics().exists()
    }

    /// The name of something in the directory that no start of a run can have left there.
    pub fn other_contents(&self) -> Option<String> {
        // Other ranks may have started already. Their meeting place has the number of the job in
        // its name.
        let left_by_a_start = |name: &String| {
            ["checkpoints", "device.json"].contains(&name.as_str()) || name.starts_with(RENDEZVOUS)
        };
        visible_names(&self.path).find(|name| !left_by_a_start(name))
    }

    /// Writes the settings.
    pub fn write_config(&self, text: &str) -> Result<(), files::Error> {
        files::replace(&self.config(), text.as_bytes())
    }

    /// Writes what the first rank computes on.
    pub fn write_device(&self, record: &DeviceRecord) -> Result<(), files::Error> {
        let path = self.device();
        let text = serde_json::to_string_pretty(record).map_err(|error| files::Error {
            doing: "write",
            path: path.clone(),
            source: error.into(),
        })?;
        files::replace(&path, format!("{text}\n").as_bytes())
    }

    /// What the first rank computes on; none if the run has not written it.
    pub fn read_device(&self) -> Option<DeviceRecord> {
        serde_json::from_slice(&fs::read(self.device()).ok()?).ok()
    }
}

/// The names in a directory, without hidden ones. None if there is no directory.
fn visible_names(dir: &Path) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| !name.starts_with('.'))
}

/// The file by which ranks find each other before a run begins.
const RENDEZVOUS: &str = "rendezvous";

/// What a rank computes on. No result depends on it. What a file does not say is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceRecord {
    /// As the device describes itself.
    pub device: String,
    /// Profile of its products.
    pub profile: String,
    /// Version of this program.
    pub version: String,
    /// What was decided by measuring: who computes which product.
    pub decisions: Vec<String>,
}
