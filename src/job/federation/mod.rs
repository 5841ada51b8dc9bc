//! Jobs of a federation: a member's trainer and auditor, offline audits, and the agreed model.

mod agreed_model;
mod archive;
mod archive_audit;
mod catalog;
mod chain;
mod datasets;
mod error;
mod fraud_proof;
mod initial_model;
mod job;
mod member_run;
mod pool;
mod private_text;
mod slashings;

pub use agreed_model::{AgreedModel, node_history};
pub use archive::{Archive, ArchivedSpan};
pub use archive_audit::{ArchiveAudit, SpanVerdict};
pub use chain::{ChainError, verify_chain};
pub use datasets::{add_dataset, check_mixture, set_dataset, with_local_data};
pub use error::FederationError;
pub use fraud_proof::{verifier_kernels, verify_proof_file};
pub use initial_model::InitialModel;
pub use job::{FederatedJob, federation_settings};
pub use member_run::{MemberEvent, MemberRun, default_idle};
pub use pool::{LocalMachine, MachineOptions, PoolLeader, Task};
pub use private_text::{PrivateText, check_texts};
pub use slashings::Slashings;
