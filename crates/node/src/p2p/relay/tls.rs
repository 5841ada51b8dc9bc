//! TLS 1.3 for links. As in QUIC, both sides prove their node's key (raw public keys, RFC 7250), so
//! nobody needs a certificate.

use std::io;
use std::sync::Arc;

use neuroshard_base::crypto::{PeerId, SigningKey};
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::AlwaysResolvesClientRawPublicKeys;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::p2p::endpoint::{crypto_provider, tls_signer};

/// The TLS settings of both ends of a link.
#[derive(Clone, Debug)]
pub(in crate::p2p) struct LinkTls {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
}

impl LinkTls {
    /// `protocol` is the ALPN name.
    pub(in crate::p2p) fn new(key: &SigningKey, protocol: Vec<u8>) -> Result<Self, Error> {
        let provider = crypto_provider();
        let signer = tls_signer(key)?;
        let public = [&PUBLIC_PREFIX[..], &key.public_key().0].concat();
        let key = Arc::new(CertifiedKey::new(vec![public.into()], signer));
        let verifier = Arc::new(AnyKey(provider.signature_verification_algorithms));
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
                key.clone(),
            )));
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)));
        client.alpn_protocols = vec![protocol.clone()];
        server.alpn_protocols = vec![protocol];
        // No resumption: every link proves both keys.
        server.send_tls13_tickets = 0;
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }

    /// Fails unless the server at `host` has the key `id`.
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        host: &str,
        id: PeerId,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(self.client.clone()).connect(name, stream).await;
        let stream = stream.map_err(|error| {
            io::Error::other(format!("not a relay, or a firewall intercepts TLS ({error})"))
        })?;
        match peer_id(stream.get_ref().1)? == id {
            true => Ok(stream),
            false => Err(io::Error::other("the relay there has another key")),
        }
    }

    /// Also returns the client's key.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(PeerId, server::TlsStream<TcpStream>)> {
        let stream = TlsAcceptor::from(self.server.clone()).accept(stream).await?;
        Ok((peer_id(stream.get_ref().1)?, stream))
    }
}

fn peer_id(connection: &CommonState) -> io::Result<PeerId> {
    let key = connection.peer_certificates().and_then(<[_]>::first);
    key.and_then(raw_key).ok_or_else(|| io::Error::other("the peer has no Ed25519 key"))
}

/// The Ed25519 key that a peer has presented instead of a certificate.
pub(in crate::p2p) fn raw_key(presented: &CertificateDer<'_>) -> Option<PeerId> {
    presented.strip_prefix(&PUBLIC_PREFIX)?.try_into().ok().map(PeerId)
}

/// Checks that the peer holds the key that it presents. [`peer_id`] tells which that is.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

/// The methods that both verifier traits have.
macro_rules! verify_raw_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.0)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    verify_raw_signatures!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for AnyKey {
    verify_raw_signatures!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}

/// The DER before an Ed25519 public key (RFC 8410).
const PUBLIC_PREFIX: [u8; 12] = *b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
