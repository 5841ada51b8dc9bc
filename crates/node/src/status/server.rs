//! How a dashboard attaches to a node, which knows no page.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

use super::NodeStatus;

/// A running node's newest status. It is `None` until the node has made its first.
pub type LatestStatus = watch::Receiver<Option<Arc<NodeStatus>>>;

/// A server that has bound its port, and shows a node's status there.
pub trait StatusServer: Send {
    fn address(&self) -> SocketAddr;

    /// Serves the node in `dir` on the current async runtime, until that ends.
    fn spawn(self: Box<Self>, dir: PathBuf, status: LatestStatus);
}
