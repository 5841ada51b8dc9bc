//! An OpenAI-compatible inference server (completions and chat) with verifiable output.
//!
//! Inference and sampling are bitwise deterministic, so every response carries a completion receipt
//! that anyone with the model can replay. docs/SERVE.md is the user guide.
//!
//! * `server` accepts connections.
//! * `api` routes requests; `request` and `fields` parse them; `chat` applies the chat template.
//! * `engine` decodes with continuous batching; `completion_text` applies stop strings.
//! * `response` builds the JSON or the event stream; `receipt` is its completion receipt.
//! * `saved_completion` parses a saved response; `verify` replays it.
//! * `federation` adds encrypted connections, the proxy, and payments in NEURO.

mod api;
mod chat;
mod completion_text;
mod engine;
mod error;
#[cfg(feature = "federation")]
pub mod federation;
mod fields;
mod model;
mod receipt;
mod request;
mod response;
mod saved_completion;
mod server;
mod verify;

pub use api::{Billing, Charge};
pub use chat::ChatTemplate;
pub use error::ApiError;
pub use error::Error;
pub use model::ModelIdentity;
pub use model::ServedModel;
pub use receipt::ChoiceReceipt;
pub use receipt::CompletionReceipt;
pub use saved_completion::SavedCompletion;
pub use saved_completion::ShownChoice;
pub use saved_completion::Usage;
pub use server::Server;
pub use server::ServerOptions;
pub use verify::CompletionMismatch;
pub use verify::verify;
