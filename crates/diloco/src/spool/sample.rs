//! The latest text that the trainer has generated with the federation's weights.

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::{Spool, read_limited_json, write_json};

/// A text that the outer weights have generated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundSample {
    /// The number of rounds that the weights include.
    pub rounds: u64,
    /// What the model wrote.
    pub text: String,
}

impl Spool {
    /// Replaces the last sample. A long text is cut off, and a failure only warns.
    pub fn write_sample(&self, rounds: u64, text: &str) {
        let sample = RoundSample { rounds, text: text.chars().take(MAX_CHARS).collect() };
        let path = self.dir.join(SAMPLE);
        files::optional(&path, || write_json(&path, &sample));
    }

    /// The last sample, if there is one and it can be read.
    pub fn sample(&self) -> Option<RoundSample> {
        read_limited_json(&self.dir.join(SAMPLE), MAX_FILE_BYTES).ok()?
    }
}

const SAMPLE: &str = "sample.json";
const MAX_CHARS: usize = 2000;
/// JSON needs at most six bytes for a character.
const MAX_FILE_BYTES: u64 = 8 * MAX_CHARS as u64;
