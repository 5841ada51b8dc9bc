//! Small messages between members.
//!
//! Each message has its own QUIC stream, so neither packet loss nor a large message causes
//! head-of-line blocking. A connection carries messages in both directions, so a node behind a NAT
//! receives everything over its outbound connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use iroh::Endpoint;
use iroh::endpoint::{
    ConnectError, ConnectOptions, Connection, ConnectionError, ReadToEndError, RecvStream,
    WriteError,
};
use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Peer;
use super::blobs::BlobProvider;
use super::endpoint::{CloseReason, STREAMS, message_timeout, transport};
use super::identify::{NodeIdentity, handshake_error, receive_release, send_release};
use super::listener::widen;
use super::peer::describe;

/// What the tasks of all members share.
#[derive(Debug)]
pub(super) struct Messages {
    pub(super) endpoint: Endpoint,
    pub(super) own_id: PeerId,
    pub(super) protocol: Vec<u8>,
    pub(super) identity: NodeIdentity,
    pub(super) peer_timeout: Duration,
    /// The number of other members.
    pub(super) peers: AtomicUsize,
    pub(super) blobs: Arc<BlobProvider>,
    pub(super) max_message_bytes: usize,
    pub(super) inbox: mpsc::Sender<(PeerId, Vec<u8>)>,
}

impl Messages {
    fn timeout(&self) -> Duration {
        message_timeout(self.peer_timeout, self.peers.load(Ordering::Relaxed))
    }
}

/// Serves a connection for messages that a member has opened.
pub(super) async fn accept(messages: &Arc<Messages>, peer: Arc<Peer>, connection: Connection) {
    peer.set_reached_us();
    if !peer.is_guest.load(Ordering::Relaxed) {
        widen(&connection);
    }
    if welcome(&connection).await.is_ok() {
        receive(messages, &peer, connection).await;
    }
}

/// Reconnects to a peer whenever there is no connection. Never returns.
pub(super) async fn keep_connected(messages: Arc<Messages>, peer: Arc<Peer>) {
    let mut current = peer.current();
    // Of two nodes that start together, one waits, to avoid a duplicate connection.
    let mut pause = if messages.own_id < peer.id { Duration::ZERO } else { messages.timeout() / 2 };
    loop {
        if current.wait_for(Option::is_none).await.is_err() {
            return;
        }
        if timeout(pause, current.wait_for(Option::is_some)).await.is_ok() {
            pause = MIN_PAUSE;
            continue;
        }
        let address = peer.locate().await;
        let started = Instant::now();
        let limit = messages.timeout().max(CONNECT_TIMEOUT);
        let dial = async {
            let transport = transport(messages.timeout(), STREAMS).build();
            let options = ConnectOptions::new().with_transport_config(transport);
            let endpoint = &messages.endpoint;
            let dial = endpoint.connect_with_opts(address.clone(), &messages.protocol, options);
            Ok::<_, ConnectError>(dial.await?.await?)
        };
        match timeout(limit, dial).await {
            Ok(Ok(connection)) => match timeout(limit, connection.accept_uni()).await {
                Ok(Ok(_welcome)) => receive(&messages, &peer, connection).await,
                Ok(Err(reason)) => peer.set_error(describe(&reason)),
                Err(_) => peer.set_error("no answer".to_owned()),
            },
            // The handshake has reached the idle timeout.
            Ok(Err(error)) if handshake_error(&error) == Some(&ConnectionError::TimedOut) => {
                peer.set_error(peer.routes.note_silence(peer.id));
            }
            Ok(Err(error)) => {
                peer.set_dial_error(
                    &messages.identity.explain(&error, &messages.endpoint, address).await,
                );
            }
            Err(_) => peer.set_error(peer.routes.note_silence(peer.id)),
        }
        // Back off even if the peer accepts and closes immediately.
        pause = match started.elapsed() > MAX_PAUSE + limit {
            true => MIN_PAUSE,
            false => (pause * 2).clamp(MIN_PAUSE, MAX_PAUSE),
        };
    }
}

/// Opens an empty stream as an acknowledgement. The client's handshake succeeds even if it is then
/// rejected, so it must wait for this or lose messages.
async fn welcome(connection: &Connection) -> Result<(), WriteError> {
    Ok(connection.open_uni().await?.finish()?)
}

/// Sends the peer's queued messages. Never returns.
pub(super) async fn send_queued(messages: Arc<Messages>, peer: Arc<Peer>) {
    let mut current = peer.current();
    loop {
        if current.wait_for(Option::is_some).await.is_err() {
            return;
        }
        let message = peer.queue.next().await;

        // Unsent messages go over the next connection.
        loop {
            let Ok(connection) = current.wait_for(Option::is_some).await.map(|now| now.clone())
            else {
                return;
            };
            let Some(connection) = connection else { continue };
            messages.blobs.upload_limit.wait(message.len()).await;
            match send(&connection, &message).await {
                Ok(()) => peer.add_sent(message.len()),
                Err(WriteError::ConnectionLost(_)) => {
                    let lost = connection.stable_id();
                    let is_other = |now: &Option<Connection>| {
                        now.as_ref().is_none_or(|now| now.stable_id() != lost)
                    };
                    _ = current.wait_for(is_other).await;
                    continue;
                }
                Err(refused) => peer.set_error(one_line(&refused)),
            }
            break;
        }
    }
}

/// Blocks while the peer does not read.
async fn send(connection: &Connection, message: &[u8]) -> Result<(), WriteError> {
    let mut stream = connection.open_uni().await?;
    stream.write_all(message).await?;
    stream.finish()?;
    Ok(())
}

/// Passes the messages of a connection to the inbox and serves small blobs over it, until it ends.
///
/// A closed connection keeps its buffers while it is read. Without a deadline, a peer whose
/// messages have to wait could pile up such connections.
async fn receive(messages: &Arc<Messages>, peer: &Arc<Peer>, connection: Connection) {
    let deadline = async {
        connection.closed().await;
        sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = deadline => {}
        () = receive_all(messages, peer, connection.clone()) => {}
    }
}

async fn receive_all(messages: &Arc<Messages>, peer: &Arc<Peer>, connection: Connection) {
    let Some(attached) = peer.attach(&connection) else { return };
    let slots = Arc::new(Semaphore::new(MESSAGES_AT_ONCE));
    let mut reading = JoinSet::new();
    reading.spawn(messages.blobs.clone().serve(peer.clone(), connection.clone()));
    reading.spawn(send_release(connection.clone()));
    reading.spawn(note_release(peer.clone(), connection.clone()));
    // Backpressure: without a free slot no stream is accepted, and QUIC blocks the peer.
    while let Ok(slot) = slots.clone().acquire_owned().await
        && let Ok(stream) = connection.accept_uni().await
    {
        while reading.try_join_next().is_some() {}
        let messages = messages.clone();
        let peer = peer.clone();
        let connection = connection.clone();
        reading.spawn(async move {
            receive_one(&messages, &peer, &connection, stream).await;
            drop(slot);
        });
    }
    drop(attached);
    // Messages that arrived completely are still delivered.
    while reading.join_next().await.is_some() {}
}

async fn note_release(peer: Arc<Peer>, connection: Connection) {
    if let Some(release) = receive_release(connection).await {
        peer.set_release(release);
    }
}

async fn receive_one(
    messages: &Messages,
    peer: &Peer,
    connection: &Connection,
    mut stream: RecvStream,
) {
    match read_message(messages, peer, &mut stream).await {
        Ok(message) => {
            peer.add_received(message.len());

            // Fails only if the node does not listen any more.
            _ = messages.inbox.send((peer.id, message)).await;
        }
        Err(ReadToEndError::TooLong) => {
            tracing::warn!("peer {} sent a message above the limit", peer.id);
            CloseReason::MESSAGE_TOO_LARGE.close(connection);
            peer.set_error("it sent a message above the limit".to_owned());
        }
        Err(ReadToEndError::Read(_)) => {}
    }
}

/// Charges the rate limits as the bytes arrive, because the sender may never finish the stream.
async fn read_message(
    messages: &Messages,
    peer: &Peer,
    stream: &mut RecvStream,
) -> Result<Vec<u8>, ReadToEndError> {
    peer.throttle(MESSAGE_COST_BYTES).await;
    let mut message = Vec::new();
    while let Some(part) = stream.read_chunk(PART_BYTES).await? {
        messages.blobs.download_limit.wait(part.len()).await;
        peer.throttle(part.len()).await;
        if message.len() + part.len() > messages.max_message_bytes {
            return Err(ReadToEndError::TooLong);
        }
        message.extend_from_slice(&part);
    }
    Ok(message)
}

const PART_BYTES: usize = 16 << 10;
/// What a guest is charged for a message besides its bytes.
const MESSAGE_COST_BYTES: usize = 256;
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the messages of a closed connection may wait for the rate limits and the inbox.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Concurrent incoming messages per connection, which bounds their memory.
const MESSAGES_AT_ONCE: usize = 8;
