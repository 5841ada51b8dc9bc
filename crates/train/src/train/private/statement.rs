//! The privacy guarantee that a checkpoint states.

use neuroshard_base::format::json_in_order;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{Attachment, Manifest, SavedCheckpoint};
use crate::train::Error;

/// `privacy.json` in a checkpoint: the model's (epsilon, delta) guarantee for any one sequence.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PrivacyStatement {
    /// The privacy spent; `None` if it is unbounded.
    pub epsilon: Option<f64>,
    /// The probability that the bound fails.
    pub delta: f64,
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
        Ok(saved.json_attachment(Self::FILE)?)
    }

    /// Attaches it to the next checkpoint, replacing an older one.
    pub(in crate::train) fn attach(&self, files: &mut Vec<Attachment>) {
        let bytes = json_in_order(self, &["epsilon", "delta"]).into_bytes();
        files.retain(|file| file.name != Self::FILE);
        files.push(Attachment { name: Self::FILE.into(), bytes });
    }
}
