//! Floods a QUIC port on the loopback interface with handshakes. The example `flood` shares it.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use iroh::endpoint::presets;
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode, SecretKey, TransportAddr};
use neuroshard_base::crypto::{PeerId, random_bytes};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

/// How far a flooder takes its handshakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It reads no reply, like a sender that forges its address.
    Silent,
    /// It answers retries, and nothing else.
    Retries,
    /// It completes handshakes with ever new keys, and sends as much as each connection takes.
    Complete,
}

/// A flood from one address.
#[derive(Clone, Debug)]
pub struct Flood {
    pub mode: Mode,
    pub from: IpAddr,
    pub victim: SocketAddr,
    pub key: PeerId,
    /// The ALPN name.
    pub protocol: Vec<u8>,
    /// The rate of first packets, except in [`Mode::Complete`], which goes as fast as it may.
    pub bits_per_second: f64,
    pub counts: Arc<Counts>,
}

/// What has happened so far.
#[derive(Debug, Default)]
pub struct Counts {
    pub sent_bytes: AtomicUsize,
    /// Handshakes that the flooder has begun.
    pub attempts: AtomicUsize,
    pub retries: AtomicUsize,
    /// Handshakes for which the victim has created a connection.
    pub accepted: AtomicUsize,
}

impl Flood {
    /// Floods until it is dropped.
    pub async fn run(self) {
        assert!(self.victim.ip().is_loopback(), "only for tests on this machine");
        match self.mode {
            Mode::Silent | Mode::Retries => self.send_first_packets().await,
            Mode::Complete => {
                let workers = (0..WORKERS).map(|_| self.clone().complete_handshakes());
                JoinSet::from_iter(workers).join_all().await;
            }
        }
    }

    /// Stands between a real client and the victim. Making a first packet costs more than rejecting
    /// it, so this repeats recent ones to reach its rate.
    async fn send_first_packets(&self) {
        let client = self.endpoint().await;
        let inner = UdpSocket::bind((self.from, 0)).await.unwrap();
        let outer = UdpSocket::bind((self.from, 0)).await.unwrap();
        let through_us = self.address(inner.local_addr().unwrap());
        let mut packets = VecDeque::<Vec<u8>>::new();
        let [mut forwarded, mut answered] = [BTreeSet::new(), BTreeSet::new()];
        let [mut request, mut reply] = [[0; 2048]; 2];
        let mut attempts = JoinSet::new();
        let mut ticks = interval(TICK);
        let start = Instant::now();
        let mut sent_bytes = 0;
        loop {
            tokio::select! {
                Ok(length) = inner.recv(&mut request) => {
                    let packet = &request[..length];
                    if packet[0] & KIND == INITIAL && forwarded.insert(connection_ids(packet)) {
                        packets.push_front(packet.to_vec());
                        packets.truncate(RECENT_PACKETS);
                    }
                }
                Ok(length) = outer.recv(&mut reply) => {
                    let packet = &reply[..length];
                    if packet[0] & KIND == RETRY {
                        add(&self.counts.retries, 1);
                        if self.mode == Mode::Retries {
                            _ = inner.send_to(packet, client.bound_sockets()[0]).await;
                        }
                    } else if packet[0] & KIND == INITIAL && length >= PADDED_BYTES {
                        add(&self.counts.accepted, answered.insert(connection_ids(packet)).into());
                    }
                }
                _ = ticks.tick() => {
                    while attempts.try_join_next().is_some() {}
                    attempts.spawn(self.clone().attempt(client.clone(), through_us.clone()));
                    let due = start.elapsed().as_secs_f64() * self.bits_per_second / 8.0;
                    while (sent_bytes as f64) < due && let Some(packet) = packets.pop_front() {
                        _ = outer.send_to(&packet, self.victim).await;
                        sent_bytes += packet.len();
                        add(&self.counts.sent_bytes, packet.len());
                        packets.push_back(packet);
                    }
                }
            }
        }
    }

    async fn attempt(self, client: Endpoint, to: EndpointAddr) {
        add(&self.counts.attempts, 1);
        _ = timeout(PATIENCE, client.connect(to, &self.protocol)).await;
    }

    async fn complete_handshakes(self) {
        let mut open = JoinSet::new();
        loop {
            let client = self.endpoint().await;
            let connection = loop {
                add(&self.counts.attempts, 1);
                let attempt = client.connect(self.address(self.victim), &self.protocol);
                match timeout(PATIENCE, attempt).await {
                    Ok(Ok(connection)) => break connection,
                    _ => sleep(TICK).await,
                }
            };
            add(&self.counts.accepted, 1);
            let counts = self.counts.clone();
            while open.try_join_next().is_some() {}
            // Nobody reads these streams, so their bytes stay in the victim's buffers.
            open.spawn(async move {
                let _client = client;
                while let Ok(mut stream) = connection.open_uni().await {
                    let mut room = 1 << 20;
                    while room > 0
                        && let Ok(bytes) = stream.write(&[0; 1 << 14]).await
                    {
                        add(&counts.sent_bytes, bytes);
                        room -= bytes.min(room);
                    }
                }
            });
        }
    }

    fn address(&self, socket: SocketAddr) -> EndpointAddr {
        let id = EndpointId::from_bytes(&self.key.0).unwrap();
        EndpointAddr::from_parts(id, [TransportAddr::Ip(socket)])
    }

    /// A client with a new key. It offers only X25519, so that the victim signs at once.
    async fn endpoint(&self) -> Endpoint {
        let mut tls = Arc::unwrap_or_clone(iroh::tls::default_provider());
        tls.kx_groups.retain(|group| u16::from(group.name()) == X25519);
        let builder = Endpoint::builder(presets::Minimal).crypto_provider(Arc::new(tls));
        let builder = builder.secret_key(SecretKey::from_bytes(&random_bytes().unwrap()));
        let builder = builder.relay_mode(RelayMode::Disabled).clear_ip_transports();
        builder.bind_addr(SocketAddr::new(self.from, 0)).unwrap().bind().await.unwrap()
    }
}

fn add(counter: &AtomicUsize, count: usize) {
    counter.fetch_add(count, Ordering::Relaxed);
}

/// The two connection IDs of a long header, each after its length (RFC 9000, section 17.2).
fn connection_ids(packet: &[u8]) -> Vec<u8> {
    let second = 6 + usize::from(packet[5]);
    packet[5..=second + usize::from(packet[second])].to_vec()
}

/// The bits of a packet's first byte that tell its kind.
const KIND: u8 = 0xb0;
const INITIAL: u8 = 0x80;
const RETRY: u8 = 0xb0;
/// A server's reply has this size if it continues the handshake, and less if it refuses.
const PADDED_BYTES: usize = 1200;
const X25519: u16 = 0x001d;
const RECENT_PACKETS: usize = 1000;
/// A new handshake begins with every tick.
const TICK: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_millis(300);
const WORKERS: usize = 16;
