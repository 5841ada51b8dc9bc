//! Files on disk: datasets and their inputs, checkpoints, and Hugging Face models.

mod architectures;
mod checkpoint;
mod checkpoint_ranks;
mod datasets;
mod export;
mod hostile;
mod inputs;
mod integrity;
