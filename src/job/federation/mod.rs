//! Jobs of a federation: a member's trainer, and the model that the members have agreed on.

mod agreed_model;
mod catalog;
mod completion;
mod error;
mod job;
mod member_run;

pub use agreed_model::AgreedModel;
pub use catalog::{PrivateText, check_texts};
pub use completion::continue_prompt;
pub use error::FederationError;
pub use job::{FederatedJob, federation_settings};
pub use member_run::{MemberEvent, MemberRun};
