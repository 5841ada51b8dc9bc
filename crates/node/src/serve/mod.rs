//! An OpenAI-compatible inference server (completions and chat) with verifiable output.
//!
//! Inference and sampling are bitwise deterministic, so every response carries a completion receipt
//! that anyone with the model can replay. docs/how-to/serve-a-model.md is the user guide.
//!
//! * `server` accepts connections; `access` decides which hosts and web pages may use it.
//! * `api` routes requests; `request` and `fields` parse them.
//! * `unsupported` lists the features that are refused.
//! * `engine` decodes with continuous batching; `completion_text` applies stop strings.
//! * `response` builds the JSON or the event stream; `receipt` is its completion receipt.
//! * `client_id` keeps the prefix caches of clients apart.
//! * `logprobs` formats the scores of tokens.
//! * `saved_completion` parses a saved response; `verify` replays it and writes it again.
//! * `federation` adds encrypted connections, the proxy, and payments in NEURO.

mod access;
mod api;
mod blocking;
mod client_id;
mod completion_text;
mod engine;
mod error;
#[cfg(feature = "federation")]
pub mod federation;
mod fields;
mod logprobs;
mod model;
mod receipt;
mod request;
mod response;
mod saved_completion;
mod server;
mod unsupported;
mod verify;

pub use access::{AccessPolicy, parse_origin};
pub use api::{Billing, Charge};
pub use engine::PIPELINE_LANES;
pub use error::{ApiError, Error};
pub use fields::read_generation_config;
pub use model::{ModelIdentity, ServedModel};
pub(crate) use receipt::{ChoiceReceipt, CompletionReceipt};
pub use request::{ApiEndpoint, CompletionRequest};
pub use saved_completion::{SavedCompletion, Usage};
pub use server::{Server, ServerOptions};
pub use verify::{CompletionMismatch, verify};
