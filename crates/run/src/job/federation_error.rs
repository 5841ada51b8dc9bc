//! Errors that only the jobs of a federation have.

use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic};
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_diloco::{history, member, outer, spool};
use neuroshard_formats::export;
use neuroshard_node as node;
use neuroshard_node::invitation::InvitationError;
use neuroshard_node::{ChainFileError, JoinError};
use neuroshard_protocol::{Refusal, RefusalReason};

use crate::job::Error;

/// Why a federation cannot be founded, or a member cannot join, run, train or vote.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FederationError {
    /// A new genesis file would replace this file.
    #[error("{0} already exists; remove it, or name another file")]
    GenesisExists(PathBuf),
    /// A new member has this name.
    #[error("{0:?} cannot be a member's name; use 1 to 64 letters, digits, `-`, `_`, `.`")]
    InvalidName(String),
    /// This directory has no genesis file.
    #[error(
        "{0} has no node; found a federation with `neuroshard federation create DATA --dir {dir}`, \
         or join one with `neuroshard join FILE --dir {dir}`. If it is joining, it has not been \
         admitted yet; see the output of `join`. To restore a volunteer from its key, run \
         `neuroshard join ADDRESS --dir {dir}`",
        dir = quote(.0)
    )]
    NoNode(PathBuf),
    /// This directory has the genesis file of another federation.
    #[error("{0} belongs to another federation; use another directory")]
    OtherFederation(PathBuf),
    /// The genesis file does not list the node.
    #[error(
        "the genesis file has no member with the key {key} of {dir}; name your key's directory \
         with {dir_option}, or ask a member for an invitation. For a successor, pass {previous} \
         OLD_DIR and a new {dir_option}",
        dir_option = named("dir"),
        previous = named("previous_dir")
    )]
    NotAFounder {
        /// The node's public key.
        key: PeerId,
        /// Its directory.
        dir: PathBuf,
    },
    /// The text is not a valid invitation.
    #[error(transparent)]
    Invitation(InvitationError),
    /// This file, or standard input, has no invitation of any kind.
    #[error(
        "{0} is not an invitation, a genesis file or a volunteer's address; `neuroshard federation \
         invite` prints an invitation"
    )]
    NoInvitation(String),
    /// A founder has reached none of the others.
    #[error(
        "no other founder responds at {addresses}. Check that their nodes are running and that \
         their UDP ports are open. If they start later, run `neuroshard federation start {}`, \
         which waits for them",
        quote(.dir)
    )]
    NoFounder {
        /// The others' addresses in the genesis file.
        addresses: String,
        /// The founder's directory.
        dir: PathBuf,
    },
    /// The members cannot be reached, or do not admit the node.
    #[error(transparent)]
    Join(Box<JoinError>),
    /// The node has failed, is not running, or has rejected a transaction.
    #[error(transparent)]
    Node(Box<node::Error>),
    /// A stop was requested while joining, or while waiting for a dataset.
    #[error("stopped on request")]
    Stopped,
    /// No member has this name.
    #[error("{0:?} is neither a member nor a public key of 64 hexadecimal digits")]
    UnknownMember(String),
    /// No member has this key.
    #[error("no member has the key {0}; `neuroshard ledger show` lists the members")]
    NotAMember(PeerId),
    /// The ledger's rules forbid an amendment.
    #[error("cannot amend: {0}")]
    CannotAmend(RefusalReason),
    /// This member does not back the amendment with this ID.
    #[error(
        "this member backs no proposal with the ID {0}; `neuroshard federation vote` lists them"
    )]
    NotBacked(String),
    /// No member backs an amendment with this ID.
    #[error("no open proposal has the ID {0}; give all 32 digits, or omit the ID to list them")]
    UnknownProposal(String),
    /// The federation has changed before the vote could count.
    #[error("another amendment was accepted first; check with `federation vote`, and try again")]
    Superseded,
    /// Text cannot be contributed to a federation whose nodes do not serve its first dataset.
    #[error(
        "this federation has no dataset that nodes share, and so no tokenizer for other text; \
         found one with `federation create DATA`"
    )]
    NoSharedDataset,
    /// The local dataset is not the federation's.
    #[error(
        "the local dataset has the hash {found}, but the federation trains on {expected}; leave \
         out any data.* setting, and the node provides the federation's dataset"
    )]
    OtherDataset {
        /// Hash of the local dataset.
        found: Hash,
        /// The hash in the genesis file.
        expected: Hash,
    },
    /// The member has overridden settings that affect results.
    #[error(
        "the federation decides all settings that change results: {}; leave them out",
        .0.join("; ")
    )]
    OtherSettings(Vec<String>),
    /// A private dataset was not prepared with the federation's tokenizer file.
    #[error(
        "{}: prepared with another tokenizer than the federation's; prepare it again with \
         {tokenizer} {}",
        .0.display(),
        quote(.1),
        tokenizer = named("tokenizer")
    )]
    OtherTokenizer(PathBuf, PathBuf),
    /// The model has grown to this many parameters and no longer fits.
    #[error(
        "the model of the federation has grown to {0} parameters, and these ranks cannot hold it: \
         {1}\nRun {trainer} on more ranks. Without a trainer, the node \
         still takes part in consensus and serves data.",
        trainer = named("TrainerRole::Trainer").in_command("federation start")
    )]
    Outgrown(u64, Box<Error>),
    /// The chain of an archive is not valid.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// This chain file can be read, but fails verification.
    #[error("{}: {}", .0.display(), .1)]
    InvalidChain(PathBuf, Box<ChainError>),
    /// A file of an archive differs from what the members have committed.
    #[error(
        "{} contradicts the chain, so this archive is damaged or forged; use another member's",
        .0.display()
    )]
    ForgedArchive(PathBuf),
    /// The history cannot be read, or its outer steps cannot be replayed.
    #[error(transparent)]
    History(#[from] history::Error),
    /// The agreed model cannot be written.
    #[error(transparent)]
    Export(#[from] export::Error),
    /// The spool cannot be used.
    #[error(transparent)]
    Spool(#[from] spool::Error),
    /// The trainer failed.
    #[error(transparent)]
    Member(#[from] member::Error),
}

impl Diagnose for FederationError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Invitation(error) => error.diagnose(),
            Self::Chain(error) => error.diagnose(),
            Self::InvalidChain(path, error) => error.diagnose().at(path.display()),
            Self::Join(error) => error.diagnose(),
            Self::Node(error) => error.diagnose(),
            Self::History(error) => error.diagnose(),
            Self::Export(error) => error.diagnose(),
            Self::Spool(error) => error.diagnose(),
            Self::Member(error) => error.diagnose(),
            Self::OtherSettings(_) => Diagnostic::new(self).blaming(Blame::Settings),
            _ => Diagnostic::from_error(self),
        }
    }
}

/// Why a chain is not that of a federation.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] ChainFileError),
    /// The chain belongs to the federation with this hash.
    #[error(
        "this is not the chain of federation {0}; use the chain's own genesis file, or export \
         this federation's chain"
    )]
    OtherFederation(Hash),
    /// Its first ledger is not the initial one.
    #[error("the chain does not begin as its genesis file says")]
    OtherStart,
    /// It begins after genesis, with a ledger that too few founders have signed.
    #[error(
        "the chain begins after block {0}, and too few of the founders' votes have signed its \
         first ledger; get the whole chain from a node that runs with {archive}",
        archive = named("archive")
    )]
    UnknownStart(u64),
    /// A block lacks a valid commit certificate.
    #[error("block {height} was not committed: {why}")]
    NotCommitted {
        /// The height of the block.
        height: u64,
        /// What is wrong with its certificate.
        why: String,
    },
    /// A block breaks the rules.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A block creates or destroys atoms.
    #[error("block {0}: the supply is not conserved")]
    Supply(u64),
}

impl Diagnose for ChainError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::File(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl From<node::Error> for Error {
    fn from(error: node::Error) -> Self {
        Self::Federation(FederationError::Node(Box::new(error)))
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        Self::Federation(FederationError::Join(Box::new(error)))
    }
}

impl From<spool::Error> for Error {
    fn from(error: spool::Error) -> Self {
        Self::Federation(error.into())
    }
}

impl From<history::Error> for Error {
    fn from(error: history::Error) -> Self {
        Self::Federation(error.into())
    }
}

/// Unwraps failures of ranks and of the inner training, from which the ranks decide who reports
/// them.
impl From<member::Error> for Error {
    fn from(error: member::Error) -> Self {
        match error {
            member::Error::Outer(outer::Error::Train(error)) => error.into(),
            member::Error::Collective(error) => error.into(),
            member::Error::Rank(failure) => failure.into(),
            member::Error::Job(error) => match error.downcast() {
                Ok(error) => *error,
                Err(error) => Self::Federation(member::Error::Job(error).into()),
            },
            other => Self::Federation(other.into()),
        }
    }
}
