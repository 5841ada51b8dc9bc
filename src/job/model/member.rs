//! The model in the directory of a federation's member.
//!
//! A member stores a snapshot and the updates since then, so its current weights must be computed.

use std::path::{Path, PathBuf};

use neuroshard_train::train::provenance::Lineage;

use super::converted::ConvertedRun;
use crate::job::Error;
use crate::job::federation::NodeDir;

/// Which weights of a federation are read from a member or an archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberWeights {
    /// The newest that have no update which was proven false or conceded. It is an error if the
    /// chain cannot confirm them, or an archive lacks its last rounds.
    #[default]
    LastClean,
    /// The newest that the chain confirms, clean or not. They are for measuring the model.
    Newest,
    /// The newest that are there: `--unchecked`.
    Unchecked,
}

impl MemberWeights {
    /// Those that an audit takes as the parent of a model with this `lineage`.
    pub(crate) fn for_parent(lineage: &Lineage) -> Self {
        if lineage.has_avoided_false_work() { Self::LastClean } else { Self::Unchecked }
    }
}

/// A member's model, written as a run.
#[derive(Debug)]
pub struct MemberModel {
    pub run: ConvertedRun,
    /// The member's directory.
    pub dir: PathBuf,
    /// The number of rounds that the weights include.
    pub rounds: u64,
}

impl MemberModel {
    /// Writes the current model of the member in `dir` into that directory, whose disk has room for
    /// snapshots of it.
    pub fn write(dir: &Path, weights: MemberWeights) -> Result<Self, Error> {
        let run = ConvertedRun::create_in(dir)?;
        let rounds = NodeDir::new(dir).write_weights(&run.path(), weights)?;
        Ok(Self { run, dir: dir.to_owned(), rounds })
    }

    /// Where the weights came from, for the setting `run.parent`.
    pub fn origin(&self) -> String {
        let dir = std::path::absolute(&self.dir).unwrap_or_else(|_| self.dir.clone());
        format!("{} after {} rounds", dir.display(), self.rounds)
    }

    /// Whether `origin` is that of the member in `dir`, after any number of rounds.
    pub fn is_origin(origin: &str, dir: &Path) -> bool {
        let real = |dir: &Path| dir.canonicalize().ok();
        origin.rsplit_once(" after ").is_some_and(|(own, _)| real(own.as_ref()) == real(dir))
    }
}

/// Writes the tokenizer and the chat template of the member in `dir`, and returns their directory.
pub fn write_tokenizer(dir: &Path) -> Result<PathBuf, Error> {
    NodeDir::new(dir).write_tokenizer()
}
