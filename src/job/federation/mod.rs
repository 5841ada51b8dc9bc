//! Federations: members that do not trust each other train one model.
//!
//! Each member has a directory, and runs a node and a trainer for it, in one process or in several.
//!
//! * [`NodeDir`] creates a member's key, reads its [status], invites others, proposes and votes.
//! * [`GenesisConfig`] founds a federation: it writes the genesis file that all members agree to.
//!   With a [`Predecessor`], it continues one that has lost its quorum.
//! * A [`Ballot`] says what an amendment does to the [`FaultTolerance`], before it is cast.
//! * [`Node`] runs a member's node in the background, and joins the federation if necessary.
//! * [`TrainerJob`] trains and audits for a member, on one [`Rank`](super::Rank) or on many.
//!
//! Errors are [`Error::Federation`](super::Error::Federation), or those of any other job. This is
//! `examples/federation.rs`:
//!
//! ```no_run
#![doc = include_str!("../../../examples/federation.rs")]
//! ```

mod agenda;
mod agreed_model;
mod archive;
mod archive_audit;
mod catalog;
mod chain;
mod changes;
mod contribution;
mod datasets;
mod dispute_memory;
mod error;
mod founding;
mod fraud_proof;
mod inheritance;
mod initial_model;
mod inviting;
mod job;
mod joining;
mod member_run;
mod names;
mod node;
mod node_dir;
mod pool;
mod predecessor;
mod slashings;
mod tolerance;
mod trainer;
mod volunteer;
mod voting;

pub use agenda::{Agenda, OpenProposal};
pub(crate) use agreed_model::{AgreedModel, node_history};
pub(crate) use archive::{Archive, ArchivedSpan};
pub(crate) use archive_audit::{ArchiveAudit, SpanVerdict};
use chain::ChainError;
#[doc(hidden)]
pub use chain::verify_chain;
pub use changes::Changes;
pub use contribution::DatasetEvent;
pub(crate) use datasets::set_dataset;
use datasets::with_local_data;
pub use error::FederationError;
pub(crate) use founding::with_members;
pub use founding::{Founder, GenesisConfig, SlowestMember};
use fraud_proof::verifier_kernels;
pub(crate) use fraud_proof::verify_proof_file;
use initial_model::InitialModel;
pub use inviting::InvitationConfig;
pub(crate) use job::{FederatedJob, federation_settings};
pub use member_run::MemberEvent;
use member_run::MemberRun;
pub(crate) use names::Names;
pub use neuroshard_base::address::NodeAddress;
pub use neuroshard_base::crypto::PeerId;
pub use neuroshard_data::{LeftOut, PrepareProgress, PrepareStage};
pub use neuroshard_diloco::genesis::GenesisMember;
pub use neuroshard_diloco::member::{MemberEnding, RoundReport, TrainerRole, TrainingEvent};
pub use neuroshard_node::node::{AutoBack, BindAddress, Readiness};
pub use neuroshard_protocol::{
    ATOMS_PER_NEURO, Action, Amount, AuditFinding, BlobRef, DisputeId, Grant, MemberChange,
    Offence, RULES_VERSION, Seat, SpanId, WorkResult,
};
pub use node::{Dashboard, Node, NodeConfig, NodeEntry, NodeEvent, NodeInfo, NodeNetwork};
pub use node_dir::NodeDir;
pub(crate) use node_dir::{GENESIS_FILE, read_genesis};
#[doc(hidden)]
pub use pool::Task;
pub(crate) use pool::{LocalMachine, MachineOptions, PoolLeader, ServingPool};
pub use predecessor::Predecessor;
pub(crate) use slashings::Slashings;
pub use tolerance::{FaultTolerance, ToleranceChange, ToleratedFaults};
pub use trainer::{IdleLimit, TrainerConfig, TrainerJob};
pub(crate) use volunteer::{
    Activity, Costs, ResourceLimits, VolunteerConfig, VolunteerEvent, volunteer,
};
pub use voting::{Ballot, VoteOutcome, Withdrawal};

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
}

/// What [`NodeDir::status`] returns: the contents of `neuroshard node status --json`.
pub mod status {
    pub use neuroshard_diloco::spool::{
        IncidentKind, NextSize, PoolMachine, PoolStatus, TrainerIncident,
    };
    pub use neuroshard_node::node::{
        AuditLogEntry, AuditsStatus, ConvictionStatus, Fact, FundsStatus, HeldoutLoss, HostStatus,
        KeptProof, LossDivergence, LossStatus, MarginStatus, MemberStatus, NodeHealth, NodePhase,
        NodeProcess, NodeStatus, OpenAudit, OpenDispute, OwnContribution, OwnWork, ProposalStatus,
        RestorePointStatus, RoundStatus, RoundWait, Severity, Standing, StartCommands,
        ToleranceStatus, Topic, unix_time,
    };
}
