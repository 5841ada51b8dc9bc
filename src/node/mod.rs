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
pub use chain_file::{ChainFile, ChainFileError};
pub use directory::{KEY_FILE, check_directory, load_or_create_key};
pub use error::Error;
pub use join::admission::{AdmissionProgress, AdmissionRefusal, Welcome};
pub use join::invitation::{Invitation, InvitationError};
pub use join::preflight::Readiness;
pub use join::{Entrance, JoinError, Newcomer};
pub use local_request::{
    export_chain, read_decided_ledger, read_ledger, read_received_transfers, submit_transaction,
};
pub use member_list::{ListedMember, MemberList};
pub use outer::file::{RestoreError, SavedOuter};
pub use outer::snapshot::OuterSnapshot;
pub use outer::{OuterModel, OuterStep};
pub use received_transfers::ReceivedTransfers;
pub use runtime::{
    BLOBS, NodeSetup, OUTER_STATE, Report, SPOOL, accept_newcomer, invite, run, vote_at_once,
};
pub use status::overview::{Condition, Fact, StartCommands, Topic};
pub use status::page::{ContinueText, PageServer};
pub use status::{
    ConvictionStatus, ExchangeStatus, FundsStatus, MemberStatus, NodePhase, NodeStatus,
    OwnContribution, OwnWork, PaymentStatus, describe_batches, short_id, unix_time,
};
