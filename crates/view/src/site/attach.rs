//! Attaches the dashboard and the public site to a node.

use neuroshard_federation::node::NodeViews;

use crate::dashboard::PageServer;
use crate::site::Publisher;

/// The dashboard and the public site, as far as the node's settings ask for them.
pub const NODE_VIEWS: NodeViews = NodeViews {
    bind_dashboard: |address, commands| Ok(Box::new(PageServer::bind(address, commands)?)),
    publish: |dir, genesis| Box::new(Publisher::start(dir, genesis)),
};
