//! The files that a simulation writes.

mod dir;
mod record;
mod summary;

pub use dir::ResultDir;
pub use record::{PeerRecord, PeerStatus, Record};
pub use summary::{MachineStats, RunTotals, Summary};
