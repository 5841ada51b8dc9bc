//! Federations: members that do not trust each other train one model.
//!
//! Each member has a directory, and runs a node and a trainer for it, in one process or in several.
//!
//! * [`NodeDir`] creates a member's key, reads its [status], invites others, offers corpora,
//!   proposes and votes.
//! * [`GenesisConfig`] founds a federation: it writes the genesis file that all members agree to.
//!   With a [`Predecessor`], it continues one that has lost its quorum.
//! * A [`Ballot`] says what an amendment does to the [`FaultTolerance`], before it is cast.
//! * [`Node`] runs a member's node in the background, and joins the federation if necessary.
//!   [`Node::run_with_trainer`] makes it a whole member.
//! * [`FederatedTrainer`] trains and audits for a member, on one [`Rank`](super::Rank) or on many.
//!
//! Errors are [`Error::Federation`](super::Error::Federation), or those of any other job. This is
//! `examples/federation.rs`:
//!
//! ```no_run
#![doc = include_str!("../../../examples/federation.rs")]
//! ```

mod api;

pub use api::Node;
pub use neuroshard_base::address::NodeAddress;
pub use neuroshard_base::crypto::PeerId;
pub use neuroshard_data::{PrepareProgress, PrepareStage};
pub use neuroshard_diloco::genesis::{GenesisMember, SlowestMember};
pub use neuroshard_diloco::member::{MemberEnding, RoundReport, TrainerRole, TrainingEvent};
pub use neuroshard_federation::{
    Agenda, Archiving, Ballot, Changes, CorpusLabels, Dashboard, DatasetEvent, EpsilonLimit,
    FaultTolerance, FederatedTrainer, Founder, GenesisConfig, IdleLimit, InvitationConfig,
    ListedCorpus, MemberEvent, NodeConfig, NodeDir, NodeEntry, NodeEvent, NodeInfo, NodeNetwork,
    OfferConfig, OpenProposal, Predecessor, Publishing, ToleranceChange, ToleratedFaults,
    TrainerConfig, VoteOutcome, Withdrawal,
};
pub use neuroshard_node::p2p::TrafficMeter;
pub use neuroshard_node::{AutoBack, BindAddress, PUBLIC_CODE, Readiness};
#[doc(hidden)]
pub use neuroshard_pool::Task;
pub use neuroshard_protocol::participant::{CheckOutcome, CheckResult};
pub use neuroshard_protocol::{
    ATOMS_PER_NEURO, Action, Amount, AuditFinding, BlobRef, CorpusEntry, CorpusSize, CorpusWeight,
    DisputeId, Grant, MemberChange, Offence, Seat, SpanId, Visibility, WorkResult,
};
pub use neuroshard_run::job::FederationError;
#[doc(hidden)]
pub use neuroshard_run::job::verify_chain;

/// The errors within a [`FederationError`], and those of parsing an argument.
pub mod errors {
    pub use neuroshard_base::address::AddressError;
    pub use neuroshard_base::crypto::KeyError;
    pub use neuroshard_base::files::Error as FileError;
    pub use neuroshard_collective::Error as CollectiveError;
    pub use neuroshard_diloco::codec::Error as CodecError;
    pub use neuroshard_diloco::dispute::Error as DisputeError;
    pub use neuroshard_diloco::history::Error as HistoryError;
    pub use neuroshard_diloco::member::{Error as MemberError, JobFailure};
    pub use neuroshard_diloco::outer::Error as DilocoError;
    pub use neuroshard_diloco::spool::Error as SpoolError;
    pub use neuroshard_formats::export::Error as ExportError;
    pub use neuroshard_node::invitation::{InvitationError, InvitationKind};
    pub use neuroshard_node::p2p::{RequestError, StartError};
    pub use neuroshard_node::{
        AdmissionRefusal, BindAddressError, ChainFileError, Error as NodeError, JoinError,
    };
    pub use neuroshard_pool::network::PoolError;
    pub use neuroshard_protocol::consensus::ConsensusError;
    pub use neuroshard_protocol::{
        AmountParseError, MoveError, Refusal, RefusalReason, RulesError, SnapshotError,
    };
    pub use neuroshard_run::job::ChainError;
}

/// What [`NodeDir::status`] returns: the contents of `neuroshard status --json`.
pub mod status {
    pub use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
    pub use neuroshard_diloco::history::BundleState;
    pub use neuroshard_diloco::spool::{
        IncidentKind, NextSize, PoolMachine, PoolStatus, TrainerIncident,
    };
    pub use neuroshard_node::{
        ArchiveStatus, AuditsStatus, AwaitedPart, ChecksStatus, CodeStatus, ConvictionStatus,
        EventRecord, Fact, FederationEvent, FundsStatus, HeldoutLoss, HostStatus, Judgment,
        KeptProof, LocalEvent, LossDivergence, LossStatus, LostFile, MarginStatus, MemberStatus,
        NodeHealth, NodePhase, NodeProcess, NodeStatus, OpenAudit, OpenDispute, OwnContribution,
        OwnWork, ProposalStatus, RestorePointStatus, RoundStatus, RoundWait, Severity, Standing,
        StartCommands, StateChange, StateSubject, Taint, ToleranceStatus, Topic, VolunteerEntry,
        WorkTotals, unix_time,
    };
    pub use neuroshard_page::Answer;
    pub use neuroshard_protocol::VolunteerTotals;
    pub use neuroshard_protocol::participant::{CheckCounts, CheckOutcome};
    pub use neuroshard_train::provenance::{
        Contribution, CorpusCredit, CorpusLoss, MemberCredit, Statement, TokenCounts,
    };
}
