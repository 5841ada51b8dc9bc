//! What the members have agreed to train, and the model that has come of it so far.
//!
//! `job` opens the job of the genesis file, and `datasets` finds its data on this machine.
//! `initial_model` is the trained model from which a federation may start. `chain` verifies the
//! members' blocks, and `signed` reads a history only through those. `clean` chooses the rounds
//! without false work. `model` computes the model from those, `export` streams it to a Hugging Face
//! directory, and `work` counts its tokens.

mod chain;
mod clean;
mod datasets;
mod export;
mod initial_model;
mod job;
mod model;
mod signed;
mod work;

pub(crate) use chain::seat_name;
pub use chain::verify_chain;
pub(crate) use clean::{inherited_convictions, last_clean_rounds, last_clean_snapshot};
pub(crate) use datasets::{
    add_dataset, check_dataset_is_named, check_local_copy, check_mixture, missing_dataset,
    set_dataset, training_texts, with_local_data,
};
pub(crate) use export::StreamedModel;
pub(crate) use initial_model::{FrozenWeights, InitialModel, model_files};
pub(crate) use job::{FederatedJob, federation_settings};
pub(crate) use model::{
    AgreedModel, RoundMixture, lineage_of, newest_mixture, newest_sources, node_history, origin_of,
};
pub(crate) use signed::{CHAIN_FILE, SignedHistory, check_bundle, check_file, read_model_history};
pub(crate) use work::ModelWork;
