//! An OpenAI-compatible inference server (completions and chat) with verifiable output.
//!
//! Inference and sampling are bitwise deterministic, so every response carries a completion receipt
//! that anyone with the model can replay. docs/SERVE.md is the user guide.
//!
//! * `server` accepts connections.
//! * `api` routes requests; `request` and `fields` parse them.
//! * `engine` decodes with continuous batching; `completion_text` applies stop strings.
//! * `response` builds the JSON or the event stream; `receipt` is its completion receipt.
//! * `saved_completion` parses a saved response; `verify` replays it.
//! * `federation` adds encrypted connections, the proxy, and payments in NEURO.

mod api;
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
pub use error::{ApiError, Error};
pub use model::{ModelIdentity, ServedModel};
pub use receipt::{ChoiceReceipt, CompletionReceipt};
pub use saved_completion::{SavedCompletion, ShownChoice, Usage};
pub use server::{Server, ServerOptions};
pub use verify::{CompletionMismatch, verify};
