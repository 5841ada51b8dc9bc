//! The node daemon of a federation member: networking, consensus, the ledger and the outer model.
//!
//! [`run`] carries out what the pure [`Replica`](crate::protocol::replica::Replica) wants, over a real
//! [network](crate::p2p), disk and clock. The trainer of the member is another process. It never sees a key or a
//! socket: it writes its updates into a [`Spool`](crate::spool::Spool), and reads there what every exchange came to.
//!
//! * [`OuterModel`]: the outer state, as every node computes it from the updates that count.
//! * [`Invitation`], [`Newcomer`]: how others join later.
//! * `follower`: computes the outer model as the ledger goes on. `store`: what the node must not lose.
//! * [`NodeStatus`]: what the node tells about itself. [`PageServer`]: shows it in a browser.

mod address_book;
mod batch_choice;
mod chain_file;
mod directory;
mod error;
mod join;
mod local_request;
mod member_list;
mod outer;
mod received_transfers;
mod request;
mod runtime;
mod status;
mod store;
mod timers;

pub use address_book::SignedContact;
pub use chain_file::ChainFile;
pub use chain_file::ChainFileError;
pub use directory::{KEY_FILE, check_directory, load_or_create_key};
pub use error::Error;
pub use join::Entrance;
pub use join::JoinError;
pub use join::Newcomer;
pub use join::admission::AdmissionProgress;
pub use join::admission::AdmissionRefusal;
pub use join::admission::Welcome;
pub use join::invitation::Invitation;
pub use join::invitation::InvitationError;
pub use join::preflight::Readiness;
pub use local_request::export_chain;
pub use local_request::read_decided_ledger;
pub use local_request::read_ledger;
pub use local_request::read_received_transfers;
pub use local_request::submit_transaction;
pub use member_list::ListedMember;
pub use member_list::MemberList;
pub use outer::OuterModel;
pub use outer::OuterStep;
pub use outer::file::RestoreError;
pub use outer::file::SavedOuter;
pub use outer::snapshot::OuterSnapshot;
pub use received_transfers::ReceivedTransfers;
pub use runtime::BLOBS;
pub use runtime::NodeSetup;
pub use runtime::OUTER_STATE;
pub use runtime::Report;
pub use runtime::SPOOL;
pub use runtime::accept_newcomer;
pub use runtime::invite;
pub use runtime::run;
pub use runtime::vote_at_once;
pub use status::ConvictionStatus;
pub use status::ExchangeStatus;
pub use status::FundsStatus;
pub use status::MemberStatus;
pub use status::NodePhase;
pub use status::NodeStatus;
pub use status::OwnContribution;
pub use status::OwnWork;
pub use status::PaymentStatus;
pub use status::describe_batches;
pub use status::overview::Condition;
pub use status::overview::Fact;
pub use status::overview::StartCommands;
pub use status::overview::Topic;
pub use status::page::ContinueText;
pub use status::page::PageServer;
pub use status::short_id;
pub use status::unix_time;
