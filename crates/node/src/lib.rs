//! A member's daemon, and the network below it.
//!
//! * [`p2p`]: QUIC messages and blob transfer, over UDP or a member's TCP relay.
//! * [`invitation`]: the text of an invitation for a member, a volunteer or a pool's machine.
//! * [`customers`]: the accounts of a member that sells completions, which a successor inherits.
//!
//! It does not train, renders no page, and makes no protocol decisions.
//!
//! [`run`] executes the effects of the pure [`Replica`](neuroshard_protocol::replica::Replica) and
//! the orders of the pure [`Participant`](neuroshard_protocol::participant::Participant) on a real
//! [network](crate::p2p), disk and clock. The member's trainer is a separate process without key or
//! socket: it exchanges orders and updates through a [`Spool`](neuroshard_diloco::spool::Spool).
//!
//! * [`Invitation`], [`Invitee`]: joining a running federation. [`HostLink`]: as a volunteer.
//! * `store`: the chain on disk. [`ChainFile`]: its export.
//! * [`FederationEvent`]: what the node reports.
//! * [`NodeStatus`]: the node's status. A [`StatusServer`] shows it.

// For the test support that other crates share.
#[cfg(test)]
extern crate self as neuroshard_node;

pub mod access;
mod address_book;
mod chain_file;
pub mod customers;
mod database_file;
mod database_guard;
mod database_view;
mod directory;
mod error;
mod fingerprint;
pub mod invitation;
mod join;
mod local_request;
mod member_list;
mod network_options;
pub mod p2p;
mod request;
mod runtime;
mod status;
mod store;
#[cfg(test)]
mod test_ledger;

pub use address_book::SignedContact;
pub use chain_file::{ChainFile, ChainFileError, append_proofs};
pub use directory::{KEY_FILE, PROOFS, check_directory, load_or_create_key};
pub use error::Error;
pub use fingerprint::validator_fingerprint;
pub use join::address::JoinAddress;
pub use join::admission::{AdmissionProgress, AdmissionRefusal, VolunteerOffer, Welcome};
pub use join::codes::{JoinCodes, PUBLIC_CODE};
pub use join::host_link::HostLink;
pub use join::host_messages::{
    CodeRefusal, HostPurpose, HostReply, HostRequest, LineProgress, Pause,
};
pub use join::invitation::{Invitation, InvitationTerms};
pub use join::preflight::Readiness;
pub use join::spending::Payee;
pub use join::{Invitee, JoinError, TrustCheck, check_trusted_validators};
pub use local_request::{
    export_chain, export_stored_chain, read_ledger, require_running, submit_transaction,
};
pub use member_list::{ListedMember, MemberList};
pub use network_options::{BindAddress, BindAddressError, NetworkOptions};
pub use request::NodeRequest;
pub use runtime::{
    AutoBack, BLOBS, HostRecord, NodeSetup, SPOOL, database, inherit_checks, invite, run,
    vote_at_once,
};
pub use status::audits::{AuditsStatus, ConvictionStatus, KeptProof, OpenAudit, OpenDispute};
pub use status::checks::{ChecksStatus, VolunteerEntry};
pub use status::curves::{
    Curves, HELDOUT_LOSS, HeldoutLoss, LEARNING_RATE, SOURCE_LOSS, THROUGHPUT, TRAINING_LOSS,
};
pub use status::events::local::LocalEvent;
pub use status::events::log::EventRecord;
pub use status::events::states::{StateChange, StateSubject};
pub use status::events::{FederationEvent, Report, describe_narrowing, describe_rounds};
pub use status::health::{NodeHealth, NodeProcess};
pub use status::hosting::{CodeStatus, HostStatus};
pub use status::judgment::{Judgment, shown_name};
pub use status::losses::{LossDivergence, LossStatus, RestorePointStatus, Taint};
pub use status::members::{FundsStatus, MarginStatus, MemberStatus, Standing, ToleranceStatus};
pub use status::overview::{EVENTS, Fact, Severity, StartCommands, Topic, list, round_amount};
pub use status::proposals::ProposalStatus;
pub use status::replayed::percent;
pub use status::rollback::FraudStatus;
pub use status::server::{LatestStatus, StatusServer};
pub use status::statement::{corpus_bundle, read_statement};
pub use status::storage::{ArchiveStatus, LostFile};
pub use status::work::{RowOwner, WORK_FILE, WorkHistory, WorkRow, WorkTotals, model_history_in};
pub use status::{
    AwaitedPart, NodePhase, NodeStatus, OwnContribution, OwnWork, RoundStatus, RoundWait,
    describe_batches, short_id, unix_time,
};
