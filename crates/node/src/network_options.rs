//! A node's network options, which its directory remembers.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::Path;
use std::str::FromStr;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_base::naming::named;
use serde::{Deserialize, Serialize};

use super::Error;
use crate::p2p;

/// What the operator has chosen. The rest follows from the genesis file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkOptions {
    /// The UDP port.
    pub listen: Option<BindAddress>,
    /// Where others reach this node.
    pub advertise: Vec<NodeAddress>,
    /// The TCP port of the relay, if this node runs one.
    pub relay: Option<BindAddress>,
    /// The dashboard's address.
    pub page: Option<SocketAddr>,
    /// Whether the dashboard is disabled.
    pub no_page: bool,
    /// The bandwidth limit in each direction. It is not remembered.
    #[serde(skip)]
    pub bytes_per_second: Option<NonZeroU64>,
    /// The limit on stored updates, snapshots and datasets. It is not remembered.
    #[serde(skip)]
    pub max_store_bytes: Option<u64>,
    /// Counts all traffic.
    #[serde(skip)]
    pub meter: Option<p2p::TrafficMeter>,
}

/// A local `[ADDRESS:]PORT`. Absent parts have defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BindAddress {
    ip: Option<IpAddr>,
    port: Option<u16>,
}

/// A text is not a [`BindAddress`].
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
        "expected a port, or an IP address of this machine with a port, such as 192.0.2.7:4919 or \
         [2001:db8::7]:4919; host names and public addresses belong in {advertise}",
        advertise = named("advertise")
    )]
pub struct BindAddressError;

impl FromStr for BindAddress {
    type Err = BindAddressError;

    fn from_str(text: &str) -> Result<Self, BindAddressError> {
        match text.parse::<SocketAddr>() {
            Ok(socket) => Ok(Self { ip: Some(socket.ip()), port: Some(socket.port()) }),
            Err(_) => Ok(Self { ip: None, port: Some(text.parse().or(Err(BindAddressError))?) }),
        }
    }
}

impl BindAddress {
    /// Any free port, on all addresses.
    pub const ANY_PORT: Self = Self { ip: None, port: Some(0) };

    /// This port, on all addresses.
    pub const fn with_port(port: u16) -> Self {
        Self { ip: None, port: Some(port) }
    }

    fn or(self, ip: IpAddr, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip.unwrap_or(ip), self.port.unwrap_or(port))
    }
}

impl NetworkOptions {
    /// Loads the options of the last successful start in `dir`.
    pub fn read(dir: &Path) -> Result<Self, Diagnostic> {
        let path = dir.join(FILE);
        let options = FORMAT.parse(&files::read(&path)?.unwrap_or_default());
        options.map_err(|error| error.in_file_with_remedy(&path, "correct it, or remove it"))
    }

    /// Remembers the options for later starts in `dir`.
    pub fn write(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(FILE);
        // Serializing this type cannot fail.
        files::replace(&path, FORMAT.to_text(self).unwrap_or_default().as_bytes())?;
        files::keep(&path);
        Ok(())
    }

    /// The network's settings, for a member with these addresses in the genesis file.
    pub fn config(&self, federation: Hash, listed: &[NodeAddress]) -> p2p::Config {
        let advertised = [&self.advertise, listed].concat();
        let port = |is_relay| advertised.iter().find(|it| it.is_relay() == is_relay);
        let [udp, tcp] = [false, true].map(|is_relay| port(is_relay).map(NodeAddress::port));
        let listen = self.listen.unwrap_or_default();
        let listen = listen.or(Ipv6Addr::UNSPECIFIED.into(), udp.unwrap_or(DEFAULT_PORT));
        // A node that advertises a relay must run one.
        let relay = self.relay.or(tcp.map(|_| BindAddress::default()));
        let relay = relay.map(|relay| relay.or(listen.ip(), tcp.unwrap_or(listen.port())));
        let defaults = p2p::Config::new(federation, listen);
        p2p::Config {
            advertised,
            relay,
            upload_bytes_per_second: self.bytes_per_second,
            download_bytes_per_second: self.bytes_per_second,
            max_store_bytes: self.max_store_bytes.unwrap_or(defaults.max_store_bytes),
            meter: self.meter.clone(),
            ..defaults
        }
    }
}

/// The port of a node that advertises none.
const DEFAULT_PORT: u16 = 4919;
const FILE: &str = "network.toml";
const FORMAT: Format = Format::toml(1, &[]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_follow_the_options_then_the_advertised_addresses() {
        let ports = |options: &NetworkOptions, listed: &[&str]| {
            let listed: Vec<_> = listed.iter().map(|it| it.parse().unwrap()).collect();
            let config = options.config(Hash([0; 32]), &listed);
            format!("{} {:?}", config.listen, config.relay)
        };
        let mut options = NetworkOptions::default();
        assert_eq!(ports(&options, &[]), "[::]:4919 None");
        assert_eq!(ports(&options, &["tcp://a:443", "a:7"]), "[::]:7 Some([::]:443)");
        options.relay = Some(BindAddress::default());
        options.advertise = vec!["b:8".parse().unwrap()];
        assert_eq!(ports(&options, &["a:7"]), "[::]:8 Some([::]:8)");
        options.listen = "10.0.0.1:9".parse().ok();
        options.relay = "8443".parse().ok();
        assert_eq!(ports(&options, &["tcp://a:443"]), "10.0.0.1:9 Some(10.0.0.1:8443)");
    }

    #[test]
    fn a_relay_with_default_ports_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let options = NetworkOptions { relay: Some(BindAddress::default()), ..Default::default() };
        options.write(dir.path()).unwrap();
        assert_eq!(NetworkOptions::read(dir.path()).unwrap(), options);
    }

    #[test]
    fn a_file_needs_no_version_but_must_not_have_an_unknown_one() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text| {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            NetworkOptions::read(dir.path())
        };
        let old = read("advertise = []\n[listen]\nip = '127.0.0.1'\nport = 9").unwrap();
        assert_eq!(old.listen, "127.0.0.1:9".parse().ok());
        assert!(read("version = 2").unwrap_err().is_from_other_release());
        assert!(read("port = 1").unwrap_err().message().ends_with("network.toml is damaged"));
    }
}
