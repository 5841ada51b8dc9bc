//! The privacy guarantee that a checkpoint states.

use neuroshard_base::format::json_in_order;
use neuroshard_data::PrivacyUnit;
use neuroshard_formats::checkpoint::{Attachment, Manifest, SavedCheckpoint};
use serde::{Deserialize, Serialize};

use crate::Error;

/// `privacy.json` in a checkpoint: the model's (epsilon, delta) guarantee for any one unit.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PrivacyStatement {
    /// The privacy spent; `None` if it is unbounded.
    pub epsilon: Option<f64>,
    /// The probability that the bound fails.
    pub delta: f64,
    /// What it protects. `None` means sequences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<PrivacyUnit>,
}

impl PrivacyStatement {
    /// Its file in a checkpoint.
    pub const FILE: &str = "privacy.json";

    /// Whether the model of a checkpoint has one. An imported model keeps it.
    pub fn is_in(manifest: &Manifest) -> bool {
        manifest.file(Self::FILE).is_some()
    }

    /// The statement of a checkpoint. `None` if its run was not private.
    pub fn from_checkpoint(saved: &SavedCheckpoint) -> Result<Option<Self>, Error> {
        let stated: Option<Self> = saved.json_attachment(Self::FILE)?;
        // A run names its unit. A converted model repeats what its export has stated.
        let is_own = saved.manifest().plan.contains_key("privacy.noise");
        let implied = is_own.then_some(PrivacyUnit::Sequence);
        Ok(stated.map(|stated| Self { unit: stated.unit.or(implied), ..stated }))
    }

    /// Attaches it to the next checkpoint, replacing an older one.
    pub(crate) fn attach(&self, files: &mut Vec<Attachment>) {
        let bytes = json_in_order(self, &["epsilon", "delta", "unit"]).into_bytes();
        files.retain(|file| file.name != Self::FILE);
        files.push(Attachment { name: Self::FILE.into(), bytes });
    }
}
