//! Errors that only the jobs of a federation have.

use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::shell::quote;
use neuroshard_diloco::{diloco, history, member, spool};
use neuroshard_node::invitation::InvitationError;
use neuroshard_node::node::{ChainFileError, JoinError};
use neuroshard_node::{node, pool};
use neuroshard_protocol::{Refusal, RefusalReason};
use neuroshard_train::export;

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
    /// The node in this directory has not written a status yet.
    #[error(
        "the node in {0} has not run yet; start it with `neuroshard federation start {dir}`",
        dir = quote(.0)
    )]
    NoStatus(PathBuf),
    /// This directory has the genesis file of another federation.
    #[error("{0} belongs to another federation; use another directory")]
    OtherFederation(PathBuf),
    /// The genesis file does not list the node.
    #[error(
        "the genesis file has no member with the key {key} of {dir}; name your key's directory \
         with --dir, or ask a member for an invitation. For a successor, pass --continue OLD_DIR \
         and a new --dir"
    )]
    NotAFounder {
        /// The node's public key.
        key: PeerId,
        /// Its directory.
        dir: PathBuf,
    },
    /// A node that has lost its files would vote at once, before it has caught up.
    #[error(
        "--vote-at-once would vote again on old blocks; first run without it, until `status` \
         shows the same block as the other members"
    )]
    NotSynced,
    /// The text is not a valid invitation.
    #[error(transparent)]
    Invitation(InvitationError),
    /// This file, or standard input, has no invitation of any kind.
    #[error(
        "{0} is not an invitation, a genesis file or a volunteer's address; `neuroshard federation \
         invite` prints an invitation"
    )]
    NoInvitation(String),
    /// The member in this directory has written the invitation with which it would join.
    #[error("the member in {0} has written this invitation; name a new --dir for the invitee")]
    OwnInvitation(PathBuf),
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
    /// The genesis file that an invitee has received does not match its invitation.
    #[error(
        "the inviting member sent the genesis file of another federation, or runs another version \
         of this program; ask for a new invitation"
    )]
    OtherGenesis,
    /// An invitee's machine has failed the checks with these names.
    #[error(
        "this machine cannot run a node yet: {}; see above. An invitation stays valid",
        .0.join(", ")
    )]
    NotReady(Vec<&'static str>),
    /// This machine has failed these checks for a volunteer.
    #[error("this machine cannot volunteer for this run: {}; see above", .0.join(", "))]
    CannotVolunteer(Vec<&'static str>),
    /// A volunteer deletes what it cannot use, so it must not take a directory with other contents.
    #[error(
        "{0} has files that are not a volunteer's; name a new or an empty --dir. To restore a \
         volunteer, put only the backup of its `key` into an empty one"
    )]
    NotAVolunteer(PathBuf),
    /// A volunteer trusts its host with its key's seat, so that must not be an invited member's.
    #[error("the key in {0} is that of an invited member; volunteer with a new --dir")]
    InvitedKey(PathBuf),
    /// The volunteer in this directory does not remember its host.
    #[error("{0} names no host; run `neuroshard join ADDRESS --dir {dir}`", dir = quote(.0))]
    NoHost(PathBuf),
    /// The host has revoked a volunteer's personal code.
    #[error("the host has revoked this volunteer's address; ask it for a new one")]
    Revoked,
    /// A volunteer cannot read what its host says about the run, for this reason.
    #[error("this release cannot take part in the host's run; install the host's: {0}")]
    UnusableRun(String),
    /// A volunteer uses more memory than its limit, although the forecast was below it.
    #[error("this run needs more memory than --memory allows")]
    MemoryLimit,
    /// A volunteer's directory has nearly reached its limit.
    #[error("the directory has reached {0}, close to --disk or to half of its disk's room")]
    DiskLimit(String),
    /// This file of a volunteer does not have the weights that the members have agreed on.
    #[error("{0} does not have the agreed weights")]
    DamagedWeights(PathBuf),
    /// A volunteer's node or trainer has panicked.
    #[error("the node or the trainer has crashed")]
    Panicked,
    /// This process runs the volunteer in this directory.
    #[error(
        "a volunteer already runs in {0}, as {1}; `neuroshard status {dir}` shows it, and \
         `neuroshard federation leave {dir}` stops it. A second one needs another --dir",
        dir = quote(.0)
    )]
    AlreadyVolunteering(PathBuf, String),
    /// The volunteer in this directory was asked to stop, and has not.
    #[error("the volunteer in {0} is still busy, and stops as soon as it can; try again")]
    StillVolunteering(PathBuf),
    /// A volunteer's key file has no key.
    #[error(
        "{0} is damaged, and has been left as it is; restore it from your backup. Without one, \
         name a new --dir: that gets a new key, without the old pay"
    )]
    DamagedKey(PathBuf),
    /// The user's service manager does not start a volunteer.
    #[error(
        "{file} is written, but `{command}` has failed: {why}. Try again in a session of your own, \
         not under su or sudo, or run the volunteer without --service"
    )]
    Service {
        /// The service's definition.
        file: PathBuf,
        /// The command that should have started it.
        command: String,
        /// Its error message.
        why: String,
    },
    /// The node has failed, is not running, or has rejected a transaction.
    #[error(transparent)]
    Node(Box<node::Error>),
    /// A stop was requested while joining, or while waiting for a dataset.
    #[error("stopped on request")]
    Stopped,
    /// No member has this name.
    #[error("{0:?} is neither a member nor a public key of 64 hexadecimal digits")]
    UnknownMember(String),
    /// Several members have this name.
    #[error("two members have the name {0}; write a key, or seat:N")]
    AmbiguousName(String),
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
    /// A withdrawal would not last.
    #[error(
        "nodes back requests to leave, and the reinstatement or removal of a slashed member, \
         without their operators; such a vote cannot be withdrawn"
    )]
    BackedByPolicy,
    /// No member backs an amendment with this ID.
    #[error("no open proposal has the ID {0}; give all 32 digits, or omit the ID to list them")]
    UnknownProposal(String),
    /// The federation has changed before the vote could count.
    #[error("another amendment was accepted first; check with `federation vote`, and try again")]
    Superseded,
    /// A node lacks an intact copy of the snapshot from which a successor would start.
    #[error(
        "{dir} has no intact copy of the last agreed snapshot, before round {round}; run its node \
         until it has caught up, or continue from another member's directory"
    )]
    NoSnapshot {
        /// The node's directory.
        dir: PathBuf,
        /// The round before which the snapshot was taken.
        round: u64,
    },
    /// Text cannot be contributed to a federation whose nodes do not serve its first dataset.
    #[error(
        "this federation has no dataset that nodes share, and so no tokenizer for other text; \
         found one with `federation create DATA`"
    )]
    NoSharedDataset,
    /// The proposed dataset with this hash is invalid, for this reason.
    #[error("this member cannot use dataset {:.16}: {}", .0.to_string(), .1)]
    UnusableDataset(Hash, String),
    /// Other transactions of the same key took every block.
    #[error(
        "other transactions of the same key keep winning the race; nothing has changed; try again"
    )]
    Contended,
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
    /// A pool cannot be led or joined.
    #[error(transparent)]
    Pool(#[from] pool::Error),
    /// A private dataset was not prepared with the federation's tokenizer file.
    #[error(
        "{}: prepared with another tokenizer than the federation's; prepare it again with \
         --tokenizer {}",
        .0.display(), quote(.1)
    )]
    OtherTokenizer(PathBuf, PathBuf),
    /// A private member was not given its own dataset.
    #[error("{0} is a private member; pass its dataset with `federation start --private-text DIR`")]
    NoPrivateText(String),
    /// A private member that has published updates has lost its secret.
    #[error(
        "{file} is lost; restore it from a backup, but no other file privacy-*, since those copies \
         are outdated. Without a backup, remove the other files privacy-*, and create a new secret \
         (head -c 32 /dev/urandom > {file})",
        file = .0.display()
    )]
    LostSecret(PathBuf),
    /// The model has grown to this many parameters and no longer fits.
    #[error(
        "the model of the federation has grown to {0} parameters, and these ranks cannot hold it: \
         {1}\nRun `federation start --only trainer` on more ranks. Without a trainer, the node \
         still takes part in consensus and serves data."
    )]
    Outgrown(u64, Box<Error>),
    /// A trainer that runs beside its node has panicked with this message.
    #[error("the trainer has panicked, which is a bug: {0}")]
    TrainerPanicked(String),
    /// A span to replay has this many batches per step, and the ranks have memory for only one.
    #[error(
        "its steps have {0} batches, and these ranks lack the memory for a second copy of the \
         gradients; run `federation start DIR --only auditor` with more memory or ranks"
    )]
    CannotAccumulate(u16),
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
    /// A rank does not see the node's files.
    #[error(
        "{} is not the node's directory on this host; every rank reads from it, so put it on a \
         shared file system",
        .0.display()
    )]
    NotShared(PathBuf),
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
         first ledger; get the whole chain from a node that runs with --archive"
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
            member::Error::Outer(diloco::Error::Train(error)) => error.into(),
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
