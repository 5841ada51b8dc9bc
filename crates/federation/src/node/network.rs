//! A node's ports and addresses.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use neuroshard_base::naming::named;
use neuroshard_node::p2p::TrafficMeter;
use neuroshard_node::{BindAddress, NetworkOptions, NodeStatus, StatusServer};
use neuroshard_run::job::Error;

use super::NodeViews;
use crate::node_dir::NodeDir;

/// A node's ports and addresses. What is not set stays as it was at the last start, which the file
/// `network.toml` in its directory remembers.
#[derive(Clone, Debug, Default)]
pub struct NodeNetwork {
    /// The UDP port. Default: all addresses, and the port that the node advertises, or 4919.
    /// If that is taken at the node's first start, it keeps a free one from then on.
    pub listen: Option<BindAddress>,
    /// Where others reach this node, besides its addresses in the genesis file.
    pub advertise: Vec<NodeAddress>,
    /// A TCP port, on which the node relays for members that cannot use UDP.
    pub relay: Option<BindAddress>,
    /// The web dashboard. Default: port 4920 on localhost, or a free port if that is taken.
    pub dashboard: Option<Dashboard>,
    /// The bandwidth limit in each direction. Later starts do not remember it.
    pub bytes_per_second: Option<NonZeroU64>,
    /// The most bytes of updates, snapshots and datasets to download and keep. Later starts do not
    /// remember it.
    pub max_store_bytes: Option<u64>,
    /// Counts the bytes that the node sends and receives.
    pub meter: Option<TrafficMeter>,
}

/// Where a node serves its dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dashboard {
    /// At this address. If the port is taken, the node runs without a dashboard.
    At(SocketAddr),
    /// Nowhere.
    Disabled,
}

impl NodeNetwork {
    /// These choices, and the remembered ones that they do not replace.
    #[doc(hidden)]
    pub fn resolve(&self, dir: &Path) -> Result<NetworkOptions, Error> {
        let mut options = NetworkOptions::read(dir)?;
        options.listen = self.listen.or(options.listen);
        options.relay = self.relay.or(options.relay);
        options.bytes_per_second = self.bytes_per_second;
        options.max_store_bytes = self.max_store_bytes;
        options.meter = self.meter.clone();
        if !self.advertise.is_empty() {
            options.advertise = self.advertise.clone();
        }
        if let Some(dashboard) = self.dashboard {
            options.no_page = dashboard == Dashboard::Disabled;
            options.page = match dashboard {
                Dashboard::At(address) => Some(address),
                Dashboard::Disabled => None,
            };
        }
        Ok(options)
    }
}

/// Moves a new node to a free port if its default port is taken, as by another member on this
/// machine. A port that others may know never moves: one that was chosen, advertised, `listed` in
/// the genesis file or used by an earlier start.
pub(super) fn with_free_port(
    mut options: NetworkOptions,
    listed: &[NodeAddress],
    dir: &NodeDir,
) -> NetworkOptions {
    let is_known = options.listen.is_some()
        || options.advertise.iter().chain(listed).any(|address| !address.is_relay())
        || NodeStatus::read(dir.path()).is_some();
    if !is_known && is_taken(options.config(Hash([0; 32]), &[]).listen.port()) {
        options.listen =
            SPARE_PORTS.clone().find(|port| !is_taken(*port)).map(BindAddress::with_port);
    }
    options
}

fn is_taken(port: u16) -> bool {
    let addresses: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let is_in_use =
        |ip| UdpSocket::bind((ip, port)).is_err_and(|it| it.kind() == ErrorKind::AddrInUse);
    addresses.into_iter().any(is_in_use)
}

/// Binds the dashboard's port. The node also runs without it.
pub(super) fn bind_dashboard(
    options: &NetworkOptions,
    views: NodeViews,
    dir: &NodeDir,
) -> Option<Box<dyn StatusServer>> {
    if options.no_page {
        return None;
    }
    let bind = |address| (views.bind_dashboard)(address, dir.start_commands());
    let address = options.page.unwrap_or(DASHBOARD_ADDRESS);
    if !address.ip().is_loopback() {
        tracing::warn!(
            "anybody who reaches the dashboard at {address} sees the IP addresses of all members \
             and volunteers, and paths on this machine; for a public page, use {} DIR",
            named("publish")
        );
    }
    let mut bound = bind(address);
    if bound.is_err() && options.page.is_none() {
        bound = bind(SocketAddr::new(address.ip(), 0));
    }
    if let Err(error) = &bound {
        tracing::warn!("the dashboard is unavailable: cannot listen on {address}: {error}");
    }
    bound.ok()
}

pub const DASHBOARD_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4920);
/// After the default ports of a node, its dashboard and a pool.
const SPARE_PORTS: Range<u16> = 4922..5000;
