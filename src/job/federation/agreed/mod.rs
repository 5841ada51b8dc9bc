//! What the members have agreed to train.
//!
//! `job` opens the job of the genesis file, and `datasets` adds and checks its data.
//! `initial_model` is the trained model from which a federation may start. `job/model/member` reads
//! the model that has come of it so far, and `measure` tries that.

mod datasets;
mod initial_model;
mod job;
mod measure;

pub(crate) use datasets::{
    add_dataset, check_dataset_is_named, check_local_copy, check_mixture, set_dataset,
};
pub(crate) use initial_model::InitialModel;
pub(crate) use job::FederatedJob;
pub(crate) use measure::{evaluate_model, sample_model};
