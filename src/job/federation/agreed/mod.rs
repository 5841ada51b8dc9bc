//! What the members have agreed to train, and the model that has come of it so far.
//!
//! `job` opens the job of the genesis file, and `datasets` finds its data on this machine.
//! `initial_model` is the trained model from which a federation may start, and `model` reads the
//! current one from a node's history. `export` streams that one to a Hugging Face directory, and
//! `work` counts the tokens in it.

mod datasets;
mod export;
mod initial_model;
mod job;
mod model;
mod work;

pub(crate) use datasets::{
    add_dataset, check_dataset_is_named, check_local_copy, check_mixture, missing_dataset,
    set_dataset, with_local_data,
};
pub(crate) use export::StreamedModel;
pub(crate) use initial_model::{FrozenWeights, InitialModel, model_files};
pub(crate) use job::{FederatedJob, federation_settings};
pub(crate) use model::{
    AgreedModel, RoundMixture, lineage_of, newest_mixture, newest_sources, node_history, origin_of,
};
pub(crate) use work::{CHAIN_FILE, ModelWork};
