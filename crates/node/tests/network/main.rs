//! Nodes that talk over QUIC on the loopback interface, some of them broken or hostile.

mod flood;
mod flooder;
mod invitations;
mod relay;
mod stalling;

use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bao_tree::io::outboard::PreOrderMemOutboard;
use bao_tree::io::sync::encode_ranges;
use bao_tree::{BlockSize, ChunkNum, ChunkRanges};
use iroh::endpoint::{Connection, ConnectionError, presets};
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode, SecretKey, TransportAddr};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_node::p2p::{
    BlobStore, Config, FetchError, Network, PeerAddress, PeerInfo, SendError,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const FEDERATION: Hash = Hash([7; 32]);
const MIB: usize = 1 << 20;

struct Node {
    id: PeerId,
    network: Network,
    received: mpsc::Receiver<(PeerId, Vec<u8>)>,
    _dir: TempDir,
}

impl Node {
    async fn start(number: u8) -> Self {
        Self::start_with(number, |_| {}).await
    }

    async fn start_with(number: u8, change: impl FnOnce(&mut Config)) -> Self {
        let dir = TempDir::new().unwrap();
        let (network, received) = start(number, dir.path(), change).await;
        Self { id: network.address().peer, network, received, _dir: dir }
    }

    fn peer(&self, id: PeerId) -> PeerInfo {
        self.network.peers().remove(&id).unwrap()
    }

    async fn add_blob(&self, bytes: &[u8]) -> Hash {
        self.network.blobs().add_bytes(bytes).unwrap().hash()
    }

    async fn next_message(&mut self) -> (PeerId, Vec<u8>) {
        timeout(Duration::from_secs(10), self.received.recv()).await.unwrap().unwrap()
    }
}

async fn start(
    number: u8,
    dir: &Path,
    change: impl FnOnce(&mut Config),
) -> (Network, mpsc::Receiver<(PeerId, Vec<u8>)>) {
    let mut config = Config::new(FEDERATION, "127.0.0.1:0".parse().unwrap());
    change(&mut config);
    let store = Arc::new(BlobStore::open(dir).unwrap());
    Network::start(config, &SigningKey::from_secret(&[number; 32]), store).await.unwrap()
}

fn introduce(nodes: &[&Node]) {
    let members: Vec<_> = nodes.iter().map(|node| node.network.address()).collect();
    for node in nodes {
        node.network.set_members(&members);
    }
}

async fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) -> Duration {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(10), "never: {what}");
        sleep(Duration::from_millis(10)).await;
    }
    start.elapsed()
}

/// Pseudorandom bytes.
fn blob(bytes: usize) -> Vec<u8> {
    let mut state = bytes as u64;
    let next = || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        Some((state >> 56) as u8)
    };
    std::iter::from_fn(next).take(bytes).collect()
}

/// A raw QUIC endpoint with its own key: a non-member, or a member that violates the protocol.
async fn raw_endpoint(number: u8, protocols: &[&str]) -> Endpoint {
    let protocols = protocols.iter().map(|name| protocol(name)).collect();
    let builder = Endpoint::builder(presets::Minimal).secret_key(SecretKey::from([number; 32]));
    let builder = builder.relay_mode(RelayMode::Disabled).alpns(protocols).clear_ip_transports();
    builder.bind_addr("127.0.0.1:0").unwrap().bind().await.unwrap()
}

fn protocol(name: &str) -> Vec<u8> {
    format!("neuroshard/{name}/25/{FEDERATION}").into_bytes()
}

fn address_of(endpoint: &Endpoint) -> PeerAddress {
    let addresses = endpoint.bound_sockets().into_iter().map(Into::into).collect();
    PeerAddress { peer: PeerId(*endpoint.id().as_bytes()), addresses }
}

async fn connect(from: &Endpoint, to: &Node, protocol: &[u8]) -> Result<Connection, String> {
    let sockets = [TransportAddr::Ip(to.network.address().addresses[0].socket().unwrap())];
    let id = EndpointId::from_bytes(&to.id.0).unwrap();
    from.connect(EndpointAddr::from_parts(id, sockets), protocol).await.map_err(|e| e.to_string())
}

/// Why the other side has closed a connection.
async fn refusal(connection: &Connection) -> String {
    match timeout(Duration::from_secs(5), connection.closed()).await.expect("not closed") {
        ConnectionError::ApplicationClosed(close) => {
            String::from_utf8_lossy(&close.reason).into_owned()
        }
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_transfer_messages_and_a_blob() {
    let mut nodes = Vec::new();
    for number in 1..=5 {
        nodes.push(Node::start(number).await);
    }
    introduce(&nodes.iter().collect::<Vec<_>>());
    for node in &nodes {
        node.network.broadcast(node.id.0.to_vec()).unwrap();
    }
    let ids: Vec<_> = nodes.iter().map(|node| node.id).collect();
    for node in &mut nodes {
        let mut senders = Vec::new();
        for _ in 0..4 {
            let (sender, message) = node.next_message().await;
            assert_eq!(message, sender.0);
            senders.push(sender);
        }
        senders.push(node.id);
        senders.sort();
        let mut all = ids.clone();
        all.sort();
        assert_eq!(senders, all);
    }

    let bytes = blob(3 * MIB + 12_345);
    let hash = nodes[0].add_blob(&bytes).await;
    // The last one gets it from all others.
    for i in 1..5 {
        let report = nodes[i].network.fetch(hash, bytes.len() as u64, &ids[..i]).await.unwrap();
        assert_eq!(report.received_bytes.values().sum::<u64>(), bytes.len() as u64);
        assert!(report.wrong.is_empty());
        assert!(nodes[i].network.blobs().read(hash).unwrap().unwrap() == bytes);
        assert_eq!(nodes[i].network.blobs().total_bytes(), bytes.len() as u64);
    }
    let mut info = nodes[1].peer(ids[0]);
    assert!(info.route.is_some() && info.round_trip.is_some() && info.connected_since.is_some());
    assert!(info.received_bytes > 32);

    let leaving = nodes.remove(0);
    leaving.network.shutdown().await;
    wait_until("the others know", || {
        info = nodes[0].peer(ids[0]);
        info.route.is_none()
    })
    .await;
    assert_eq!(info.last_error.unwrap(), "closed by the peer: the node is shutting down");
}

/// A node that can die silently.
struct OwnRuntime {
    runtime: Runtime,
    node: Node,
}

impl OwnRuntime {
    fn start(number: u8) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        // Slow, so that it is stopped in the middle.
        let slow = |config: &mut Config| {
            config.upload_bytes_per_second = NonZeroU64::new(8 * MIB as u64);
        };
        let started = runtime.spawn(Node::start_with(number, slow));
        let node = futures_block_on(started);
        Self { runtime, node }
    }

    /// Blocks the only thread of the runtime.
    fn freeze(&self) {
        self.runtime.spawn(async { std::thread::sleep(Duration::from_secs(20)) });
    }

    /// No task runs again, and no connection is closed.
    fn kill(self) {
        let Self { runtime, node } = self;
        std::mem::forget(node);
        runtime.shutdown_background();
    }
}

/// Waits in a thread that may belong to another runtime.
fn futures_block_on<T: Send + 'static>(task: tokio::task::JoinHandle<T>) -> T {
    let wait = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(task).unwrap()
    };
    std::thread::spawn(wait).join().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_completes_though_one_holder_dies_and_one_freezes() {
    let bytes = blob(12 * MIB);
    let killed = OwnRuntime::start(1);
    let frozen = OwnRuntime::start(2);
    let holder = Node::start(3).await;
    let node = Node::start(4).await;
    introduce(&[&killed.node, &frozen.node, &holder, &node]);
    let mut hash = Hash([0; 32]);
    for holder in [&killed.node, &frozen.node, &holder] {
        hash = holder.add_blob(&bytes).await;
    }
    let others = [killed.node.id, frozen.node.id];
    wait_until("both are connected", || others.iter().all(|id| node.peer(*id).route.is_some()))
        .await;

    // First only from those that will fail.
    let start = Instant::now();
    let network = &node.network;
    let fetch = network.fetch(hash, bytes.len() as u64, &others);
    assert!(timeout(Duration::from_millis(400), fetch).await.is_err());
    let holders = [others[0], others[1], holder.id];
    let fetch = network.fetch(hash, bytes.len() as u64, &holders);
    let stop = async {
        sleep(Duration::from_millis(20)).await;
        frozen.freeze();
        killed.kill();
        Instant::now()
    };
    let (report, stopped) = tokio::join!(fetch, stop);
    println!("fetched in {:?}: {:?}", start.elapsed(), report);
    assert!(report.unwrap().wrong.is_empty());
    assert!(network.blobs().read(hash).unwrap().unwrap() == bytes);
    // This waits for less than QUIC's default idle timeout of 30 s.
    wait_until("both are found dead", || others.iter().all(|id| node.peer(*id).route.is_none()))
        .await;
    println!("found dead after {:?}", stopped.elapsed());
    std::mem::forget(frozen);
}

#[derive(Clone, Copy, Debug)]
enum Attack {
    FlippedBit,
    MoreBytes,
    FewerBytes,
}

/// Serves corrupt responses to requests for ranges of `data`.
async fn misbehave(endpoint: Endpoint, data: Arc<Vec<u8>>, attack: Attack) {
    while let Some(incoming) = endpoint.accept().await {
        let Ok(connection) = incoming.await else { continue };
        let data = data.clone();
        tokio::spawn(async move {
            let tree = PreOrderMemOutboard::create(&data[..], BlockSize::from_chunk_log(4));
            while let Ok((mut send, mut receive)) = connection.accept_bi().await {
                let request = receive.read_to_end(56).await.unwrap();
                let number =
                    |at: usize| u64::from_le_bytes(request[at..at + 8].try_into().unwrap());
                let Range { start, end } = number(40)..number(48);
                let chunks = ChunkNum::full_chunks(start)..ChunkNum::chunks(end);
                let mut response = vec![0];
                encode_ranges(&data[..], &tree, &ChunkRanges::from(chunks), &mut response).unwrap();
                match attack {
                    Attack::FlippedBit => response[500_000] ^= 1,
                    Attack::MoreBytes => response.push(0),
                    Attack::FewerBytes => response.truncate(500_000),
                }
                _ = send.write_all(&response).await;
                _ = send.finish();
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_that_send_wrong_bytes_are_reported() {
    let bytes = Arc::new(blob(6 * MIB));
    let honest = Node::start(1).await;
    let node = Node::start(2).await;
    let mut members = vec![honest.network.address(), node.network.address()];
    let mut holders = vec![honest.id];
    for (number, kind) in [(3, Attack::FlippedBit), (4, Attack::MoreBytes), (5, Attack::FewerBytes)]
    {
        let endpoint = raw_endpoint(number, &["blobs"]).await;
        members.push(address_of(&endpoint));
        holders.push(address_of(&endpoint).peer);
        tokio::spawn(misbehave(endpoint, bytes.clone(), kind));
    }
    honest.network.set_members(&members);
    node.network.set_members(&members);
    let hash = honest.add_blob(&bytes).await;
    let size = bytes.len() as u64;

    // As the only holders, they are reported, and no invalid bytes are kept.
    let failed = node.network.fetch(hash, size, &holders[1..]).await.unwrap_err();
    let FetchError::Unavailable { missing_bytes, report } = failed else { panic!("{failed}") };
    assert_eq!(missing_bytes, size);
    assert_eq!(report.wrong.keys().copied().collect::<Vec<_>>().len(), 3, "{report:?}");
    assert!(node.network.blobs().list().is_empty());

    let report = node.network.fetch(hash, size, &holders).await.unwrap();
    assert_eq!(report.received_bytes.into_iter().collect::<Vec<_>>(), [(honest.id, size)]);
    assert!(node.network.blobs().read(hash).unwrap().unwrap() == *bytes);

    // A wrong signed size fetches nothing, and no holder is blamed.
    let other = Node::start(6).await;
    other.network.set_members(&members);
    honest.network.set_members(&[&members[..], &[other.network.address()]].concat());
    for wrong_size in [size - 1, size + 1, 0] {
        let failed = other.network.fetch(hash, wrong_size, &[honest.id]).await.unwrap_err();
        let FetchError::Unavailable { report, .. } = failed else { panic!("{failed}") };
        assert!(report.wrong.is_empty());
    }

    // A holder whose disk has failed notices it before it sends wrong bytes.
    node.network.set_members(&[&members[..], &[other.network.address()]].concat());
    let path = node.network.blobs().path(hash).unwrap();
    let mut damaged = bytes.to_vec();
    damaged[3_000_000] ^= 1;
    std::fs::write(path, damaged).unwrap();
    let report = other.network.fetch(hash, size, &[node.id, honest.id]).await.unwrap();
    assert!(report.wrong.is_empty());
    assert!(other.network.blobs().read(hash).unwrap().unwrap() == *bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_are_connected() {
    let mut a = Node::start(1).await;
    let b = Node::start(2).await;
    introduce(&[&a, &b]);
    let stranger = raw_endpoint(3, &[]).await;
    for name in ["messages", "blobs"] {
        let connection = connect(&stranger, &a, &protocol(name)).await.unwrap();
        assert_eq!(refusal(&connection).await, "not a member");
    }
    // Another federation.
    assert!(connect(&stranger, &a, b"neuroshard/messages/13/00").await.is_err());

    b.network.send(a.id, b"first".to_vec()).unwrap();
    assert_eq!(a.next_message().await, (b.id, b"first".to_vec()));
    a.network.set_members(&[]);
    wait_until("b is cut off", || b.peer(a.id).route.is_none()).await;
    b.network.send(a.id, b"second".to_vec()).unwrap();
    assert_eq!(a.network.send(b.id, vec![]), Err(SendError::NotAMember(b.id)));
    let hash = a.add_blob(b"secret").await;
    assert!(b.network.fetch(hash, 6, &[a.id]).await.is_err());
    assert!(b.peer(a.id).last_error.unwrap().contains("not a member"));
    assert!(a.received.try_recv().is_err());

    // And back again.
    a.network.set_members(&[b.network.address()]);
    assert_eq!(a.next_message().await, (b.id, b"second".to_vec()));
}

#[tokio::test]
async fn a_port_in_use_is_reported() {
    let node = Node::start(1).await;
    let port = node.network.address().addresses[0].socket().unwrap();
    let dir = TempDir::new().unwrap();
    let key = SigningKey::from_secret(&[2; 32]);
    let store = Arc::new(BlobStore::open(dir.path()).unwrap());
    let error = Network::start(Config::new(FEDERATION, port), &key, store).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains(&port.to_string()) && text.contains("in use"), "{text}");
}

/// Otherwise every round costs a handshake for every triple of members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_blob_comes_from_the_first_holder_without_a_handshake() {
    let mut nodes = Vec::new();
    for number in 1..=4 {
        nodes.push(Node::start(number).await);
    }
    introduce(&nodes.iter().collect::<Vec<_>>());
    let (node, holders) = nodes.split_first().unwrap();
    wait_until("connected", || nodes.iter().all(|it| it.network.connected().len() == 3)).await;
    let dialed = || holders.iter().map(|it| it.peer(node.id).reached_us).collect::<Vec<_>>();
    let before = dialed();
    for (index, author) in holders.iter().enumerate() {
        let bytes = blob(1000 + index);
        let mut hash = FEDERATION;
        for holder in holders {
            hash = holder.add_blob(&bytes).await;
        }
        let order: Vec<_> = holders.iter().cycle().skip(index).take(3).map(|it| it.id).collect();
        let report = node.network.fetch(hash, bytes.len() as u64, &order).await.unwrap();
        assert_eq!(report.received_bytes.into_keys().collect::<Vec<_>>(), [author.id]);
    }
    assert_eq!(dialed(), before);
}

/// As behind a NAT: others have no address for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_a_nat_takes_part() {
    let nodes = [Node::start(1).await, Node::start(2).await];
    let [hidden, mut other] = if nodes[0].id < nodes[1].id { nodes } else { swap(nodes) };
    let without_addresses = PeerAddress { addresses: vec![], ..hidden.network.address() };
    other.network.set_members(&[without_addresses]);
    hidden.network.set_members(&[other.network.address()]);
    hidden.network.send(other.id, b"hello".to_vec()).unwrap();
    assert_eq!(other.next_message().await, (hidden.id, b"hello".to_vec()));
    let hash = hidden.add_blob(b"update").await;
    other.network.fetch(hash, 6, &[hidden.id]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_node_with_the_same_key_detects_the_first() {
    let (asked, _requests) = mpsc::channel(1);
    let mut other = Node::start_with(2, |config| config.requests = Some(asked)).await;
    let first = Node::start(1).await;
    let second = Node::start(1).await;
    let address = other.network.address();
    assert!(!second.network.is_connected_to(&address).await);
    introduce(&[&first, &other]);
    first.network.send(other.id, b"hello".to_vec()).unwrap();
    other.next_message().await;
    assert!(second.network.is_connected_to(&address).await);
}

fn swap([a, b]: [Node; 2]) -> [Node; 2] {
    [b, a]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_replies_are_computed_for_a_member_that_does_not_read_them() {
    let node = Node::start_with(1, |config| config.queue_bytes = 1_000_000).await;
    let silent = address_of(&raw_endpoint(2, &[]).await);
    let member = silent.peer;
    node.network.set_members(&[silent]);
    let mut computed = 0;
    for _ in 0..100 {
        let replies = (0..8).inspect(|_| computed += 1).map(|_| Ok::<_, ()>(vec![0; 100_000]));
        node.network.reply(member, replies).unwrap();
    }
    assert_eq!(computed, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_messages_are_refused_and_unread_ones_dropped() {
    let small = |config: &mut Config| {
        config.max_message_bytes = 100_000;
        config.queue_bytes = 1_000_000;
        config.inbox_messages = 1;
    };
    let mut a = Node::start_with(1, small).await;
    let b = Node::start_with(2, small).await;
    let hostile = raw_endpoint(3, &[]).await;
    let members = [a.network.address(), b.network.address(), address_of(&hostile)];
    a.network.set_members(&members);
    b.network.set_members(&members);
    let refused = b.network.send(a.id, vec![0; 100_001]);
    assert_eq!(refused, Err(SendError::TooLarge { bytes: 100_001, limit: 100_000 }));

    let connection = connect(&hostile, &a, &protocol("messages")).await.unwrap();
    let mut stream = connection.open_uni().await.unwrap();
    _ = stream.write_all(&vec![0; 200_000]).await;
    assert_eq!(refusal(&connection).await, "message too large");

    // Node a does not read: b drops the oldest messages, and the last one eventually arrives.
    wait_until("connected", || b.peer(a.id).route.is_some()).await;
    for i in 0..100u8 {
        b.network.send(a.id, vec![i; 100_000]).unwrap();
        sleep(Duration::from_millis(1)).await;
    }
    assert!(b.peer(a.id).dropped_messages > 0);
    let mut received = 0;
    while a.next_message().await.1[0] != 99 {
        received += 1;
    }
    assert!(received < 99);

    // A flood that b forwards for another member evicts none of b's own messages.
    for i in 0..100 {
        b.network.send(a.id, vec![i]).unwrap();
        b.network.forward(members[2].peer, a.id, vec![0; 100_000]).unwrap();
    }
    for _ in 0..100 {
        while a.next_message().await.1.len() > 1 {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_continues_a_fetch() {
    let slow =
        |config: &mut Config| config.upload_bytes_per_second = NonZeroU64::new(16 * MIB as u64);
    let holder = Node::start_with(1, slow).await;
    let bytes = blob(12 * MIB);
    let hash = holder.add_blob(&bytes).await;
    let size = bytes.len() as u64;
    let dir = TempDir::new().unwrap();
    let (node, _received) = start(2, dir.path(), |_| {}).await;
    let members = [holder.network.address(), node.address()];
    holder.network.set_members(&members);
    node.set_members(&members);
    // Stop it as soon as a part has arrived.
    let has_part = async {
        while !node.blobs().missing_bytes(hash).is_some_and(|m| (1..size).contains(&m)) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let holders = [holder.id];
    tokio::select! {
        _ = node.fetch(hash, size, &holders) => panic!("the whole blob came at once"),
        () = has_part => {}
    }
    drop(node);

    let (node, _received) = start(2, dir.path(), |_| {}).await;
    assert!(node.blobs().list().is_empty());
    assert_eq!(node.blobs().list_partial(), [(hash, size)]);
    let members = [holder.network.address(), node.address()];
    holder.network.set_members(&members);
    node.set_members(&members);
    // A receipt with the same hash and another size must not discard the partial download.
    assert!(node.fetch(hash, 1, &[holder.id]).await.is_err());
    let report = node.fetch(hash, size, &[holder.id]).await.unwrap();
    node.blobs().remove_partial(hash, 1).unwrap();
    let received = report.received_bytes[&holder.id];
    println!("{received} of {size} bytes after the restart");
    assert!(received < size);
    assert!(node.blobs().read(hash).unwrap().unwrap() == bytes);
    drop(node);

    let store = BlobStore::open(dir.path()).unwrap();
    assert_eq!(store.list(), [(hash, size)]);
    assert!(store.list_partial().is_empty());
    store.remove(hash).unwrap();
    let left = neuroshard_base::files::list_names(dir.path()).unwrap();
    assert!(matches!(&left[..], [kept] if kept.ends_with(".damaged")), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downloads_stay_within_the_disk_quota_and_the_rate_limit() {
    let holder = Node::start_with(1, |_| {}).await;
    let limits = |config: &mut Config| {
        config.max_store_bytes = 5 * MIB as u64;
        config.download_bytes_per_second = NonZeroU64::new(2 * MIB as u64);
    };
    let node = Node::start_with(2, limits).await;
    let members = [holder.network.address(), node.network.address()];
    holder.network.set_members(&members);
    node.network.set_members(&members);
    let large = holder.add_blob(&blob(4 * MIB)).await;
    let small = holder.add_blob(&blob(2 * MIB)).await;
    let begun = std::time::Instant::now();
    node.network.fetch(large, 4 * MIB as u64, &[holder.id]).await.unwrap();
    // A lower bound, which a busy machine cannot break.
    assert!(begun.elapsed() > Duration::from_secs(1));
    let refused = node.network.fetch(small, 2 * MIB as u64, &[holder.id]).await.unwrap_err();
    assert!(refused.to_string().contains("disk limit"), "{refused}");
    assert!(node.network.blobs().list_partial().is_empty());
}
