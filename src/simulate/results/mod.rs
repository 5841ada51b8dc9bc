//! The files that a simulation writes.

mod folder;
mod record;
mod summary;

pub use folder::Folder;
pub use record::{PeerRecord, PeerStatus, Record};
pub use summary::{MachineStats, RunTotals, Summary};
