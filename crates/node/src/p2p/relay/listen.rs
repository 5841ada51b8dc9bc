//! The relay's TCP port.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::{HANDSHAKE_TIMEOUT, LinkTls, RelayPass, Switch};
use crate::crypto::Hash;

/// Opens the port. `[::]` means IPv4 and IPv6, or only IPv4 on a host without IPv6.
pub(in crate::p2p) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => match TcpSocket::new_v6() {
            Ok(socket) => {
                rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
                socket
            }
            Err(_) if address.ip().is_unspecified() => {
                return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
            }
            Err(error) => return Err(error),
        },
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts links. Never returns; dropping it ends them.
pub(in crate::p2p) async fn serve(
    listener: TcpListener,
    tls: LinkTls,
    federation: Hash,
    switch: Arc<Switch>,
) {
    let (mut handshakes, mut links) = (JoinSet::new(), JoinSet::new());
    let mut pending = VecDeque::<AbortHandle>::new();
    let handshake = move |stream: TcpStream| {
        let tls = tls.clone();
        timeout(HANDSHAKE_TIMEOUT, async move {
            stream.set_nodelay(true)?;
            let (id, mut stream) = tls.accept(stream).await?;
            io::Result::Ok((id, RelayPass::read(&mut stream, federation).await?, stream))
        })
    };
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    // The oldest gives way, so that idle connections lock nobody out.
                    pending.retain(|task| !task.is_finished());
                    pending.push_back(handshakes.spawn(handshake(stream)));
                    let excess = pending.len().saturating_sub(MAX_HANDSHAKES);
                    pending.drain(..excess).for_each(|task| task.abort());
                }
                // Such as too many open files.
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
            Some(ended) = handshakes.join_next() => if let Ok(Ok(Ok((id, pass, stream)))) = ended {
                let switch = switch.clone();
                links.spawn(async move { switch.run_client(id, pass, stream).await });
            },
            Some(_) = links.join_next() => {}
        }
    }
}

/// Unauthenticated connections at a time.
const MAX_HANDSHAKES: usize = 64;
const BACKLOG: u32 = 128;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
