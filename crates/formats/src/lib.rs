//! The files of a model.
//!
//! * [`checkpoint`]: the state of a run, which any number of ranks write and read together.
//! * [`export`]: Hugging Face models and adapters in both directions, and GGUF.
//! * [`generation`]: `generation_config.json`, and the sampling settings of a request.
//!
//! Every reader treats its file as hostile. This crate does not know the training loop.

pub mod checkpoint;
pub mod export;
pub mod generation;
