//! Steers a running federation: amendments, votes and invitations.
//!
//! `agenda` lists the open proposals, `changes` describes a new one, and `voting` casts it.
//! `inviting` admits members and volunteers, `offer` proposes a corpus, and `downloads` gets and
//! checks the corpora that a vote is about. `tolerance` says which faults the federation survives
//! before and after a change, and `names` maps names to keys.

mod agenda;
mod changes;
mod downloads;
mod heldout;
mod inviting;
mod names;
mod offer;
mod tolerance;
mod voting;

pub(crate) use agenda::LedgerView;
pub use agenda::{Agenda, OpenProposal};
pub use changes::Changes;
pub use inviting::InvitationConfig;
pub use names::Names;
pub(crate) use names::check_name;
pub use offer::OfferConfig;
pub use tolerance::{FaultTolerance, ToleranceChange, ToleratedFaults};
pub use voting::{Ballot, VoteOutcome, Withdrawal};
