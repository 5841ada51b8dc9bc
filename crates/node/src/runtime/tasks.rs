//! Background work, and the results that it hands back to the event loop.

use neuroshard_protocol::BlobRef;
use tokio::task::JoinSet;

use super::chain::state_sync::{SyncFailure, SyncedLedger};
use super::spool::reader::{SpoolNews, SpoolReader};
use super::spool::repair::PurgedFiles;
use super::spool::writer::SpoolWriter;
use super::storage::StorageDone;
use crate::{Error, SignedContact};

/// The running tasks. An error in any of them stops the node.
pub(crate) type Tasks = JoinSet<Result<Done, Error>>;

/// The result of a background task.
pub(crate) enum Done {
    /// A download, a check or an outer step has ended.
    Storage(StorageDone),
    /// The trainer's side of the spool was read.
    SpoolRead(Box<(SpoolReader, SpoolNews)>),
    /// The node's side of the spool was written, unless this blob was missing.
    SpoolWritten(Box<SpoolWriter>, Option<BlobRef>),
    /// The search for purged files has ended.
    Purged(Box<SpoolWriter>, PurgedFiles),
    /// Another member's ledger, if a valid one was found.
    Ledger(Result<Box<SyncedLedger>, SyncFailure>),
    /// The height of such a ledger, or 0.
    ProvenHeight(u64),
    /// Contacts from another member.
    Contacts(Vec<SignedContact>),
    /// The validators report that this node's membership has ended.
    MembershipEnded,
    /// Whether the validators have the block that has ended it.
    Handover(bool),
    /// The task has nothing to report.
    Nothing,
}
