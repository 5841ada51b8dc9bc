//! The network flags of `neuroshard node`.

use std::net::SocketAddr;

use crate::job::federation::{BindAddress, Dashboard, NodeAddress, NodeNetwork};

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Network (remembered for later starts)")]
pub struct NetworkArgs {
    /// The node's UDP port. Default: all IPv4 and IPv6 addresses, and the port of --advertise or of
    /// this member in the genesis file, or 4919.
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    listen: Option<BindAddress>,
    /// Where others reach this node: a host name, or the public address of a gateway that forwards
    /// the port. tcp://HOST:PORT names its relay. Can be repeated. Default: its addresses in the
    /// genesis file, and those of this machine.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Vec<NodeAddress>,
    /// Also listen on TCP, and relay for members that cannot use UDP or each other's ports. They
    /// need no option, and honor HTTPS_PROXY. Default: the same address and port as for UDP.
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    relay: Option<Option<BindAddress>>,
    /// Address and port of the dashboard. Default: port 4920 on localhost, or a free port if that
    /// is taken.
    #[arg(long, value_name = "ADDRESS:PORT")]
    page: Option<SocketAddr>,
    /// Disable the dashboard.
    #[arg(long, conflicts_with = "page")]
    no_page: bool,
    /// Forget the network options of earlier starts.
    #[arg(long)]
    reset_network: bool,
}

impl NetworkArgs {
    pub fn choices(&self) -> NodeNetwork {
        let disabled = self.no_page.then_some(Dashboard::Disabled);
        NodeNetwork {
            listen: self.listen,
            advertise: self.advertise.clone(),
            relay: self.relay.map(Option::unwrap_or_default),
            dashboard: self.page.map(Dashboard::At).or(disabled),
            reset: self.reset_network,
            ..NodeNetwork::default()
        }
    }
}
