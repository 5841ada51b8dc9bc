//! Runs a member's node, which holds its key and talks to the other members.
//!
//! `process` starts and stops the node. `joining` first redeems an invitation, if there is one.

mod joining;
mod process;

pub(crate) use joining::received_genesis;
pub(crate) use process::DASHBOARD_ADDRESS;
pub use process::{Dashboard, Node, NodeConfig, NodeEntry, NodeEvent, NodeInfo, NodeNetwork};
