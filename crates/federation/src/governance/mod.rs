//! Steers a running federation: amendments, votes and invitations.
//!
//! `agenda` lists the open proposals, `changes` describes a new one, and `voting` casts it.
//! `inviting` admits members and volunteers, and `contribution` adds datasets. `tolerance` says
//! which faults the federation survives before and after a change, and `names` maps names to keys.

mod agenda;
mod changes;
mod contribution;
mod inviting;
mod names;
mod tolerance;
mod voting;

pub(crate) use agenda::LedgerView;
pub use agenda::{Agenda, OpenProposal};
pub use changes::Changes;
pub use contribution::DatasetEvent;
pub(crate) use contribution::{DatasetObserver, PreparedText};
pub use inviting::InvitationConfig;
pub use names::Names;
pub(crate) use names::check_name;
pub use tolerance::{FaultTolerance, ToleranceChange, ToleratedFaults};
pub use voting::{Ballot, VoteOutcome, Withdrawal};
