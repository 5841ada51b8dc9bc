//! Relays. A node on `[::1]` has no UDP path to those on 127.0.0.1, but its TCP gets through.

use std::net::UdpSocket;

use neuroshard_node::p2p::{IncomingRequest, RelayPass, Route};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::*;

fn has_ipv6() -> bool {
    let has_ipv6 = UdpSocket::bind("[::1]:0").is_ok();
    if !has_ipv6 {
        println!("SKIPPED LOUDLY: this machine has no IPv6 loopback address");
    }
    has_ipv6
}

fn run_relay(config: &mut Config) {
    config.relay = "127.0.0.1:0".parse().ok();
}

fn block_udp(config: &mut Config) {
    config.listen = "[::1]:0".parse().unwrap();
}

/// Makes the node answer every request with `[7]`.
fn answer(config: &mut Config) {
    let (requests, mut incoming) = mpsc::channel::<IncomingRequest>(1);
    config.requests = Some(requests);
    tokio::spawn(async move {
        while let Some(request) = incoming.recv().await {
            _ = request.response.send(vec![7]);
        }
    });
}

/// Only the address of its relay.
fn relay_of(node: &Node) -> PeerAddress {
    let mut address = node.network.address();
    address.addresses.retain(|address| address.is_relay());
    address
}

/// With `--nocapture` and `NEUROSHARD_TEST_FULL=1`, this measures the throughput.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_blobs_take_a_relay_until_the_membership_ends() {
    if !has_ipv6() {
        return;
    }
    let relay = Node::start_with(1, run_relay).await;
    let (mut open, blocked) = (Node::start(2).await, Node::start_with(3, block_udp).await);
    introduce(&[&relay, &open, &blocked]);
    blocked.network.send(open.id, b"hello".to_vec()).unwrap();
    assert_eq!(open.next_message().await, (blocked.id, b"hello".to_vec()));
    assert_eq!(open.peer(blocked.id).route, Some(Route::Relay(relay.id)));

    let bytes = if std::env::var_os("NEUROSHARD_TEST_FULL").is_some() { 64 * MIB } else { 2 * MIB };
    let ways = [
        (&relay, &open, "UDP"),
        (&relay, &blocked, "to the relay's node"),
        (&open, &blocked, "relayed"),
    ];
    for (more, (to, from, way)) in ways.into_iter().enumerate() {
        let (hash, begun) = (from.add_blob(&blob(bytes + more)).await, Instant::now());
        to.network.fetch(hash, (bytes + more) as u64, &[from.id]).await.unwrap();
        println!("{way}: {:.0} Mbit/s", 8e-6 * bytes as f64 / begun.elapsed().as_secs_f64());
    }

    relay.network.set_members(&[open.network.address()]);
    wait_until("the relay drops its packets", || open.peer(blocked.id).route.is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_moves_from_the_relay_to_udp() {
    let (relay, node) = (Node::start_with(1, run_relay).await, Node::start(2).await);
    relay.network.set_members(&[PeerAddress { peer: node.id, addresses: Vec::new() }]);
    node.network.set_members(&[relay_of(&relay)]);
    wait_until("UDP", || matches!(node.peer(relay.id).route, Some(Route::Direct(_)))).await;
}

/// Nothing can tell a node without UDP that another has started a relay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_host_name_is_tried_over_tcp() {
    if !has_ipv6() {
        return;
    }
    let (mut relay, node) =
        (Node::start_with(1, run_relay).await, Node::start_with(2, block_udp).await);
    let name = format!("localhost:{}", relay_of(&relay).addresses[0].port());
    relay.network.set_members(&[node.network.address()]);
    node.network
        .set_members(&[PeerAddress { peer: relay.id, addresses: vec![name.parse().unwrap()] }]);
    node.network.send(relay.id, b"hello".to_vec()).unwrap();
    assert_eq!(relay.next_message().await, (node.id, b"hello".to_vec()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_forwards_for_invitees_but_not_for_strangers() {
    if !has_ipv6() {
        return;
    }
    let relay = Node::start_with(1, |config| {
        run_relay(config);
        answer(config);
    })
    .await;
    let inviter = Node::start_with(2, answer).await;
    introduce(&[&relay, &inviter]);
    let address = relay_of(&relay).addresses[0].socket().unwrap();
    let mut hostile = Vec::new();
    // More idle connections than the relay keeps, and some that send garbage.
    for index in 0..200 {
        hostile.push(TcpStream::connect(address).await.unwrap());
        _ = hostile[index].write_all(&blob(if index % 10 == 0 { index } else { 0 })).await;
    }
    let reaches_inviter = async |number, federation| {
        let pass = RelayPass::new(&SigningKey::from_secret(&[2; 32]), federation, u64::MAX);
        let guest = Node::start_with(number, |config| {
            block_udp(config);
            config.relay_pass = Some(pass);
        })
        .await;
        // Anyone may ask the relay's own node, as over UDP.
        assert_eq!(guest.network.ask(&relay_of(&relay), b"?", 1).await, Ok(vec![7]));
        guest.network.ask(&inviter.network.address(), b"?", 1).await.is_ok()
    };
    let reached = tokio::join!(reaches_inviter(3, FEDERATION), reaches_inviter(4, Hash([8; 32])));
    assert_eq!(reached, (true, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_causes_of_silence_are_named() {
    let (impostor, node) = (Node::start_with(1, run_relay).await, Node::start(2).await);
    let mut expected = relay_of(&impostor);
    expected.peer = SigningKey::from_secret(&[3; 32]).public_key();
    expected.addresses.push("nobody.invalid:4919".parse().unwrap());
    node.network.set_members(std::slice::from_ref(&expected));
    wait_until("both causes", || {
        let error = node.peer(expected.peer).last_error.unwrap_or_default();
        error.contains("has another key") && error.contains("cannot resolve nobody.invalid")
    })
    .await;
}
