//! An OpenAI-compatible inference server (completions and chat) with verifiable output.
//!
//! Inference and sampling are bitwise deterministic, so every response carries a completion receipt
//! that anyone with the model can replay. docs/train/serve-a-model.md is the user guide.
//!
//! * `server` accepts connections; `access` decides which hosts and web pages may use it.
//! * `api` routes requests; `request` and `fields` parse them.
//! * `output_options` reads tools and schemas; `grammar` restricts the tokens to them.
//! * `engine` decodes with continuous batching; `completion_text` applies stop strings, and
//!   runs the parser of reasoning and tool calls.
//! * `response` builds the JSON or the event stream; `receipt` is its completion receipt.
//! * `client_id` keeps the prefix caches of clients apart.
//! * `load` makes a stored model ready to be served.
//! * `logprobs` formats the scores of tokens.
//! * `saved_completion` parses a saved response; `verify` replays it and writes it again, and
//!   `audit` reports the result.
//!
//! The server itself knows nothing about federations. With the cargo feature `federation`,
//! `billing` attaches payments through [`Billing`], and `tunnel` encrypted connections through
//! [`Transport`]. A pool attaches through the model in a [`ServedModel`]. This crate is a leaf: the
//! core never imports it.

mod access;
mod api;
mod audit;
mod blocking;
mod capacity;
mod client_id;
mod completion_text;
mod engine;
mod error;
mod fields;
mod grammar;
mod load;
mod logprobs;
mod model;
mod output_options;
mod receipt;
mod request;
mod response;
mod saved_completion;
mod server;
mod transport;
mod verify;

cfg_select! {
    feature = "federation" => {
        pub mod billing;
        pub mod tunnel;
    }
    _ => {}
}

pub use access::{AccessPolicy, parse_origin};
pub use api::{Billing, Charge, EVENT_STREAM, JSON, error_response, read_body, response};
pub use audit::audit_completion;
pub use client_id::{CLIENT_ID_HEADER, ClientIds};
pub use engine::PIPELINE_LANES;
pub use error::{ApiError, Error};
pub use grammar::{GRAMMAR_WORKER, TokenTrie};
pub use load::{load_served, to_served};
pub use model::{ModelIdentity, ServedModel};
pub(crate) use receipt::{ChoiceReceipt, CompletionReceipt};
pub use request::{ApiEndpoint, CompletionRequest};
pub use saved_completion::{SavedCompletion, Usage};
pub use server::{LIMITS, Server, ServerOptions, new_runtime};
pub use transport::{ConnectionHandler, Transport};
pub use verify::{CompletionMismatch, verify};
