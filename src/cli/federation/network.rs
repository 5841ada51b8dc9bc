//! The network flags of `neuroshard node`.

use std::net::SocketAddr;
use std::path::Path;

use neuroshard_base::address::NodeAddress;
use neuroshard_node::node::{BindAddress, NetworkOptions};
use neuroshard_node::p2p;

use crate::cli::Failure;
use crate::cli::output::Stdout;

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
    /// The options of the node in `dir`: each flag overrides the saved value.
    pub fn options(&self, dir: &Path) -> Result<NetworkOptions, Failure> {
        let old = if self.reset_network { Default::default() } else { NetworkOptions::read(dir)? };
        let has_page_flag = self.no_page || self.page.is_some();
        Ok(NetworkOptions {
            listen: self.listen.or(old.listen),
            advertise: if self.advertise.is_empty() {
                old.advertise
            } else {
                self.advertise.clone()
            },
            relay: self.relay.map(Option::unwrap_or_default).or(old.relay),
            page: if has_page_flag { self.page } else { old.page },
            no_page: if has_page_flag { self.no_page } else { old.no_page },
        })
    }
}

/// Prints the node's ports.
pub fn print_ports(config: &p2p::Config, out: &mut Stdout) -> Result<(), Failure> {
    let relay = config.relay.map(|relay| format!(", TCP {relay} (relay)")).unwrap_or_default();
    out.line(format_args!("listens on  UDP {}{relay}", config.listen))?;
    if !config.advertised.is_empty() {
        out.line(format_args!("advertises  {}", NodeAddress::list(&config.advertised)))?;
    }
    Ok(())
}
