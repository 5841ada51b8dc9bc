//! The settings of text generation, in JSON: a model's `generation_config.json`, and the fields
//! that a request to the inference server shares with it.

mod config;
mod fields;
mod unsupported;

pub use config::GenerationConfig;
pub use fields::{FieldError, JsonFields};
pub use unsupported::is_unsupported;
