//! What people see in a browser: a node's `dashboard`, which needs the cargo feature `federation`.
//!
//! A view only reads. No crate of the core imports this one.

#[cfg(feature = "federation")]
pub mod dashboard;
