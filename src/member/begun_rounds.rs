//! Ensures that a private member never takes the same step from two different states.
//!
//! The noise of a round is derived from its starting state, so the same noise never masks two
//! gradients. But every further attempt leaks information, and the privacy budget counts each step
//! only once. Signing one receipt per exchange is not enough: optimizer moments carry over, so a
//! second attempt after a crash would show in later updates, next to the first.
//!
//! The trainer therefore records the state from which it begins a round. Everything that follows
//! from that state is bitwise deterministic, so repeating the round from there is safe. From any
//! other state, or if the record is lost, the trainer waits for the next round.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Error;
use crate::crypto::Hash;
use crate::files;

/// The rounds that the trainer of a private member has begun. Only the last one matters.
#[derive(Clone, Debug)]
pub struct BegunRounds {
    path: PathBuf,
    training: Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BegunRound {
    /// Identity of the private run, which covers dataset and secret.
    training: Hash,
    round: u64,
    /// Root of the training state, or `None` if it is lost.
    state: Option<Hash>,
}

impl BegunRounds {
    /// Opens the record in the directory `trainer`. Fails if it belongs to a run other than
    /// `training`: nothing would account for what two datasets or secrets leak together.
    pub fn open(trainer: &Path, training: Hash) -> Result<Self, Error> {
        let begun = Self { path: trainer.join(FILE), training };
        match begun.last()? {
            Some(last) if last.training != training => {
                Err(Error::OtherPrivateText { path: begun.path })
            }
            _ => Ok(begun),
        }
    }

    /// The file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether there is none yet.
    pub fn is_empty(&self) -> bool {
        !self.path.exists()
    }

    /// Whether a round may begin with this state.
    pub fn begin(&self, round: u64, state: Hash) -> Result<bool, Error> {
        let last = self.last()?;
        let is_known = round == 0 || last.is_some();
        let new = BegunRound { training: self.training, round, state: is_known.then_some(state) };
        if last.is_none_or(|last| last.round < round) {
            let text = serde_json::to_vec(&new).unwrap_or_default();
            files::replace(&self.path, &text)?;
            return Ok(is_known);
        }
        Ok(last == Some(new))
    }

    /// The state with which a round has begun, if it is the last one.
    pub fn state(&self, round: u64) -> Result<Option<Hash>, Error> {
        Ok(self.last()?.filter(|last| last.round == round).and_then(|last| last.state))
    }

    fn last(&self) -> Result<Option<BegunRound>, Error> {
        let Some(text) = files::read(&self.path)? else { return Ok(None) };
        let what = "without it, steps could be done twice; copy it back from a backup";
        let damaged = |_| Error::Damaged { path: self.path.clone(), what };
        serde_json::from_slice(&text).map(Some).map_err(damaged)
    }
}

const FILE: &str = "privacy-rounds.json";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_round_begins_again_only_with_the_same_state() {
        let dir = tempfile::tempdir().unwrap();
        let [training, one, other] = [1, 2, 3].map(|byte| Hash([byte; 32]));
        let open = || BegunRounds::open(dir.path(), training);
        let begin = |round, state| open().unwrap().begin(round, state).unwrap();
        assert!(open().unwrap().is_empty());
        // The first round is certainly new. A trainer that lost its directory may have begun any
        // other.
        assert!(begin(0, one) && begin(0, one) && !begin(0, other));
        fs::remove_file(dir.path().join(FILE)).unwrap();
        assert!(!begin(3, one) && !begin(3, one));
        assert!(begin(4, one) && begin(4, one) && !begin(4, other) && !begin(3, one));
        assert!(begin(5, other) && !begin(4, one) && begin(5, other));
        assert_eq!([4, 5].map(|round| open().unwrap().state(round).unwrap()), [None, Some(other)]);
        let error = BegunRounds::open(dir.path(), other).unwrap_err().to_string();
        assert!(error.contains("another text"), "{error}");
        fs::write(dir.path().join(FILE), "").unwrap();
        assert!(open().is_err());
    }
}
