//! The network flags of `neuroshard federation start`.

use crate::job::federation::{BindAddress, Dashboard, NodeAddress, NodeNetwork};

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Network (remembered in DIR/network.toml; remove it to forget them)")]
pub struct NetworkArgs {
    /// The node's UDP port. Default: all IPv4 and IPv6 addresses, and the port of --advertise or of
    /// this member in the genesis file; else 4919, or a free port if that is taken at first.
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
    /// Where to serve the dashboard, or `off`. Default: port 4920 on localhost, or a free port if
    /// that is taken. It shows the members' IP addresses, so use --publish for a public page.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_dashboard)]
    dashboard: Option<Dashboard>,
}

impl NetworkArgs {
    pub fn choices(&self) -> NodeNetwork {
        NodeNetwork {
            listen: self.listen,
            advertise: self.advertise.clone(),
            relay: self.relay.map(Option::unwrap_or_default),
            dashboard: self.dashboard,
            ..NodeNetwork::default()
        }
    }

    /// The name of a flag that was given, if any was.
    pub fn first_flag(&self) -> Option<&'static str> {
        let flags = [
            self.listen.map(|_| "--listen"),
            self.advertise.first().map(|_| "--advertise"),
            self.relay.map(|_| "--relay"),
            self.dashboard.map(|_| "--dashboard"),
        ];
        flags.into_iter().flatten().next()
    }
}

fn parse_dashboard(text: &str) -> Result<Dashboard, &'static str> {
    if text == "off" {
        return Ok(Dashboard::Disabled);
    }
    text.parse().map(Dashboard::At).or(Err("expected an address such as 0.0.0.0:4920, or `off`"))
}
