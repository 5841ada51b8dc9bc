//! Runs a member's node, which holds its key and talks to the other members.
//!
//! `process` starts and stops the node. `joining` first redeems an invitation, if there is one.
//! `network` chooses its ports. `views` lets the caller attach pages.

mod joining;
mod measuring;
mod network;
mod process;
mod views;

pub use joining::received_genesis;
pub use network::{DASHBOARD_ADDRESS, Dashboard, NodeNetwork};
pub(crate) use process::STACK_BYTES;
pub use process::{Node, NodeConfig, NodeEntry, NodeEvent, NodeInfo};
pub use views::NodeViews;
