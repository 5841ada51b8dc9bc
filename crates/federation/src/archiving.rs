//! Whether a member keeps its federation's whole history, which an audit of the model needs.

use std::fmt;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_bytes;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_node::SPOOL;
use neuroshard_run::job::{Error, node_history};
use neuroshard_train::provenance::FederationOrigin;

use crate::node_dir::NodeDir;

/// Whether a member keeps an archive: every update, snapshot and block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Archiving {
    /// It deletes nothing, so its directory grows with every round.
    On,
    /// It keeps only recent rounds.
    Off,
}

/// An archive that is too large for its disk.
pub struct ArchiveSpace {
    dir: PathBuf,
    needed_bytes: u64,
    free_bytes: u64,
}

/// Decides about an archive that cannot fit.
pub(crate) type AskArchiving<'a> = &'a dyn Fn(&ArchiveSpace) -> Result<Archiving, Error>;

impl NodeDir {
    /// Chooses whether the node keeps an archive, from its next start on. After
    /// [`Archiving::Off`], that start deletes the old rounds.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn set_archiving(&self, archiving: Archiving) -> Result<(), Error> {
        self.open_for_writing()?;
        let text = MARKER_TEXT.as_bytes();
        for path in &self.archive_markers() {
            match archiving {
                Archiving::Off => files::remove_file(path)?,
                // A founder that has joined gets its spool only with its first start.
                Archiving::On if !path.parent().is_some_and(files::is_dir) => {}
                Archiving::On if files::read(path)?.is_some_and(|it| it == text) => {}
                Archiving::On => files::replace(path, text)?,
            }
        }
        Ok(())
    }

    /// Whether the node keeps an archive. Only the existence of a marker counts, and a marker that
    /// cannot be looked up is an error, so that no fault of a disk has the archive deleted.
    #[doc(hidden)]
    pub fn is_archiving(&self) -> Result<bool, Error> {
        for path in self.archive_markers() {
            let exists = files::retry(&path, || path.try_exists());
            if exists.map_err(files::Error::new("read", &path))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores what a founder has `chosen`. By default it archives, and `ask` decides if that would
    /// leave less than a tenth of the free disk.
    pub(super) fn choose_archiving(
        &self,
        chosen: Option<Archiving>,
        genesis: &Genesis,
        ask: AskArchiving<'_>,
    ) -> Result<(), Error> {
        let needed_bytes = genesis.archive_bytes()?;
        let free_bytes = files::free_bytes(self.path()).unwrap_or(u64::MAX);
        self.set_archiving(match chosen {
            Some(chosen) => chosen,
            None if needed_bytes <= free_bytes / 10 * 9 || self.is_archiving()? => Archiving::On,
            None => ask(&ArchiveSpace { dir: self.path().to_owned(), needed_bytes, free_bytes })?,
        })
    }

    /// There are two, so that the loss of one file does not cost the archive.
    fn archive_markers(&self) -> [PathBuf; 2] {
        [self.path().join(ARCHIVE_MARKER), self.path().join(SPOOL).join(ARCHIVE_MARKER)]
    }
}

impl ArchiveSpace {
    /// The error of a founding in which nobody decides.
    pub fn refusal(&self) -> Diagnostic {
        Diagnostic::new(self).with_remedy(format!(
            "name a {dir} on a larger disk, or choose a smaller {size} or fewer {tokens}. With \
             {archive} you keep it anyway. With {no_archive}, an audit of the model needs another \
             member's archive",
            dir = named("dir"),
            size = named("size"),
            tokens = named("tokens"),
            archive = named("archive"),
            no_archive = named("no_archive")
        ))
    }
}

impl fmt::Display for ArchiveSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the archive of this run will take about {}, and the disk of {} has only {} free",
            format_bytes(self.needed_bytes),
            self.dir.display(),
            format_bytes(self.free_bytes)
        )
    }
}

/// Says where the audit of an export from `dir` gets its history, unless that is all in `dir`.
pub fn warn_of_missing_history(dir: &Path, origin: &FederationOrigin) {
    let has_chain = origin.chain.as_ref().is_some_and(|chain| chain.first_round == 0);
    let is_kept = History::is_in(dir) || NodeDir::new(dir).is_archiving().unwrap_or(false);
    // A rollback to the start in round 0 leaves that round without a record.
    let first = node_history(dir).rounds().ok().and_then(|rounds| rounds.first().copied());
    if origin.rounds == 0 || has_chain && is_kept && first.is_none_or(|first| first <= 1) {
        return;
    }
    tracing::warn!(
        "{} does not keep the federation's whole history, which an audit of this export needs. \
         Ask a founder for its archive, and name that with {option} \
         (docs/train/audit-a-run.md#publish-an-archive)",
        dir.display(),
        option = named("data").in_command("audit")
    );
}

pub(super) const ARCHIVE_MARKER: &str = "archive";
const MARKER_TEXT: &str =
    "This member keeps every round. `neuroshard federation start --no-archive` ends that.\n";
