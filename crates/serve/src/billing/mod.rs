//! Payments in NEURO for the completions of an inference server.
//!
//! [`Sales`] is the server's [`Billing`](crate::Billing), and keeps each customer's
//! balance. A [`CustomerKey`] is the API key that identifies the payer.

mod customer_key;
mod sales;

pub use customer_key::CustomerKey;
pub use sales::{FindPayments, Sales};
