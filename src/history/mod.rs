//! The public history of a federation, and the outer state that follows from it.
//!
//! The outer state is a pure function of the genesis file and the closed exchanges. A node, a
//! trainer and an auditor therefore all obtain it the same way: they load a snapshot from a
//! [`History`] directory and replay the outer steps since then on an [`OuterModel`].

mod directory;
mod error;
mod outer_model;
mod snapshot;

pub use directory::History;
pub use error::Error;
pub use outer_model::{OuterModel, OuterSetup, OuterStep};
