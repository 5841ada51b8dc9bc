//! Files on disk: datasets and their inputs, checkpoints, and Hugging Face models.

mod architectures;
mod checkpoint;
mod checkpoint_ranks;
mod datasets;
mod export;
mod inputs;
mod integrity;
