//! The trainer process of a federation member.
//!
//! It runs on any number of ranks and never sees a key or a socket: it talks to the member's node
//! only through the [`Spool`](crate::spool::Spool).

mod audits;
mod begun_rounds;
mod byzantine;
mod error;
mod exchange;
mod folder;
mod job;
mod replay;
mod trainer;
mod work;

pub use begun_rounds::BegunRounds;
pub use byzantine::TrainingLie;
pub use byzantine::copying::CopyingExchange;
pub use error::Error;
pub use exchange::SpoolExchange;
pub use folder::TrainerFolder;
pub use job::MemberJob;
pub use job::MemberJobs;
pub use trainer::MemberEnding;
pub use trainer::MemberTraining;
pub use trainer::RoundReport;
pub use trainer::TrainingEvent;
pub use work::WorkCounter;
