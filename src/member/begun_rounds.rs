//! Sees to it that a private member does no step twice from two states.
//!
//! The noise of a round follows from the state with which it begins, so the same noise never hides two gradients. But each
//! other try reveals something, and the budget counts every step once. A node signs one receipt for an exchange, ever. That is
//! not enough: the moments of the optimizer go on to later rounds. So after a crash, a second try of a round would show in later
//! updates, beside the first one.
//!
//! Therefore the trainer writes down with which state it begins a round. All that follows from this state has the same bits
//! each time, so it may do the round again from there. From another state, it may not. Then it waits for the next round.
//! The same if it has lost what it wrote down: perhaps it has begun the present round before.

use std::path::Path;
use std::path::PathBuf;

use serde::Deserialize;
use serde::Serialize;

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
    /// Name of the training. It covers text and secret.
    training: Hash,
    round: u64,
    /// Root of the training state. `None`: nobody knows it any more.
    state: Option<Hash>,
}

impl BegunRounds {
    /// Those of the trainer with this folder. `training`: its name. An error if it was another one, on another text or with
    /// another secret: nobody would count what both reveal together.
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
        // The first round is new for sure. Another one may have been begun by a trainer that has lost its folder.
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
