//! Datasets: input formats, preparation, loading, and integrity proofs.

mod changing_shards;
mod datasets;
mod inputs;
mod integrity;
mod recipes;
mod tokenizers;
