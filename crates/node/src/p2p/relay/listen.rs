//! The relay's TCP port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_http::slots::Slots;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{HANDSHAKE_TIMEOUT, LinkTls, RelayPass, Switch};
use crate::p2p::listener::{Caller, Decision, HandshakeFilter};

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
    filter: Arc<HandshakeFilter>,
) {
    let mut links = JoinSet::new();
    let pending = Slots::new(MAX_HANDSHAKES);
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            // For example, too many open files.
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let address = address.ip();
        let Decision::Accept(ticket) = filter.decide(Caller::Tcp(address), Instant::now()) else {
            continue;
        };
        let slot = pending.take(ticket.source());
        let tls = tls.clone();
        let switch = switch.clone();
        let filter = filter.clone();
        while links.try_join_next().is_some() {}
        links.spawn(async move {
            let handshake = timeout(HANDSHAKE_TIMEOUT, async {
                stream.set_nodelay(true)?;
                let (id, mut stream) = tls.accept(stream).await?;
                io::Result::Ok((id, RelayPass::read(&mut stream, federation).await?, stream))
            });
            if let Some(Ok(Ok((id, pass, stream)))) = slot.run(handshake).await {
                filter.complete(ticket, id);
                switch.run_client(id, address, pass, stream).await;
            }
        });
    }
}

/// Unauthenticated connections at a time.
const MAX_HANDSHAKES: usize = 64;
const BACKLOG: u32 = 128;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
