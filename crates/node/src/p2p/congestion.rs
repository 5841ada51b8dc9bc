//! Congestion control: BBRv3, which unlike CUBIC tolerates packet loss, with two workarounds.
//!
//! noq 1.6 cannot end one application-limited phase and begin the next on the same ACK. It
//! therefore takes every other heartbeat for a measurement of the link, and paces the next large
//! transfer at a few kB/s. Remove that part when the control in the test below fails.
//!
//! BBR also sizes its window by the shortest round trip. Between busy hosts on one LAN, the usual
//! one is a hundred times longer, and transfers crawl. So on such a path the window and the pacing
//! rate have a floor, while nothing is lost.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use noq_proto::RttEstimator;
use noq_proto::congestion::{Bbr3Config, Controller, ControllerFactory, ControllerMetrics};

/// Builds the controller of each path.
pub(super) struct BbrFactory;

impl ControllerFactory for BbrFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::new(Bbr3Config::default()).build(now, mtu);
        Box::new(Bbr { inner, floor_rtt: None, last_loss: None })
    }
}

#[derive(Debug)]
struct Bbr {
    inner: Box<dyn Controller>,
    /// The smoothed round-trip time, while the floor applies.
    floor_rtt: Option<Duration>,
    last_loss: Option<Instant>,
}

macro_rules! forward {
    ($($name:ident($($arg:ident: $type:ty),*);)*) => {
        $(fn $name(&mut self, $($arg: $type),*) { self.inner.$name($($arg),*) })*
    };
}

impl Controller for Bbr {
    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, last: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, last);
        if app_limited {
            self.inner.on_end_acks(now, in_flight, app_limited, last);
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        pn: u64,
        limited: bool,
        rtt: &RttEstimator,
    ) {
        self.inner.on_ack(now, sent, bytes, pn, limited, rtt);
        let is_lossless = self.last_loss.is_none_or(|lost| now - lost > LOSS_MEMORY);
        self.floor_rtt = (is_lossless && rtt.min() < LAN_RTT).then(|| rtt.get().max(LAN_RTT));
    }

    fn on_packet_lost(&mut self, bytes: u16, pn: u64, now: Instant) {
        self.inner.on_packet_lost(bytes, pn, now);
        self.floor_rtt = None;
        self.last_loss = Some(now);
    }

    forward! {
        on_sent(now: Instant, bytes: u64, pn: u64);
        on_packet_sent(now: Instant, bytes: u16, pn: u64);
        on_cwnd_limited();
        on_congestion_event(now: Instant, sent: Instant, long: bool, ecn: bool, lost: u64, pn: u64);
        on_spurious_congestion_event();
        on_mtu_update(mtu: u16);
        on_ack_frequency_update(threshold: u64, delay: Duration);
    }

    fn window(&self) -> u64 {
        self.inner.window().max(self.floor_rtt.map_or(0, |_| FLOOR_BYTES))
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        if let Some(rtt) = self.floor_rtt {
            let floor = (FLOOR_BYTES as f64 / rtt.as_secs_f64()) as u64;
            metrics.congestion_window = self.window();
            metrics.pacing_rate = metrics.pacing_rate.map(|rate| rate.max(floor));
        }
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { inner: self.inner.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self.inner.into_any()
    }
}

const FLOOR_BYTES: u64 = 64 << 10;
/// A path whose shortest round trip is below this is within a LAN.
const LAN_RTT: Duration = Duration::from_millis(5);
const LOSS_MEMORY: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::mem::take;
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};
    use std::num::NonZero;

    use neuroshard_base::crypto::SigningKey;
    use noq_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
    use noq_proto::{
        ClientConfig, Connection, DatagramEvent, Dir, Endpoint, FourTuple, ServerConfig,
        TransportConfig,
    };

    use super::*;
    use crate::p2p::relay::LinkTls;

    #[test]
    fn heartbeats_do_not_slow_down_the_next_transfer() {
        let seconds = |mut link: Link| {
            for _ in 0..30 {
                link.send(30);
                link.pass(1000);
            }
            link.send(2 << 20)
        };
        let ours = seconds(Link::new(Arc::new(BbrFactory), DELAY));
        let control = seconds(Link::new(Arc::new(Bbr3Config::default()), DELAY));
        println!("2 MiB take {ours:.1} s, and {control:.1} s without the workaround");
        assert!(ours < 1.0 && control > 2.0);
    }

    #[test]
    fn scheduling_delays_do_not_collapse_the_window() {
        let seconds = |mut link: Link| {
            link.longest_stall_ms = 100;
            link.send(2 << 20)
        };
        let ours = seconds(Link::new(Arc::new(BbrFactory), Duration::ZERO));
        let control = seconds(Link::new(Arc::new(Bbr3Config::default()), Duration::ZERO));
        println!("2 MiB take {ours:.1} s, and {control:.1} s without the floor");
        assert!(ours < 15.0 && control > 30.0);
    }

    /// Two real QUIC state machines on a virtual clock. The link has 100 Mbit/s.
    struct Link {
        now: Instant,
        /// Each end loses its CPU at random, for up to this long.
        longest_stall_ms: u64,
        stalled_until: [Instant; 2],
        random: u64,
        /// One way.
        delay: Duration,
        ends: [(Endpoint, Option<Connection>); 2],
        /// By sender: the datagrams on their way, with their arrival times.
        wires: [VecDeque<(Instant, Vec<u8>)>; 2],
    }

    const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
    const DELAY: Duration = Duration::from_millis(20);

    impl Link {
        fn new(factory: Arc<dyn ControllerFactory + Send + Sync>, delay: Duration) -> Self {
            let tls = LinkTls::new(&SigningKey::from_secret(&[1; 32]), vec![1]).unwrap();
            let mut transport = TransportConfig::default();
            transport.congestion_controller_factory(factory);
            let mut client =
                ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls.client).unwrap()));
            client.transport_config(Arc::new(transport));
            let server = Arc::new(QuicServerConfig::try_from(tls.server).unwrap());
            let server = Arc::new(ServerConfig::with_crypto(server));
            let mut ends =
                [None, Some(server)].map(|it| (Endpoint::new(Arc::default(), it, false), None));
            let now = Instant::now();
            ends[0].1 = Some(ends[0].0.connect(now, client, PEER, "peer").unwrap().1);
            let mut link = Self {
                now,
                delay,
                longest_stall_ms: 0,
                stalled_until: [now; 2],
                random: 1,
                ends,
                wires: Default::default(),
            };
            link.pass(500);
            link
        }

        fn pass(&mut self, milliseconds: usize) {
            for side in (0..2 * milliseconds).map(|turn| turn % 2) {
                self.now += Duration::from_micros(500);
                let now = self.now;
                if now < self.stalled_until[side] {
                    continue;
                }
                self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1);
                if self.random >> 63 == 0 {
                    let stall_ms = (self.random >> 32) % (self.longest_stall_ms + 1);
                    self.stalled_until[side] = now + Duration::from_millis(stall_ms);
                }

                let (endpoint, connection) = &mut self.ends[side];
                let mut buffer = vec![];
                let due = self.wires[1 - side].partition_point(|(at, _)| *at <= now);
                for (_, bytes) in self.wires[1 - side].drain(..due) {
                    let path = FourTuple::new(PEER, None);
                    match endpoint.handle(now, path, None, bytes[..].into(), &mut buffer) {
                        Some(DatagramEvent::NewConnection(new)) => {
                            *connection =
                                Some(endpoint.accept(new, now, &mut buffer, None).unwrap().1);
                        }
                        Some(DatagramEvent::ConnectionEvent(_, event)) => {
                            connection.as_mut().unwrap().handle_event(event);
                        }
                        _ => {}
                    }
                }
                let (Some(connection), wire) = (connection, &mut self.wires[side]) else {
                    continue;
                };
                connection.handle_timeout(now);
                while connection.poll_transmit(now, NonZero::<usize>::MIN, &mut buffer).is_some() {
                    let bytes = take(&mut buffer);
                    let free = wire.back().map_or(now, |it| it.0);
                    let duration = Duration::from_micros(8 * bytes.len() as u64 / 100);
                    wire.push_back((free.max(now + self.delay) + duration, bytes));
                }
            }
        }

        /// The seconds until `bytes` have arrived.
        fn send(&mut self, bytes: usize) -> f64 {
            let begun = self.now;
            let data = vec![0; bytes];
            let mut sent = 0;
            let mut received = 0;
            let id = self.ends[0].1.as_mut().unwrap().streams().open(Dir::Uni).unwrap();
            while received < bytes {
                let [from, to] = self.ends.each_mut().map(|end| end.1.as_mut().unwrap());
                sent += from.send_stream(id).write(&data[sent..]).unwrap_or(0);
                if sent == bytes {
                    _ = from.send_stream(id).finish();
                }
                if let Ok(mut chunks) = to.recv_stream(id).read(true) {
                    while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
                        received += chunk.bytes.len();
                    }
                    _ = chunks.finalize();
                }
                self.pass(1);
            }
            (self.now - begun).as_secs_f64()
        }
    }
}
