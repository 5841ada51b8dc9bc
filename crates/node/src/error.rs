//! Errors of the node daemon.

use std::io;
use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, KeyError, PeerId};
use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::files;
use neuroshard_base::limits::THREAD_REMEDY;
use neuroshard_base::naming::named;
use neuroshard_diloco::{history, spool};
use neuroshard_protocol::consensus::ConsensusError;
use neuroshard_protocol::{Offence, Refusal, SnapshotError};

use crate::p2p::StartError;

/// The remedy for a lost directory. Voting immediately could contradict forgotten votes.
const NEW_DIR: &str = "wait until the others have completed a few more rounds, then start with a \
                       new directory and the same key";

/// A backup would lack the latest votes, and so is not offered.
const LOST_DATABASE: &str = "a founder gets the blocks from the other members when it starts, and \
                             `neuroshard export` rescues the weights of any member; see \
                             docs/federate/recover-from-failures.md#a-damaged-file";

/// The remedy for files in another format.
const LAST_RELEASE: &str = "use the release that last ran in this directory";

/// A node failure. The node can be restarted: everything it signed is on disk.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// Another process uses the directory.
    InUse {
        path: PathBuf,
    },
    /// Another node holds the directory's lock.
    Locked {
        path: PathBuf,
        /// Its process and host.
        owner: String,
    },
    /// A trainer may not write to the spool.
    NotShared {
        path: PathBuf,
        /// Its owner's user ID.
        user: u32,
    },
    /// A resource limit leaves too few threads.
    TooFewThreads {
        /// The minimum number of threads.
        needed: usize,
        /// How many can still be started.
        spare: usize,
    },
    /// The key cannot be read or written.
    Key(#[from] KeyError),
    /// A node that has run before has lost its key.
    KeyMissing {
        path: PathBuf,
        /// Its public key.
        member: PeerId,
    },
    /// The genesis file in the node's directory was edited.
    GenesisChanged {
        path: PathBuf,
        /// The original hash.
        federation: Hash,
    },
    /// The key is not that of a member.
    NotMember {
        id: PeerId,
    },
    /// The node missed the block that ended its membership.
    MembershipEnded,
    /// This member was slashed, and an amendment has removed it.
    Removed {
        offence: Offence,
        round: u64,
    },
    /// An amendment has given this member's seat to another key.
    KeyReplaced {
        new_key: PeerId,
    },
    /// Only a validator can invite.
    NotValidator,
    /// The name of a code is not a file name, or is `public` for a single key.
    CodeName,
    /// No code has this name.
    UnknownCode(String),
    /// The key has this name already.
    NamedKey(String),
    /// A host has the most codes that it can have.
    TooManyCodes(usize),
    /// An invitation would grant nothing.
    EmptyGrant,
    /// The command needs a running node.
    NotRunning,
    /// A transaction was rejected.
    Refused {
        reason: String,
    },
    /// The node did not respond to a command.
    NoResponse {
        /// How long the command has waited.
        seconds: u64,
    },
    /// The node has never run, so it does not know the members.
    NotStarted,
    /// Another node is running with this node's key.
    KeyElsewhere,
    /// The threads of the node could not start.
    Runtime(#[source] std::io::Error),
    /// The database failed.
    Store {
        path: PathBuf,
        /// The failed operation.
        doing: &'static str,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The database has another version.
    UnknownSchema {
        path: PathBuf,
        versions: OtherVersion,
    },
    /// The database has bytes that no node has written, or has lost its blocks.
    DamagedDatabase {
        path: PathBuf,
        why: String,
    },
    /// A file of the node is damaged, or has another version.
    Unreadable(Diagnostic),
    /// The node's answer to a command is corrupt.
    Damaged {
        source: io::Error,
    },
    Ledger(#[from] SnapshotError),
    /// A stored block does not follow the one before.
    Block(#[from] Refusal),
    /// A host's file with its checks and debts cannot be read.
    Checks {
        path: PathBuf,
        source: neuroshard_base::format::Error,
    },
    /// Consensus failed, so the node must stop voting.
    Consensus(#[from] ConsensusError),
    /// A file cannot be read or written.
    Files(#[from] files::Error),
    /// The spool cannot be used.
    Spool(#[from] spool::Error),
    /// The outer model or its history failed.
    History(#[from] history::Error),
    /// A background task has panicked.
    Task(#[from] tokio::task::JoinError),
    /// This node's outer state differs from the agreed one.
    Diverged {
        round: u64,
        /// Hash of what this node computed.
        own: Hash,
        /// The agreed hash.
        agreed: Hash,
    },
    /// The network cannot start.
    Network(#[from] StartError),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::InUse { path } => Diagnostic::new(format!(
                "{} is in use: another node is running in this directory",
                path.display()
            )),
            Self::Locked { path, owner } => Diagnostic::new(format!(
                "{} is in use: another node is running in this directory, as {owner}",
                path.display()
            )),
            Self::NotShared { path, user } => Diagnostic::new(format!(
                "{} belongs to user {user}, who has not shared it with this account",
                path.display()
            ))
            .with_remedy(
                "start the trainer as that user, or see \
                 docs/federate/deploy-a-member.md#share-a-member-with-colleagues",
            ),
            Self::TooFewThreads { needed, spare } => {
                Diagnostic::new(format!("a node needs {needed} threads, but {spare} are left"))
                    .with_remedy(THREAD_REMEDY)
            }
            Self::KeyMissing { path, member } => {
                Diagnostic::new(format!("{} is missing: the key of {member}", path.display()))
                    .with_remedy("restore it from your backup")
            }
            Self::GenesisChanged { path, federation } => Diagnostic::new(format!(
                "the genesis file is not the one with which {} has run ({federation})",
                path.display()
            ))
            .with_remedy(
                "only names, addresses and data.dir may change; copy it from another member",
            ),
            Self::NotMember { id } => {
                Diagnostic::new(format!("this node's key {id} is not a member of the federation"))
                    .with_remedy(
                        "ask a validator for an invitation, and pass it to `neuroshard join`. \
                         Keep this directory: its key may own NEURO",
                    )
            }
            Self::MembershipEnded => Diagnostic::new(
                "this member was removed, or its key replaced, while its node was offline",
            )
            .with_remedy(
                "to rejoin, ask for an invitation, and pass it to `neuroshard join`. Keep this \
                 directory: its key may own NEURO",
            ),
            Self::Removed { offence, round } => Diagnostic::new(format!(
                "this member was slashed and removed: {offence}, in round {round}"
            )),
            Self::KeyReplaced { new_key } => Diagnostic::new(format!(
                "an amendment has replaced this member's key with {new_key}, so this node cannot \
                 run any more"
            ))
            .with_remedy(format!(
                "ask a validator that you trust for an invitation, and pass it to `neuroshard \
                 join` with the {} of the new key. Keep the old key: it may own NEURO",
                named("dir")
            )),
            Self::NotValidator => Diagnostic::new("this member has no votes, so it cannot invite")
                .with_remedy("ask a validator for the invitation"),
            Self::CodeName => Diagnostic::new(
                "the name of a volunteer has 1 to 64 letters, digits, `-`, `_` and `.`; `public` \
                 stands for anybody, so it cannot name a key",
            ),
            Self::UnknownCode(name) => {
                Diagnostic::new(format!("no address for volunteers is named {name:?}"))
                    .with_remedy("`neuroshard status` lists the codes")
            }
            Self::NamedKey(name) => Diagnostic::new(format!("this key is already named {name:?}"))
                .with_remedy("revoke that name first"),
            Self::TooManyCodes(codes) => {
                Diagnostic::new(format!("this host has {codes} codes, its maximum"))
                    .with_remedy("revoke those that are no longer used")
            }
            Self::EmptyGrant => {
                Diagnostic::new("an invitation must grant at least one vote or one share")
            }
            Self::NotRunning => Diagnostic::new("the node is not running").with_remedy(
                "start it first. A payment can also be signed offline with `ledger ... --sign`, \
                 and submitted by a member",
            ),
            Self::Refused { reason } => {
                Diagnostic::new(format!("rejected, and nothing has changed: {reason}"))
            }
            Self::NoResponse { seconds } => {
                Diagnostic::new(format!("the node has not responded for {seconds} s")).with_remedy(
                    "without a quorum no block is committed, and `status` shows who is missing. \
                     The transaction may still be committed later",
                )
            }
            Self::NotStarted => {
                Diagnostic::new("the node has not run yet").with_remedy("start it first")
            }
            Self::KeyElsewhere => {
                Diagnostic::new("another node with this node's key is connected to the federation")
                    .with_remedy("each node needs its own key, so stop that one first")
            }
            Self::Runtime(error) => {
                error.diagnose().context("cannot start the threads of the node")
            }
            Self::Store { path, doing, source } => Diagnostic::from_error(&**source)
                .context(format!("cannot {doing} the node's database {}", path.display())),
            Self::DamagedDatabase { path, why } => Diagnostic::new(why)
                .context(format!("{} is damaged", path.display()))
                .with_remedy(LOST_DATABASE),
            Self::Unreadable(why) => why.clone(),
            Self::UnknownSchema { path, versions } => {
                versions.diagnose().at(path.display()).with_remedy(LAST_RELEASE)
            }
            Self::Damaged { source } => {
                source.diagnose().context("the node's answer is corrupt").with_remedy("try again")
            }
            // No other member can help: after an upgrade, none of them starts.
            Self::Ledger(SnapshotError::Version(versions)) => {
                versions.diagnose().at("the saved ledger").with_remedy(LAST_RELEASE)
            }
            Self::Ledger(error) => Diagnostic::from_error(error)
                .context("the saved ledger cannot be read")
                .with_remedy(NEW_DIR),
            Self::Block(refusal) => Diagnostic::from_error(refusal)
                .context("a stored block is invalid")
                .with_remedy(NEW_DIR),
            Self::Checks { path, source } => source.in_file_with_remedy(
                path,
                "move it elsewhere to go on without this host's record of its volunteers, and \
                 without paying what it owes them",
            ),
            Self::Task(error) => Diagnostic::from_error(error)
                .context("a background task of the node has failed")
                .with_remedy("please report this"),
            Self::Diverged { round, own, agreed } => Diagnostic::new(format!(
                "this node has twice computed the outer state {own} before round {round}, but the \
                 members agreed on {agreed}"
            ))
            .with_remedy("check that it runs the same release as they do, and test its memory"),
            Self::Consensus(error) => Diagnostic::from_error(error),
            Self::Key(error) => error.diagnose(),
            Self::Files(error) => error.diagnose(),
            Self::Spool(error) => error.diagnose(),
            Self::History(error) => error.diagnose(),
            Self::Network(error) => error.diagnose(),
        }
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::diagnostic::Section;

    use super::*;

    #[test]
    fn a_ledger_of_another_release_is_not_taken_for_damage() {
        let error = Error::from(SnapshotError::Version(OtherVersion { found: 1, own: 2 }));
        let diagnostic = error.diagnose();
        assert_eq!(diagnostic.remedy(), Some(LAST_RELEASE));
        assert_eq!(diagnostic.section(), Some(Section::Upgrade));
    }
}
