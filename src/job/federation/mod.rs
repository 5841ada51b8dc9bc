//! Federations: members that do not trust each other train one model.
//!
//! Each member has a directory, and runs a node and a trainer for it, in one process or in several.
//!
//! * [`NodeDir`] creates a member's key, reads its [status], invites others, proposes and votes.
//! * [`GenesisConfig`] founds a federation: it writes the genesis file that all members agree to.
//! * [`Node`] runs a member's node in the background, and joins the federation if necessary.
//! * [`TrainerJob`] trains and audits for a member, on one [`Rank`](super::Rank) or on many.
//!
//! Errors are [`Error::Federation`](super::Error::Federation), or those of any other job. This is
//! `examples/federation.rs`:
//!
//! ```no_run
#![doc = include_str!("../../../examples/federation.rs")]
//! ```

mod agreed_model;
mod archive;
mod archive_audit;
mod catalog;
mod chain;
mod changes;
mod contribution;
mod datasets;
mod error;
mod founding;
mod fraud_proof;
mod initial_model;
mod job;
mod joining;
mod member_run;
mod names;
mod node;
mod node_dir;
mod pool;
mod private_text;
mod slashings;
mod trainer;
mod voting;

pub(crate) use agreed_model::{AgreedModel, node_history};
pub(crate) use archive::{Archive, ArchivedSpan};
pub(crate) use archive_audit::{ArchiveAudit, SpanVerdict};
use chain::ChainError;
#[doc(hidden)]
pub use chain::verify_chain;
pub use changes::Changes;
pub use contribution::DatasetEvent;
use datasets::{set_dataset, with_local_data};
pub use error::FederationError;
pub(crate) use founding::with_members;
pub use founding::{Founder, GenesisConfig, SlowestMember};
use fraud_proof::verifier_kernels;
pub(crate) use fraud_proof::verify_proof_file;
use initial_model::InitialModel;
pub(crate) use job::{FederatedJob, federation_settings};
pub use member_run::MemberEvent;
use member_run::MemberRun;
pub(crate) use names::Names;
pub use neuroshard_base::address::NodeAddress;
pub use neuroshard_base::crypto::PeerId;
pub use neuroshard_data::{LeftOut, PrepareProgress, PrepareStage};
pub use neuroshard_diloco::genesis::GenesisMember;
pub use neuroshard_diloco::member::{MemberEnding, RoundReport, TrainerRole, TrainingEvent};
pub use neuroshard_node::node::{BindAddress, Readiness};
pub use neuroshard_protocol::{
    ATOMS_PER_NEURO, Action, Amount, ArithmeticId, ArithmeticSet, AuditFinding, BlobRef, DisputeId,
    Offence, RulesUpgrade, SpanId, WorkResult,
};
pub use node::{Dashboard, Node, NodeConfig, NodeEntry, NodeEvent, NodeInfo, NodeNetwork};
pub use node_dir::NodeDir;
pub(crate) use node_dir::{GENESIS_FILE, read_genesis};
#[doc(hidden)]
pub use pool::Task;
pub(crate) use pool::{LocalMachine, MachineOptions, PoolLeader};
pub use private_text::PrivateText;
pub(crate) use private_text::check_texts;
pub(crate) use slashings::Slashings;
pub use trainer::{IdleLimit, TrainerConfig, TrainerJob};
pub use voting::{Agenda, OpenProposal, VoteEvent, VoteOutcome, Withdrawal};

/// The errors within a [`FederationError`], and those of parsing an argument.
pub mod errors {
    pub use neuroshard_base::address::AddressError;
    pub use neuroshard_base::crypto::KeyError;
    pub use neuroshard_base::files::Error as FileError;
    pub use neuroshard_diloco::codec::Error as CodecError;
    pub use neuroshard_diloco::diloco::Error as DilocoError;
    pub use neuroshard_diloco::dispute::Error as DisputeError;
    pub use neuroshard_diloco::history::Error as HistoryError;
    pub use neuroshard_diloco::member::{Error as MemberError, JobFailure};
    pub use neuroshard_diloco::spool::Error as SpoolError;
    pub use neuroshard_node::node::{
        AdmissionRefusal, BindAddressError, ChainFileError, Error as NodeError, InvitationError,
        JoinError,
    };
    pub use neuroshard_node::p2p::{RequestError, StartError};
    pub use neuroshard_node::pool::Error as PoolError;
    pub use neuroshard_protocol::consensus::ConsensusError;
    pub use neuroshard_protocol::{
        AmountParseError, MoveError, Refusal, RefusalReason, RulesError, SnapshotError,
    };
    pub use neuroshard_train::collective::{Error as CollectiveError, RankFailure};
    pub use neuroshard_train::export::Error as ExportError;

    pub use super::chain::ChainError;
    pub use super::private_text::InvalidPrivateText;
}

/// What [`NodeDir::status`] returns: the contents of `neuroshard node status --json`.
pub mod status {
    pub use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus};
    pub use neuroshard_node::node::{
        AuditLogEntry, AuditsStatus, ConvictionStatus, Fact, FundsStatus, HeldoutLoss, KeptProof,
        MemberStatus, NodeHealth, NodePhase, NodeProcess, NodeStatus, OpenAudit, OpenDispute,
        OwnContribution, OwnWork, ProposalStatus, RoundStatus, RoundWait, Severity, StartCommands,
        Topic, unix_time,
    };
}
