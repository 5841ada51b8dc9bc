//! The pages of a running node, which its caller supplies.

use std::any::Any;
use std::io;
use std::net::SocketAddr;

use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::{StartCommands, StatusServer};

use crate::node_dir::NodeDir;

/// What shows a node to people. The node depends on neither.
#[derive(Clone, Copy, Debug)]
pub struct NodeViews {
    /// Binds the port of the dashboard, which suggests these commands.
    pub bind_dashboard: fn(SocketAddr, StartCommands) -> io::Result<Box<dyn StatusServer>>,
    /// Keeps the member's public site up to date, if it has one, until the result is dropped.
    pub publish: fn(&NodeDir, &Genesis) -> Box<dyn Any>,
}
