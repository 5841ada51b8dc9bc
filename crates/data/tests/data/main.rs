//! Datasets: input formats, preparation, loading, and integrity proofs.

mod changing_shards;
mod datasets;
mod heldout;
mod input_lists;
mod inputs;
mod integrity;
mod privacy_units;
mod recipes;
mod saved_files;
mod tokenizers;
mod version_3;
