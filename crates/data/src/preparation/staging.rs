//! The staging directory of a preparation, and the journal from which a killed one resumes.
//!
//! The directory is `.NAME.partial`, next to the output. Its `journal` has one JSON line for the
//! preparation and one per completed shard. It is removed on an error, and on a signal unless it
//! has several shards. The next preparation of the same output picks up what is left.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::{self, StagedDir};
use serde::{Deserialize, Serialize};

use crate::DataError;
use crate::storage::manifest::{Manifest, ShardEntry, shard_name};
use crate::storage::shard::{Shard, read_bounded};

/// The directory, locked by this process.
pub(crate) struct Staging {
    staged: StagedDir,
    journal_lines: AtomicUsize,
}

/// The journal's first line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct JournalHeader {
    /// The hash of the recipe.
    pub preparation: Hash,
    /// The tokenizer that is used.
    pub tokenizer: Hash,
}

/// A line of the journal: a shard, and where in the training stream it ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FinishedShard {
    pub shard: ShardEntry,
    /// All training tokens before this are in this shard and those before.
    pub place: Place,
    /// So are this many tokens from there on.
    pub tokens: u64,
}

/// A place in the inputs, from which a preparation can continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Place {
    /// The index among the inputs that can be read. 0 for chats.
    pub input: usize,
    /// The index of a part of that input's text, or of a block of chats.
    pub part: u64,
}

/// The leftovers of an earlier preparation.
pub(crate) enum PreviousWork {
    /// Nothing usable.
    Nothing,
    /// Work from a different command line or different inputs, which was removed.
    Outdated,
    /// Its tokenizer and these complete shards are in the directory.
    Resumable(JournalHeader, Vec<FinishedShard>),
}

impl Staging {
    /// Claims the staging directory for `out`, with any leftovers of `preparation`.
    pub fn open(out: &Path, preparation: Hash) -> Result<(Self, PreviousWork), DataError> {
        let staging = Self { staged: StagedDir::resume(out)?, journal_lines: AtomicUsize::new(0) };
        // The output may be in a stranger's directory, so these may not be our leftovers.
        for name in files::list_names(staging.dir())? {
            let path = staging.dir().join(name);
            files::reject_link(&path).map_err(DataError::write(&path))?;
        }
        let previous = staging.read_journal(preparation)?;
        if !matches!(previous, PreviousWork::Resumable(..)) {
            staging.clear()?;
        }
        Ok((staging, previous))
    }

    pub fn dir(&self) -> &Path {
        self.staged.dir()
    }

    /// Renames the completed directory to its destination.
    pub fn publish(self) -> Result<(), DataError> {
        files::remove_file(&self.dir().join(JOURNAL))?;
        Ok(self.staged.publish()?)
    }

    /// Adds a line to the journal: first a [`JournalHeader`], once the tokenizer file is written,
    /// and then each [`FinishedShard`], once it is synced.
    pub fn append(&self, line: &impl Serialize) -> Result<(), DataError> {
        let path = self.dir().join(JOURNAL);
        let write = || -> io::Result<()> {
            let mut bytes = serde_json::to_vec(line)?;
            bytes.push(b'\n');
            let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
            file.write_all(&bytes)?;
            file.sync_all()
        };
        write().map_err(DataError::write(&path))?;
        // The header comes first.
        if self.journal_lines.fetch_add(1, Ordering::Relaxed) >= SHARDS_WORTH_KEEPING {
            self.staged.keep_on_signal();
        }
        Ok(())
    }

    /// Reads the journal, dropping the first incomplete shard and all later ones.
    fn read_journal(&self, preparation: Hash) -> Result<PreviousWork, DataError> {
        let path = self.dir().join(JOURNAL);
        if !path.exists() {
            return Ok(PreviousWork::Nothing);
        }
        let text = read_bounded(&path, MAX_JOURNAL_BYTES)?;
        // A line truncated by the kill does not parse, and ends the list.
        let mut lines = text.split_inclusive(|&b| b == b'\n').filter(|l| l.ends_with(b"\n"));
        let head: Option<JournalHeader> = lines.next().and_then(|l| serde_json::from_slice(l).ok());
        let Some(head) = head.filter(|head| head.preparation == preparation) else {
            return Ok(PreviousWork::Outdated);
        };
        if !self.dir().join(Manifest::TOKENIZER_FILE).exists() {
            return Ok(PreviousWork::Nothing);
        }
        let finished: Vec<FinishedShard> =
            lines.map_while(|line| serde_json::from_slice(line).ok()).collect();
        let whole = |(i, finished): &(usize, FinishedShard)| {
            let name = shard_name(*i);
            let shard = Shard::open(&self.dir().join(&name));
            shard.is_ok_and(|shard| {
                let ShardEntry { file, tokens, hash } = &finished.shard;
                *file == name
                    && shard.tokens() == *tokens
                    && shard.hash() == *hash
                    && shard.verify().is_ok()
            })
        };
        let kept: Vec<_> = finished.into_iter().enumerate().take_while(whole).collect();
        let kept: Vec<_> = kept.into_iter().map(|(_, finished)| finished).collect();
        self.rewrite(&head, &kept)?;
        Ok(PreviousWork::Resumable(head, kept))
    }

    /// Rewrites the journal with only these lines.
    fn rewrite(&self, head: &JournalHeader, kept: &[FinishedShard]) -> Result<(), DataError> {
        let path = self.dir().join(JOURNAL);
        fs::remove_file(&path).map_err(DataError::write(&path))?;
        self.append(head)?;
        kept.iter().try_for_each(|finished| self.append(finished))
    }

    fn clear(&self) -> Result<(), DataError> {
        let names = files::list_names(self.dir())?;
        Ok(names.iter().try_for_each(|name| files::remove_file(&self.dir().join(name)))?)
    }
}

/// A scheduler's signal must not cost a large corpus hours of work.
const SHARDS_WORTH_KEEPING: usize = 2;
const JOURNAL: &str = "journal";
const MAX_JOURNAL_BYTES: u64 = 512 << 20;
