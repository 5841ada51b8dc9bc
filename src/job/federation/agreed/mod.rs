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

pub use crate::job::model::member::verify_chain;
pub(crate) use crate::job::model::member::{
    AgreedModel, CHAIN_FILE, ModelWork, RoundMixture, SignedHistory, check_bundle, check_file,
    federation_settings, inherited_convictions, last_clean_rounds, last_clean_snapshot, lineage_of,
    missing_dataset, model_files, newest_mixture, newest_sources, node_history, origin_of,
    read_model_history, seat_name, training_texts, with_local_data,
};
