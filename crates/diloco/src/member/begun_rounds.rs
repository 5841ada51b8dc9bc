//! Ensures that a private member releases at most one update for each round.
//!
//! The privacy budget counts each inner step once, but a trainer may take a step several times:
//! after a crash, an abandoned round or a reload. Attempts that stay in its memory reveal
//! nothing, because every span starts with zero optimizer state. The ledger accepts only one
//! receipt per round, but a node may have broadcast others.
//!
//! The trainer therefore records each update before it hands it to the node. The same one may be
//! released again. For any other, or if the record is lost, it waits for the next round.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use serde::{Deserialize, Serialize};

use super::Error;

/// The rounds for which a private member has released an update. Only the last one matters.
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
    /// Identifies the update, or `None` if that is unknown.
    update: Option<Hash>,
}

impl BegunRounds {
    /// Opens the record in the directory `trainer`. Fails if it belongs to a run other than
    /// `training`: nothing would account for what two datasets or secrets leak together.
    pub fn open(trainer: &Path, training: Hash) -> Result<Self, Error> {
        files::keep(trainer);
        let begun = Self { path: trainer.join(FILE), training };
        match begun.last()? {
            Some(last) if last.training != training => {
                Err(Error::OtherPrivateText { path: begun.path })
            }
            _ => Ok(begun),
        }
    }

    /// Whether `update` may be released for `round`. Records it durably before returning `true`.
    pub fn release(&self, round: u64, update: Hash) -> Result<bool, Error> {
        let last = self.last()?;
        let is_known = round == 0 || last.is_some();
        let update = is_known.then_some(update);
        let new = BegunRound { training: self.training, round, update };
        if last.is_none_or(|last| last.round < round) {
            // Serializing this type cannot fail.
            files::replace(&self.path, FORMAT.to_text(&new).unwrap_or_default().as_bytes())?;
            return Ok(is_known);
        }
        Ok(last == Some(new))
    }

    fn last(&self) -> Result<Option<BegunRound>, Error> {
        let Some(text) = files::read(&self.path)? else { return Ok(None) };
        let unreadable = |source| Error::BegunRounds { path: self.path.clone(), source };
        FORMAT.parse(&text).map(Some).map_err(unreadable)
    }
}

const FILE: &str = "privacy-rounds.json";
const FORMAT: Format = Format::json(1, &[]);

#[cfg(test)]
mod tests {
    use std::fs;

    use neuroshard_base::diagnostic::Diagnose;

    use super::*;

    #[test]
    fn a_record_without_a_version_counts_and_an_unknown_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [training, update, other] = [1, 2, 3].map(|byte| Hash([byte; 32]));
        let text = format!(r#"{{"training":"{training}","round":4,"update":"{update}"}}"#);
        fs::write(dir.path().join("privacy-rounds.json"), text).unwrap();
        let record = BegunRounds::open(dir.path(), training).unwrap();
        assert!(record.release(4, update).unwrap() && !record.release(4, other).unwrap());
        fs::write(dir.path().join(FILE), r#"{"version":2}"#).unwrap();
        assert!(record.release(5, other).unwrap_err().diagnose().is_from_other_release());
    }

    #[test]
    fn a_round_has_only_one_update() {
        let dir = tempfile::tempdir().unwrap();
        let [training, one, other] = [1, 2, 3].map(|byte| Hash([byte; 32]));
        let open = || BegunRounds::open(dir.path(), training);
        let release = |round, update| open().unwrap().release(round, update).unwrap();
        // The first round is certainly new. A trainer that lost its record may have released an
        // update for any other.
        assert!(release(0, one) && release(0, one) && !release(0, other));
        fs::remove_file(dir.path().join(FILE)).unwrap();
        assert!(!release(3, one) && !release(3, one));
        assert!(release(4, one) && release(4, one) && !release(4, other) && !release(3, one));
        assert!(release(5, other) && !release(4, one) && release(5, other));
        let error = BegunRounds::open(dir.path(), other).unwrap_err().to_string();
        assert!(error.contains("another text"), "{error}");
        fs::write(dir.path().join(FILE), "").unwrap();
        assert!(open().is_err());
    }
}
