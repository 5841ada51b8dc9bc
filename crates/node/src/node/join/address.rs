//! Join addresses, with which volunteers apply to a host.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};

use super::invitation::Invitation;
use crate::node::request::encode;

/// Where and how to apply for a place. Text form: the host's addresses with commas between them,
/// a slash, and the other fields with a checksum in base 32.
///
/// It names no federation, so it stays valid for the later runs of the same host key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAddress {
    /// Where the host can be reached.
    pub addresses: Vec<NodeAddress>,
    /// The host's node key.
    pub host: PeerId,
    /// A random number that the host can revoke.
    pub code: [u8; 12],
}

/// A text is not a [`JoinAddress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a complete join address (HOST:PORT/ and 77 characters); `neuroshard federation invite \
     --volunteer NAME` prints one"
)]
pub struct JoinAddressError;

impl JoinAddress {
    /// The handshake is that of an invitation, whose ID is the hash of the code.
    pub(super) fn to_invitation(&self, federation: Hash) -> Invitation {
        Invitation {
            federation,
            id: code_id(&self.code),
            expires: u64::MAX,
            addresses: self.addresses.clone(),
            relays: Vec::new(),
            pass: None,
        }
    }

    fn token(&self) -> String {
        let fields = encode(&(self.host, self.code));
        let bytes = [&fields, &blake3::hash(&fields).as_bytes()[..4]].concat();
        BASE32_NOPAD.encode(&bytes).to_lowercase()
    }
}

impl fmt::Display for JoinAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = Vec::from_iter(self.addresses.iter().map(NodeAddress::to_string));
        write!(f, "{}/{}", addresses.join(","), self.token())
    }
}

impl FromStr for JoinAddress {
    type Err = JoinAddressError;

    fn from_str(text: &str) -> Result<Self, JoinAddressError> {
        let parse = || {
            let (addresses, token) = text.trim().rsplit_once('/')?;
            let addresses =
                addresses.split(',').map(|it| it.parse().ok()).collect::<Option<_>>()?;
            let bytes = BASE32_NOPAD.decode(token.to_uppercase().as_bytes()).ok()?;
            let (host, code) = borsh::from_slice(bytes.split_last_chunk::<4>()?.0).ok()?;
            let parsed = Self { addresses, host, code };
            (parsed.token() == token && NodeAddress::are_bounded(&parsed.addresses))
                .then_some(parsed)
        };
        parse().ok_or(JoinAddressError)
    }
}

/// What requests name a code by.
pub(crate) fn code_id(code: &[u8; 12]) -> Hash {
    Hash(blake3::hash(code).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_round_trips_and_detects_truncation_and_typos() {
        let addresses =
            ["example.org:4919", "tcp://[2001:db8::7]:443"].map(|it| it.parse().unwrap());
        let address =
            JoinAddress { addresses: addresses.into(), host: PeerId([1; 32]), code: [3; 12] };
        let text = address.to_string();
        assert_eq!(text.parse(), Ok(address));
        for end in 0..text.len() {
            assert!(text[..end].parse::<JoinAddress>().is_err(), "{end}");
        }
        assert!(text.replace("/aea", "/afa").parse::<JoinAddress>().is_err());
    }
}
