//! Floods of handshakes. The victim is a process of its own, so that its memory can be measured.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_node::p2p::{Config, IncomingRequest, PeerAddress};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::flooder::{Counts, Flood, Mode};
use super::{MIB, Node, connect, protocol, raw_endpoint, wait_until};

/// Makes the test's process the victim. Its value is the address of the victim's only member.
const MEMBER_VARIABLE: &str = "NEUROSHARD_TEST_FLOOD_MEMBER";

fn key(number: u8) -> PeerId {
    SigningKey::from_secret(&[number; 32]).public_key()
}

/// A node that answers every request with a 7.
async fn start_server(listen: &str) -> Node {
    let (asked, mut requests) = mpsc::channel::<IncomingRequest>(1);
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            _ = request.response.send(vec![7]);
        }
    });
    let configure = |config: &mut Config| {
        config.listen = listen.parse().unwrap();
        config.requests = Some(asked);
    };
    Node::start_with(1, configure).await
}

/// Serves until the standard input is closed.
async fn be_victim(member: SocketAddr) {
    let node = start_server("127.0.0.1:0").await;
    node.network.set_members(&[PeerAddress { peer: key(2), addresses: vec![member.into()] }]);
    println!("\nport {}", node.network.port());
    _ = spawn_blocking(|| io::stdin().read(&mut [0])).await;
}

fn flood_of(mode: Mode, victim: SocketAddr, bits_per_second: f64, counts: &Arc<Counts>) -> Flood {
    let protocol = protocol("requests");
    let counts = counts.clone();
    Flood { mode, from: victim.ip(), victim, key: key(1), protocol, bits_per_second, counts }
}

struct Victim {
    process: Child,
    socket: SocketAddr,
}

impl Victim {
    fn start(member: &Node) -> Self {
        let mut process = Command::new(env::current_exe().unwrap())
            .args(["--exact", "--nocapture", "flood::floods_are_bounded_and_lock_nobody_out"])
            .env(MEMBER_VARIABLE, format!("127.0.0.1:{}", member.network.port()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.as_mut().unwrap()).lines();
        let port = lines.find_map(|line| line.unwrap().strip_prefix("port ")?.parse::<u16>().ok());
        Self { process, socket: ([127, 0, 0, 1], port.unwrap()).into() }
    }

    fn peak_bytes(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    }

    /// Whether a node gets a response. A busy machine may lose an attempt.
    async fn responds_to(&self, node: &Node) -> bool {
        let address = PeerAddress { peer: key(1), addresses: vec![self.socket.into()] };
        for _ in 0..3 {
            if node.network.ask(&address, b"?", 1).await == Ok(vec![7]) {
                return true;
            }
        }
        false
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_are_bounded_and_lock_nobody_out() {
    if let Ok(member) = env::var(MEMBER_VARIABLE) {
        return be_victim(member.parse().unwrap()).await;
    }
    // The member shares its IP address with the flooder.
    let member = Node::start(2).await;
    let newcomer = Node::start_with(3, |it| it.listen = ([127, 0, 0, 2], 0).into()).await;
    for mode in [Mode::Silent, Mode::Retries, Mode::Complete] {
        let victim = Victim::start(&member);
        assert!(victim.responds_to(&member).await);
        let before = victim.peak_bytes();
        let counts = Arc::<Counts>::default();
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        let start = Instant::now();
        let flood = JoinSet::from_iter([flood_of(mode, victim.socket, 10e6, &counts).run()]);
        while count(&counts.attempts) < 200 {
            assert!(start.elapsed() < Duration::from_secs(120), "{mode:?}: {counts:?}");
            sleep(Duration::from_millis(10)).await;
        }
        assert!(victim.responds_to(&member).await, "{mode:?} locks the member out");
        assert!(victim.responds_to(&newcomer).await, "{mode:?} locks another address out");
        drop(flood);

        let growth = victim.peak_bytes() - before;
        let seconds = start.elapsed().as_secs() as usize + 1;
        println!("{mode:?}: {counts:?}, {} KiB in {seconds} s", growth >> 10);
        let budget = if mode == Mode::Silent { 16 + 2 * seconds } else { 52 + 4 * seconds };
        assert!((1..=budget).contains(&count(&counts.accepted)), "{mode:?}");
        assert!(mode == Mode::Complete || count(&counts.retries) > 0, "{mode:?}");
        let window_bytes = count(&counts.accepted) * (128 << 10);
        assert!(mode != Mode::Complete || count(&counts.sent_bytes) <= window_bytes);
        assert!(growth < 20 * MIB, "{mode:?}");
    }
}

/// Each of the client's paths has another source address, as with IPv4 and IPv6.
#[tokio::test]
async fn a_client_with_two_paths_passes_a_retry() {
    let server = start_server("127.0.0.1:0").await;
    let victim = SocketAddr::from(([127, 0, 0, 1], server.network.port()));
    let counts = Arc::<Counts>::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(flood_of(Mode::Silent, victim, 1e6, &counts).run());
    wait_until("retries are demanded", || counts.retries.load(Ordering::Relaxed) > 0).await;
    for number in 2..8 {
        let client = Node::start(number).await;
        let client_socket = SocketAddr::from(([127, 0, 0, 1], client.network.port()));
        let mut addresses = Vec::new();
        for _ in 0..2 {
            let path = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            addresses.push(path.local_addr().unwrap().into());
            tasks.spawn(async move {
                let mut packet = [0; 2048];
                while let Ok((length, from)) = path.recv_from(&mut packet).await {
                    let to = if from == victim { client_socket } else { victim };
                    _ = path.send_to(&packet[..length], to).await;
                }
            });
        }
        let address = PeerAddress { peer: server.id, addresses };
        assert_eq!(client.network.ask(&address, b"?", 1).await, Ok(vec![7]));
    }
}

/// If closed connections stayed in the count, the cap of 184 would end this.
#[tokio::test]
async fn closed_connections_make_room_for_new_ones() {
    let server = start_server("127.0.0.1:0").await;
    let client = raw_endpoint(2, &[]).await;
    for _ in 0..200 {
        connect(&client, &server, b"neuroshard/identify").await.unwrap().closed().await;
    }
}
