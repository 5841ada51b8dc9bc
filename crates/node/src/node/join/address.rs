//! Join addresses, with which any number of volunteers apply to a host, and their codes.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, random_bytes};
use neuroshard_base::files;
use neuroshard_diloco::genesis::is_plain_name;

use super::invitation::Invitation;
use crate::node::Error;
use crate::node::request::encode;

/// Where and how to apply for a place. Text form: the host's addresses with commas between them,
/// a slash, and the other fields with a checksum in base 32.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAddress {
    /// Where the host can be reached.
    pub addresses: Vec<NodeAddress>,
    /// The host's node key.
    pub host: PeerId,
    /// Hash of the genesis file.
    pub federation: Hash,
    /// A random number that the host can revoke.
    pub code: [u8; 12],
}

/// A text is not a [`JoinAddress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a complete join address (HOST:PORT/ and 128 characters); `neuroshard federation invite \
     --volunteers` prints one"
)]
pub struct JoinAddressError;

impl JoinAddress {
    /// The handshake is that of an invitation, whose ID is the hash of the code.
    pub(super) fn to_invitation(&self) -> Invitation {
        Invitation {
            federation: self.federation,
            id: code_id(&self.code),
            expires: u64::MAX,
            addresses: self.addresses.clone(),
            relays: Vec::new(),
            pass: None,
        }
    }

    fn token(&self) -> String {
        let fields = encode(&(self.host, self.federation, self.code));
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
            let (host, federation, code) =
                borsh::from_slice(bytes.split_last_chunk::<4>()?.0).ok()?;
            let parsed = Self { addresses, host, federation, code };
            (parsed.token() == token && NodeAddress::are_bounded(&parsed.addresses))
                .then_some(parsed)
        };
        parse().ok_or(JoinAddressError)
    }
}

/// A host's valid codes: one file each in its node's directory, with a name of the operator's.
#[derive(Clone, Debug)]
pub struct JoinCodes {
    dir: PathBuf,
}

impl JoinCodes {
    /// The codes of the node in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.join("codes") }
    }

    /// The code with this name, which is created if there is none.
    pub fn get_or_create(&self, name: &str) -> Result<[u8; 12], Error> {
        let path = self.path(name)?;
        if let Some(code) = files::read(&path)?.and_then(|bytes| bytes.try_into().ok()) {
            return Ok(code);
        }
        let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
        let code: [u8; 12] = std::array::from_fn(|index| random[index]);
        files::create_dir(&self.dir, 0o700)?;
        files::replace_private(&path, &code)?;
        Ok(code)
    }

    /// Revokes a code. Its applicants leave the line; seated volunteers keep their places.
    pub fn revoke(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name)?;
        if !files::exists(&path) {
            return Err(Error::UnknownCode(name.into()));
        }
        Ok(std::fs::remove_file(&path).map_err(files::Error::new("remove", &path))?)
    }

    /// The IDs by which requests name the codes. An unreadable code admits nobody.
    pub(crate) fn ids(&self) -> Vec<Hash> {
        let names = files::list_names(&self.dir).unwrap_or_default();
        let codes = names.iter().filter_map(|name| files::read(&self.dir.join(name)).ok()?);
        codes.filter_map(|code| Some(code_id(&code.try_into().ok()?))).collect()
    }

    fn path(&self, name: &str) -> Result<PathBuf, Error> {
        is_plain_name(name).then(|| self.dir.join(format!("{name}.code"))).ok_or(Error::CodeName)
    }
}

fn code_id(code: &[u8; 12]) -> Hash {
    Hash(blake3::hash(code).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_round_trips_and_detects_truncation_and_typos() {
        let addresses =
            ["example.org:4919", "tcp://[2001:db8::7]:443"].map(|it| it.parse().unwrap());
        let address = JoinAddress {
            addresses: addresses.into(),
            host: PeerId([1; 32]),
            federation: Hash([2; 32]),
            code: [3; 12],
        };
        let text = address.to_string();
        assert_eq!(text.parse(), Ok(address));
        for end in 0..text.len() {
            assert!(text[..end].parse::<JoinAddress>().is_err(), "{end}");
        }
        assert!(text.replace("/aea", "/afa").parse::<JoinAddress>().is_err());
    }
}
