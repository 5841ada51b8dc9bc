//! What the members have agreed to train.
//!
//! `job` opens the job of the genesis file, and `datasets` adds and checks its data.
//! `initial_model` is the trained model from which a federation may start. `job/model/member` reads
//! the model that has come of it so far, and `measure` tries that.

mod datasets;
mod initial_model;
mod job;
mod measure;

pub use datasets::set_dataset;
pub(crate) use datasets::{add_dataset, check_dataset_is_named, check_local_copy, check_mixture};
pub use initial_model::InitialModel;
pub use job::FederatedJob;
pub use measure::{evaluate_model, sample_model};
