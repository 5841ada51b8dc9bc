//! Opens a link to a relay, directly or through the HTTP proxy that the environment names.

use std::io;
use std::net::SocketAddr;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{HANDSHAKE_TIMEOUT, LinkTls, RelayPass};
use crate::p2p::identify::explain_tls_error;
use crate::p2p::names::Resolver;

/// Opens links to relays.
#[derive(Debug)]
pub(in crate::p2p) struct RelayDialer {
    tls: LinkTls,
    /// The first frame of every link.
    hello: Vec<u8>,
    /// `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`. Its `Debug` omits the password.
    proxies: Matcher,
}

impl RelayDialer {
    pub(in crate::p2p) fn new(tls: LinkTls, pass: Option<RelayPass>) -> Self {
        // Writing to memory cannot fail for this type.
        let pass = borsh::to_vec(&pass).unwrap_or_default();
        let hello = [&(pass.len() as u16).to_le_bytes()[..], &pass].concat();
        Self { tls, hello, proxies: Matcher::from_env() }
    }

    /// Connects to the relay of the node `id`, at whichever of its addresses answers first.
    pub(in crate::p2p) async fn connect(
        &self,
        resolver: &Resolver,
        id: PeerId,
        addresses: &[NodeAddress],
    ) -> io::Result<impl AsyncRead + AsyncWrite + use<>> {
        let by_proxy = match self.race(resolver, id, addresses, true).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        // Many proxies allow only port 443, and no host on their own campus.
        let direct = self.race(resolver, id, addresses, false).await;
        direct.map_err(|direct| {
            by_proxy.or(direct).unwrap_or_else(|| io::Error::other("its name does not resolve"))
        })
    }

    /// Tries all addresses at once. Fails with the error of the first, or `None` if none was tried.
    async fn race(
        &self,
        resolver: &Resolver,
        id: PeerId,
        addresses: &[NodeAddress],
        is_proxied: bool,
    ) -> Result<impl AsyncRead + AsyncWrite + use<>, Option<io::Error>> {
        let mut attempts = JoinSet::new();
        let mut errors = Vec::new();
        for (index, to) in addresses.iter().enumerate() {
            let uri = format!("https://{}", to.authority()).parse::<Uri>().ok();
            let proxy = uri.filter(|_| is_proxied).and_then(|uri| self.proxies.intercept(&uri));
            let sockets = match &proxy {
                None if is_proxied => continue,
                None => resolver.resolve(std::slice::from_ref(to)).await,
                Some(proxy) => locate_proxy(resolver, proxy).await.unwrap_or_else(|error| {
                    errors.push((index, error));
                    Vec::new()
                }),
            };
            for socket in sockets {
                let open = timeout(HANDSHAKE_TIMEOUT, open(socket, proxy.clone(), to.clone()));
                attempts.spawn(async move { (index, open.await) });
            }
        }
        // Only one TLS handshake at a time, because a relay keeps few links per key.
        while let Some(Ok((index, opened))) = attempts.join_next().await {
            let link = async {
                let stream = opened.map_err(|_| io::Error::other("no answer"))??;
                let tls = self.tls.connect(stream, addresses[index].host(), id);
                let mut stream =
                    timeout(HANDSHAKE_TIMEOUT, tls).await?.map_err(explain_tls_error)?;
                stream.write_all(&self.hello).await?;
                stream.flush().await?;
                Ok(stream)
            };
            match link.await {
                Ok(stream) => return Ok(stream),
                Err(error) => errors.push((index, error)),
            }
        }
        let way = if is_proxied { " through HTTPS_PROXY" } else { "" };
        let first = errors.into_iter().min_by_key(|(index, _)| *index);
        Err(first.map(|(at, error)| {
            io::Error::new(error.kind(), format!("{}{way}: {error}", addresses[at]))
        }))
    }
}

async fn locate_proxy(resolver: &Resolver, proxy: &Intercept) -> io::Result<Vec<SocketAddr>> {
    let uri = proxy.uri();
    let host = uri.host().unwrap_or_default();
    let port = uri.port_u16().unwrap_or(80);
    let (Some("http"), Ok(address)) = (uri.scheme_str(), format!("{host}:{port}").parse()) else {
        return Err(io::Error::other("only http://[USER:PASSWORD@]HOST:PORT is supported"));
    };
    let sockets = resolver.resolve(&[address]).await;
    match sockets.is_empty() {
        true => Err(io::Error::other(format!("cannot resolve {host}"))),
        false => Ok(sockets),
    }
}

/// Connects to `socket`, and if that is a proxy, through it to `to`. The proxy resolves the name.
async fn open(
    socket: SocketAddr,
    proxy: Option<Intercept>,
    to: NodeAddress,
) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(socket).await?;
    stream.set_nodelay(true)?;
    let Some(proxy) = proxy else { return Ok(stream) };
    let to = to.authority();
    let mut request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n");
    if let Some(credentials) = proxy.basic_auth().and_then(|value| value.to_str().ok()) {
        request += &format!("Proxy-Authorization: {credentials}\r\n");
    }
    stream.write_all((request + "\r\n").as_bytes()).await?;
    read_proxy_response(&mut stream).await?;
    Ok(stream)
}

/// Reads an HTTP proxy's response to `CONNECT`, and fails unless it has opened the tunnel.
pub async fn read_proxy_response(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut head = Vec::new();
    // Byte by byte, because the tunnel follows.
    while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_HEAD_BYTES {
        head.push(stream.read_u8().await?);
    }
    let status = String::from_utf8_lossy(&head).split_whitespace().nth(1).map(str::parse::<u16>);
    let refusal = match status {
        Some(Ok(200..300)) => return Ok(()),
        Some(Ok(407)) => "the proxy needs a valid user and password in that URL (407)".to_owned(),
        Some(Ok(403)) => "the proxy forbids this host or port (403)".to_owned(),
        Some(Ok(status)) => format!("the proxy answers {status}"),
        _ => "that is not an HTTP proxy".to_owned(),
    };
    Err(io::Error::other(refusal))
}

const MAX_HEAD_BYTES: usize = 16 << 10;
