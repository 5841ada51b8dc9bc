//! Runs a member's trainer, which trains its spans and audits those of the others.
//!
//! `process` is the public entry point, and `member_run` sets the trainer up on its ranks.
//! `catalog` opens the job of any span, and `dispute_memory` predicts the memory that a dispute
//! needs. `epsilon_limit` holds a private member to the budget that its owner allows.

mod catalog;
mod dispute_memory;
mod epsilon_limit;
mod member_run;
mod process;
mod trial;

pub use catalog::JobCatalog;
pub use dispute_memory::leader_budget_warning;
pub use epsilon_limit::EpsilonLimit;
pub(super) use epsilon_limit::KeptLimit;
pub use member_run::{MemberEvent, MemberRun};
pub use process::{FederatedTrainer, IdleLimit, TrainerConfig};
