//! The addresses of nodes, as genesis files, invitations and contacts carry them.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::{fmt, io};

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnose;

/// `HOST:PORT` for a node's UDP port, or `tcp://HOST:PORT` for its relay. A host name stays a name,
/// because the IP address behind it may change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeAddress {
    /// A host name or an IP address, without brackets.
    host: String,
    port: u16,
    is_relay: bool,
}

/// A string is not a valid [`NodeAddress`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a reachable HOST:PORT, such as login.example.org:4919, 192.0.2.7:4919, \
     [2001:db8::7]:4919 or, for a relay, tcp://login.example.org:443"
)]
pub struct AddressError(String);

impl Diagnose for AddressError {}

impl NodeAddress {
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether this is the TCP port of a relay.
    pub fn is_relay(&self) -> bool {
        self.is_relay
    }

    /// The socket address, unless the host is a name.
    pub fn socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
    }

    /// Whether the host is an IP address that is not routed on the internet.
    pub fn is_private(&self) -> bool {
        match self.host.parse() {
            Ok(IpAddr::V4(ip)) => ip.is_private() || ip.is_loopback() || ip.is_link_local(),
            Ok(IpAddr::V6(ip)) => {
                ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()
            }
            Err(_) => false,
        }
    }

    /// A relay on the same host.
    pub fn relay_at(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port, is_relay: true }
    }

    /// `HOST:PORT`, without a scheme.
    pub fn authority(&self) -> String {
        self.socket().map_or_else(|| format!("{}:{}", self.host, self.port), |it| it.to_string())
    }

    /// The first distinct addresses, as many as a contact or an invitation may carry.
    pub fn bounded(addresses: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut kept = Vec::new();
        let mut bytes = 0;
        for address in addresses {
            let more = address.to_string().len();
            if kept.len() < MAX_ADDRESSES && bytes + more <= MAX_BYTES && !kept.contains(&address) {
                bytes += more;
                kept.push(address);
            }
        }
        kept
    }

    /// Whether [`Self::bounded`] would keep all of them.
    pub fn are_bounded(addresses: &[Self]) -> bool {
        addresses.len() <= MAX_ADDRESSES && Self::bounded(addresses.to_vec()) == addresses
    }

    /// The addresses as text for a message.
    pub fn list(addresses: &[Self]) -> String {
        addresses.iter().map(Self::to_string).collect::<Vec<_>>().join(" or ")
    }
}

impl From<SocketAddr> for NodeAddress {
    fn from(socket: SocketAddr) -> Self {
        Self { host: socket.ip().to_string(), port: socket.port(), is_relay: false }
    }
}

impl FromStr for NodeAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let relay = text.strip_prefix(RELAY_SCHEME);
        let authority = relay.unwrap_or(text);
        let address = match authority.parse::<SocketAddr>() {
            Ok(socket) => (!socket.ip().is_unspecified()).then(|| socket.into()),
            Err(_) => authority.split_once(':').and_then(|(host, port)| {
                let host = host.to_ascii_lowercase();
                let port = port.parse().ok()?;
                is_host_name(&host).then_some(Self { host, port, is_relay: false })
            }),
        };
        match address {
            Some(address) if address.port != 0 => Ok(Self { is_relay: relay.is_some(), ..address }),
            _ => Err(AddressError(text.to_owned())),
        }
    }
}

/// Names come from other members, and end up in logs and in requests to a proxy.
fn is_host_name(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-' || c == b'_')
    };
    let labels = || host.strip_suffix('.').unwrap_or(host).split('.');
    // Such as 10.0.0.256.
    let is_number = labels().all(|label| label.bytes().all(|c| c.is_ascii_digit()));
    host.len() <= 254 && labels().all(is_label) && !is_number
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_relay { RELAY_SCHEME } else { "" }, self.authority())
    }
}

impl TryFrom<String> for NodeAddress {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<NodeAddress> for String {
    fn from(address: NodeAddress) -> Self {
        address.to_string()
    }
}

impl BorshSerialize for NodeAddress {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(&self.to_string(), writer)
    }
}

impl BorshDeserialize for NodeAddress {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let text = String::deserialize_reader(reader)?;
        // One encoding per value, because signatures cover it.
        let address = text.parse().ok().filter(|address: &Self| address.to_string() == text);
        address.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

const RELAY_SCHEME: &str = "tcp://";
const MAX_ADDRESSES: usize = 16;
/// Maximum total length of a node's addresses, as text.
const MAX_BYTES: usize = 768;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_ipv4_and_ipv6_round_trip() {
        for text in ["a.example.org:1", "n1:65535", "10.0.0.1:7", "[2001:db8::7]:4919", "a.b.:1"] {
            for text in [text.to_owned(), format!("tcp://{text}")] {
                let address: NodeAddress = text.parse().unwrap();
                assert_eq!(address.to_string(), text);
                let bytes = borsh::to_vec(&address).unwrap();
                assert_eq!(borsh::from_slice::<NodeAddress>(&bytes).unwrap(), address);
            }
        }
        assert!(borsh::from_slice::<NodeAddress>(&borsh::to_vec("UPPER:1").unwrap()).is_err());
    }

    #[test]
    fn unreachable_and_malformed_addresses_are_rejected() {
        let long = format!("{}:1", ["a"; 128].join("."));
        let ports = ["host", "host:", ":1", "host:0", "host:65536", "::1:4919", "udp://host:1"];
        let hosts = ["0.0.0.0:1", "[::]:1", "10.0.0.256:1", "a..b:1", "a\r\nb:1", "a@b:1", &long];
        for text in ports.into_iter().chain(hosts) {
            assert!(text.parse::<NodeAddress>().is_err(), "{text}");
        }
    }

    #[test]
    fn lists_are_bounded_in_number_and_bytes() {
        let list = |host: &str| -> Vec<NodeAddress> {
            (1..=20).map(|port| format!("{host}:{port}").parse().unwrap()).collect()
        };
        assert_eq!(NodeAddress::bounded(list("a")), list("a")[..MAX_ADDRESSES]);
        let long = list(&vec!["a".repeat(62); 4].join("."));
        assert!(NodeAddress::are_bounded(&long[..3]) && !NodeAddress::are_bounded(&long[..4]));
    }
}
