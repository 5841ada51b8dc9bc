//! A file that no member has any more, and an archive that outgrows its disk.

use std::path::PathBuf;

use neuroshard_base::naming::named;
use neuroshard_base::units::format_bytes;
use serde::{Deserialize, Serialize};

use crate::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

/// A file that this member needs to go on, and that none of the connected members serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostFile {
    /// Where a copy of it belongs.
    pub path: PathBuf,
    /// The restore point from which the run can go on without it, if there is one.
    pub rollback: Option<u64>,
}

/// The disk of a member that keeps an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// About how much the rest of the run will add to the archive.
    pub needed_bytes: u64,
    pub free_bytes: u64,
}

impl NodeStatus {
    /// The state of a node that has a [`LostFile`], and no other reason not to work.
    pub(super) fn lost_file_state(&self, commands: &StartCommands) -> Option<Fact> {
        let works = [NodePhase::CatchingUp, NodePhase::Training, NodePhase::Auditing];
        let LostFile { path, rollback } =
            self.lost_file.as_ref().filter(|_| works.contains(&self.phase))?;
        let state = Fact::new("phase", "a file is lost").with_severity(Severity::Critical);
        let detail = format!(
            "{} is damaged or missing, and no connected member has it. Start a member that has it, \
             or restore it from a backup and restart this node",
            path.display()
        );
        let Some(round) = rollback else { return Some(state.detail(detail)) };
        let detail = format!("{detail}. Otherwise a rollback to round {round} goes on without it");
        Some(self.offer_rollback(state.detail(detail), *round, commands, self.time))
    }

    /// A node never deletes its archive by itself, and stops at a full disk.
    pub(super) fn archive_notice(&self) -> Option<Fact> {
        let archive = self.archive.filter(|it| it.needed_bytes > it.free_bytes)?;
        let detail = format!(
            "it will grow by about {}, and only {} are free; make room, or restart the node with \
             {no_archive}, which deletes what an audit of the model needs",
            format_bytes(archive.needed_bytes),
            format_bytes(archive.free_bytes),
            no_archive = named("no_archive")
        );
        let fact = Fact::new("archive", "will fill the disk");
        Some(fact.detail(detail).with_severity(Severity::Warning))
    }
}
