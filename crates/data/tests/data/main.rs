//! Datasets: input formats, preparation, loading, and integrity proofs.

mod datasets;
mod inputs;
mod integrity;
