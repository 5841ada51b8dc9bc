//! Hostile members that hold a node's resources by reading or writing slowly.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bao_tree::io::outboard::PreOrderMemOutboard;
use bao_tree::io::sync::encode_ranges;
use bao_tree::{BlockSize, ChunkNum, ChunkRanges};
use iroh::endpoint::{QuicTransportConfig, VarInt, presets};
use iroh::{Endpoint, RelayMode, SecretKey};
use neuroshard_base::crypto::Hash;
use neuroshard_node::p2p::{IncomingRequest, RequestError};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{MIB, Node, address_of, blob, connect, protocol, raw_endpoint, wait_until};

/// An endpoint that takes only a kilobyte of each response until it reads.
async fn slow_reader(number: u8) -> Endpoint {
    let window = VarInt::from_u32(1024);
    let transport = QuicTransportConfig::builder().stream_receive_window(window).build();
    let builder = Endpoint::builder(presets::Minimal).secret_key(SecretKey::from([number; 32]));
    let builder = builder.relay_mode(RelayMode::Disabled).clear_ip_transports();
    builder.transport_config(transport).bind_addr("127.0.0.1:0").unwrap().bind().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_cannot_take_all_uploads() {
    let holder = Node::start(1).await;
    let node = Node::start(2).await;
    let mut readers = Vec::new();
    for number in 3..8 {
        readers.push(slow_reader(number).await);
    }
    let mut members = vec![holder.network.address(), node.network.address()];
    node.network.set_members(&members);
    members.extend(readers.iter().map(address_of));
    holder.network.set_members(&members);
    let hash = holder.add_blob(&blob(MIB)).await;
    let size = MIB as u64;
    let request = [&hash.0[..], &size.to_le_bytes(), &[0; 8], &size.to_le_bytes()].concat();
    let mut stalled = Vec::new();
    for reader in &readers {
        let connection = connect(reader, &holder, &protocol("blobs")).await.unwrap();
        for _ in 0..16 {
            let (mut send, mut receive) = connection.open_bi().await.unwrap();
            send.write_all(&request).await.unwrap();
            receive.read_exact(&mut [0]).await.unwrap();
            stalled.push((connection.clone(), send, receive));
        }
    }
    // A reader that takes nothing at all is dropped after 10 s, but it can ask again at once.
    let holders = [holder.id];
    let fetched = timeout(Duration::from_secs(6), node.network.fetch(hash, size, &holders)).await;
    fetched.expect("the holder has no upload left for an honest member").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_cannot_take_all_request_slots() {
    let (asked, mut requests) = mpsc::channel::<IncomingRequest>(1);
    let server = Node::start_with(1, |config| config.requests = Some(asked)).await;
    let honest = Node::start(2).await;
    let hostile = raw_endpoint(3, &[]).await;
    server.network.set_members(&[honest.network.address(), address_of(&hostile)]);
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            _ = request.response.send(vec![7]);
        }
    });
    let mut idle = Vec::new();
    for _ in 0..20 {
        idle.push(connect(&hostile, &server, &protocol("requests")).await);
    }
    assert_eq!(honest.network.ask(&server.network.address(), b"?", 1).await, Ok(vec![7]));
}

#[tokio::test]
async fn idle_strangers_cannot_lock_out_an_applicant() {
    let (asked, mut requests) = mpsc::channel::<IncomingRequest>(1);
    let server = Node::start_with(1, |config| config.requests = Some(asked)).await;
    let applicant = Node::start(2).await;
    let hostile = raw_endpoint(3, &[]).await;
    tokio::spawn(async move { requests.recv().await.unwrap().response.send(vec![7]) });
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(connect(&hostile, &server, &protocol("requests")).await);
    }
    assert_eq!(applicant.network.ask(&server.network.address(), b"?", 1).await, Ok(vec![7]));
}

/// Otherwise a volunteer could leave a full receive window behind with every reconnection.
#[tokio::test]
async fn a_closed_connection_does_not_keep_its_backlog() {
    let mut node = Node::start_with(1, |config| config.inbox_messages = 1).await;
    let hostile = raw_endpoint(2, &[]).await;
    let id = address_of(&hostile).peer;
    node.network.set_members(&[address_of(&hostile)]);
    let connection = connect(&hostile, &node, &protocol("messages")).await.unwrap();
    for _ in 0..4 {
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&[7]).await.unwrap();
        stream.finish().unwrap();
    }
    wait_until("all have arrived", || node.peer(id).received_bytes == 4).await;
    connection.close(VarInt::from_u32(0), b"");
    wait_until("it is closed", || node.peer(id).connected_since.is_none()).await;
    sleep(Duration::from_secs(2)).await;
    node.next_message().await;
    assert!(timeout(Duration::from_millis(100), node.received.recv()).await.is_err());
}

/// State sync asks one member at a time, so a response without an end would stop it for good.
#[tokio::test]
async fn a_trickling_response_times_out() {
    let node = Node::start(1).await;
    let hostile = raw_endpoint(2, &["requests"]).await;
    let address = address_of(&hostile);
    tokio::spawn(async move {
        let connection = hostile.accept().await.unwrap().await.unwrap();
        let (mut send, _receive) = connection.accept_bi().await.unwrap();
        while send.write_all(&[0]).await.is_ok() {
            sleep(Duration::from_secs(2)).await;
        }
    });
    let response = timeout(Duration::from_secs(25), node.network.ask(&address, b"?", 1000)).await;
    assert!(matches!(response, Ok(Err(RequestError::NoResponse(_)))), "{response:?}");
}

/// Hostile holders that together send one range every 8 s, and are otherwise busy.
struct Pacers {
    data: Vec<u8>,
    tree: PreOrderMemOutboard,
    next_range: Mutex<Instant>,
}

impl Pacers {
    fn respond(&self, request: &[u8]) -> Vec<u8> {
        let mut next_range = self.next_range.lock().unwrap();
        if Instant::now() < *next_range {
            return vec![3];
        }
        *next_range = Instant::now() + Duration::from_secs(8);
        let number = |at: usize| u64::from_le_bytes(request[at..at + 8].try_into().unwrap());
        let chunks = ChunkNum::full_chunks(number(40))..ChunkNum::chunks(number(48));
        let mut response = vec![0];
        encode_ranges(&self.data[..], &self.tree, &ChunkRanges::from(chunks), &mut response)
            .unwrap();
        response
    }

    async fn serve(self: Arc<Self>, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let Ok(connection) = incoming.await else { continue };
            while let Ok((mut send, mut receive)) = connection.accept_bi().await {
                let Ok(request) = receive.read_to_end(56).await else { continue };
                _ = send.write_all(&self.respond(&request)).await;
                _ = send.finish();
            }
        }
    }
}

/// Training is deterministic, so a fast volunteer can compute a slower one's update, name its hash
/// first, and never send it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_fetch_does_not_block_the_same_blob_from_another_volunteer() {
    let data = blob(2 * MIB);
    let size = data.len() as u64;
    let tree = PreOrderMemOutboard::create(&data, BlockSize::from_chunk_log(4));
    let honest = Node::start(1).await;
    let node = Node::start(2).await;
    let hash = honest.add_blob(&data).await;
    let hostile = raw_endpoint(3, &["blobs"]).await;
    let members = [honest.network.address(), node.network.address(), address_of(&hostile)];
    let [only_honest, only_hostile] = [[honest.id], [members[2].peer]];
    let next_range = Mutex::new(Instant::now() + Duration::from_secs(3600));
    tokio::spawn(Arc::new(Pacers { data, tree, next_range }).serve(hostile));
    honest.network.set_members(&members[..2]);
    node.network.set_members(&members);
    node.network.set_guest(honest.id, true);
    node.network.set_guest(only_hostile[0], true);
    let from_honest = async {
        let has_begun = || node.network.blobs().missing_bytes(hash).is_some();
        wait_until("the hostile fetch runs", has_begun).await;
        timeout(Duration::from_secs(20), node.network.fetch(hash, size, &only_honest)).await
    };
    tokio::select! {
        ended = node.network.fetch(hash, size, &only_hostile) => panic!("no stall: {ended:?}"),
        fetched = from_honest => fetched.expect("it waits for the stalled fetch").unwrap(),
    };
    assert_eq!(node.network.blobs().size_bytes(hash), Some(size));
}

/// The honest holder lacks the blob at first, so eight hostile ones take all places. At their pace
/// the fetch would take 56 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_holders_cannot_keep_all_places_of_a_fetch() {
    let data = blob(8 * MIB);
    let tree = PreOrderMemOutboard::create(&data, BlockSize::from_chunk_log(4));
    let hash = Hash(*tree.root.as_bytes());
    let pacers = Arc::new(Pacers { data, tree, next_range: Mutex::new(Instant::now()) });
    let honest = Node::start(1).await;
    let node = Node::start(2).await;
    let mut members = vec![honest.network.address(), node.network.address()];
    honest.network.set_members(&members);
    let mut holders = vec![honest.id];
    for number in 3..11 {
        let endpoint = raw_endpoint(number, &["blobs"]).await;
        members.push(address_of(&endpoint));
        holders.push(address_of(&endpoint).peer);
        tokio::spawn(pacers.clone().serve(endpoint));
    }
    node.network.set_members(&members);
    let fetch = node.network.fetch(hash, pacers.data.len() as u64, &holders);
    let add_later = async {
        sleep(Duration::from_secs(3)).await;
        honest.add_blob(&pacers.data).await
    };
    let (fetched, _) = tokio::join!(timeout(Duration::from_secs(40), fetch), add_later);
    let report = fetched.expect("the honest holder was not asked again").unwrap();
    assert!(report.received_bytes.contains_key(&honest.id), "{report:?}");
}
