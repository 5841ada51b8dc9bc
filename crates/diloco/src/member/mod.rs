//! The trainer process of a federation member.
//!
//! It runs on any number of ranks, and never sees a key or a socket: it talks to the
//! member's node only through the [`Spool`](crate::spool::Spool). Rank 0 reads the orders and
//! publishes the updates, and all ranks act on what it broadcasts. Every rank reads its own slice
//! of the history.
//!
//! * [`SpanEngine`] computes spans. Training and audit replay both go through it, so they cannot
//!   differ.
//! * [`MemberTrainer`] is the main loop, which decides what to train and when to audit.
//!   `checks.rs` adds a host's checks of its volunteers.
//! * `faults.rs` recovers from hardware faults, and `resume.rs` checkpoints replays.
//! * [`Behavior`] has the hooks through which a [`Byzantine`] test member attacks.

mod audits;
mod batch_choice;
mod begun_rounds;
mod behavior;
mod byzantine;
mod checks;
mod disputes;
mod engine;
mod error;
mod events;
mod faults;
mod heldout;
mod job;
mod outer_state;
mod rank_zero;
mod replay;
mod resume;
mod spans;
mod trainer;
mod update_writer;

pub use begun_rounds::BegunRounds;
pub(crate) use behavior::OutgoingUpdate;
pub use behavior::{Behavior, Bluff, Honest};
pub use byzantine::{Byzantine, MemberAttack, TrainingAttack};
pub use disputes::MoveOutcome;
pub use engine::{EngineSetup, SpanEngine};
pub use error::Error;
pub use events::{MemberEnding, RoundReport, TrainingEvent};
pub use job::{JobFailure, JobSource, JobSpec, MemberJob};
pub use rank_zero::from_rank_zero;
pub use replay::ReplayOutcome;
pub use trainer::{MemberSetup, MemberTrainer, TrainerRole};
