//! Which program a peer runs, and why it cannot connect. All of this is only shown to the operator.

use std::io;
use std::time::Duration;

use iroh::endpoint::{ConnectError, ConnectingError, Connection, ConnectionError, VarInt};
use iroh::{Endpoint, EndpointAddr};
use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use tokio::time::timeout;
use tokio_rustls::rustls::{self, AlertDescription};

use super::endpoint::{IDENTIFY_PROTOCOL, VERSION};

/// The release of this program.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Why a connection could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// The peer has another genesis file or protocol version, as the text explains.
    #[error("it has another {0}")]
    Incompatible(String),
    #[error("{0}")]
    Failed(String),
}

/// Answers the identify protocol by closing the connection, so a stranger occupies nothing.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    /// Only a prefix of the genesis hash: all of it would let a stranger send requests.
    federation: String,
}

impl NodeIdentity {
    pub fn new(federation: Hash) -> Self {
        Self { federation: format!("{:.8}", federation.to_string()) }
    }

    /// Answers a connection of the identify protocol.
    pub(super) fn answer(&self, connection: &Connection) {
        let identity = format!("{RELEASE} {VERSION} {}", self.federation);
        connection.close(VarInt::from_u32(0), identity.as_bytes());
    }

    /// Why a connection has failed. If the peer has refused the protocol, asks what it runs.
    pub(super) async fn explain(
        &self,
        error: &ConnectError,
        endpoint: &Endpoint,
        peer: EndpointAddr,
    ) -> DialError {
        if !is_protocol_refused(error) {
            return DialError::Failed(one_line(error));
        }
        let ask = async {
            match endpoint.connect(peer, IDENTIFY_PROTOCOL).await.ok()?.closed().await {
                ConnectionError::ApplicationClosed(close) => {
                    self.compare(str::from_utf8(&close.reason).ok()?)
                }
                _ => None,
            }
        };
        timeout(ANSWER_TIMEOUT, ask).await.ok().flatten().unwrap_or_else(unknown_mismatch)
    }

    /// How a peer's identity differs from this one.
    pub fn compare(&self, identity: &str) -> Option<DialError> {
        let mut fields = identity.split(' ');
        let release = plain_word(fields.next()?)?;
        let version: u32 = fields.next()?.parse().ok()?;
        let federation = plain_word(fields.next()?)?;
        let own = &self.federation;
        Some(if version != VERSION {
            DialError::Incompatible(format!(
                "protocol version: {version} (neuroshard {release}), and this node {VERSION} \
                 (neuroshard {RELEASE}); install the same release on both"
            ))
        } else if federation != own {
            DialError::Incompatible(format!(
                "genesis file: federation {federation}, and this node {own}; all members need the \
                 same file"
            ))
        } else {
            DialError::Failed("it is not ready for this request".into())
        })
    }
}

/// Names the cause if a relay has refused the protocol. The kind is then `Unsupported`.
pub(super) fn explain_tls_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            io::Error::new(io::ErrorKind::Unsupported, unknown_mismatch())
        }
        _ => error,
    }
}

/// The error of a peer that refuses the protocol without saying why.
fn unknown_mismatch() -> DialError {
    let what = "genesis file or protocol version; compare the files and the releases";
    DialError::Incompatible(what.into())
}

/// Sends this program's release as a datagram, a few times because one can be lost.
pub(super) async fn send_release(connection: Connection) {
    for _ in 0..RELEASE_COPIES {
        if connection.send_datagram(RELEASE.into()).is_err()
            || timeout(ANSWER_TIMEOUT, connection.closed()).await.is_ok()
        {
            return;
        }
    }
}

/// Waits for the peer's [`send_release`], or for the end of the connection.
pub(super) async fn receive_release(connection: Connection) -> Option<String> {
    let datagram = connection.read_datagram().await.ok()?;
    plain_word(str::from_utf8(&datagram).ok()?).map(str::to_owned)
}

/// How the handshake has ended, if it has begun.
pub(super) fn handshake_error(error: &ConnectError) -> Option<&ConnectionError> {
    match error {
        ConnectError::Connecting {
            source: ConnectingError::ConnectionError { source, .. },
            ..
        } => Some(source),
        _ => None,
    }
}

fn is_protocol_refused(error: &ConnectError) -> bool {
    let Some(ConnectionError::ConnectionClosed(close)) = handshake_error(error) else {
        return false;
    };
    u64::from(close.error_code) == NO_APPLICATION_PROTOCOL
}

/// A peer's text, unless it could forge output.
fn plain_word(text: &str) -> Option<&str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || ".-+".contains(c));
    (is_plain && (1..=32).contains(&text.len())).then_some(text)
}

/// TLS alert 120 as a QUIC error (RFC 9001, section 4.8).
const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_COPIES: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_protocol_is_named_and_hostile_text_is_dropped() {
        let own = NodeIdentity::new(Hash([0; 32]));
        let newer = own.compare("9.1.0 999 00000000 more").unwrap().to_string();
        assert!(newer.contains("protocol version: 999 (neuroshard 9.1.0)"), "{newer}");
        assert_eq!(own.compare("\u{1b}[2J 999 00000000"), None);
    }
}
