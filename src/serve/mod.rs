//! An OpenAI-compatible inference server (completions and chat) with verifiable output.
//!
//! Inference and sampling are bitwise deterministic, so every response carries a completion receipt
//! that anyone with the model can replay. docs/SERVE.md is the user guide.
//!
//! * `server` accepts connections; `proxy` tunnels requests to a remote server, encrypted.
//! * `api` routes requests; `request` and `fields` parse them; `chat` applies the chat template.
//! * `engine` decodes with continuous batching; `completion_text` applies stop strings.
//! * `response` builds the JSON or the event stream; `receipt` is its completion receipt.
//! * `saved_completion` parses a saved response; `verify` replays it.
//! * `sales` bills completions in NEURO; `customer_key` identifies the payer.

mod api;
mod chat;
mod completion_text;
mod customer_key;
mod engine;
mod error;
mod fields;
mod model;
mod proxy;
mod receipt;
mod request;
mod response;
mod sales;
mod saved_completion;
mod server;
mod verify;

pub use chat::ChatTemplate;
pub use customer_key::CustomerKey;
pub use error::ApiError;
pub use error::Error;
pub use model::ModelIdentity;
pub use model::ServedModel;
pub use proxy::Proxy;
pub use proxy::ServerDescription;
pub use receipt::ChoiceReceipt;
pub use receipt::CompletionReceipt;
pub use sales::FindPayments;
pub use sales::Sales;
pub use sales::SalesError;
pub use saved_completion::SavedCompletion;
pub use saved_completion::ShownChoice;
pub use saved_completion::Usage;
pub use server::Server;
pub use server::ServerOptions;
pub use verify::CompletionMismatch;
pub use verify::verify;
