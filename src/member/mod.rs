//! The trainer process of a federation member.
//!
//! It runs on any number of ranks and never sees a key or a socket: it talks to the member's node
//! only through the [`Spool`](crate::spool::Spool).
//!
//! * [`MemberTrainer`]: the main loop, a state machine around the
//!   [`RoundDriver`](crate::diloco::RoundDriver).
//! * `audits`, `replay`: Proof of Neural Work. The same driver replays other members' updates.
//! * [`Behavior`]: the hooks through which a [`Byzantine`] test member attacks.

mod audits;
mod begun_rounds;
mod behavior;
mod byzantine;
mod dir;
mod error;
mod exchange;
mod job;
mod replay;
mod trainer;
mod work;

pub use begun_rounds::BegunRounds;
pub use behavior::{Behavior, Honest};
pub use byzantine::{Byzantine, MemberAttack, TrainingAttack, UnknownAttack};
pub use dir::TrainerDir;
pub use error::Error;
pub(crate) use exchange::from_rank_zero;
pub use job::{MemberJob, MemberJobs};
pub use trainer::{MemberEnding, MemberSetup, MemberTrainer, RoundReport, TrainingEvent};
pub use work::WorkCounter;
