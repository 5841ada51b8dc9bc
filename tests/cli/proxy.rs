//! `proxy` with real, absent and impersonating servers.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_http as http;
use neuroshard_node::p2p::StreamListener;
use neuroshard_serve::LIMITS;
use neuroshard_serve::billing::CustomerKey;
use serde_json::{Value, json};

use crate::process::{neuroshard, train};
use crate::serve::{CHAT, Server, TEXT};
use crate::transcript::Transcript;

/// Forwards packets between a client and a server, and records them.
fn record_packets(server: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let packets = Arc::new(Mutex::new(Vec::new()));
    let kept = packets.clone();
    thread::spawn(move || {
        let mut client = server;
        let mut packet = [0; 1 << 16];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            kept.lock().unwrap().extend_from_slice(&packet[..length]);
            if from != server {
                client = from;
            }
            _ = socket.send_to(&packet[..length], if from == server { client } else { server });
        }
    });
    (address, packets)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

#[test]
fn completions_match_the_server_and_are_private_in_transit() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=2"]).ok();
    let args = ["--encrypted", "127.0.0.1:0", "--context", "200000", "--max-answers", "4"];
    let mut server = Server::start(&run, &args);
    let place = server.encrypted.clone().unwrap();
    let (key, address) = place.split_once('@').unwrap();
    let (recorded, packets) = record_packets(address.parse().unwrap());
    let mut proxy = Server::start_command(&["proxy", &format!("{key}@{recorded}")]);

    let secret = "He was a secret. ";
    let body = |stream: bool| {
        let messages = json!([{ "role": "user", "content": "She" }]);
        json!({
            "messages": messages, "seed": 3, "max_tokens": 25, "stream": stream,
            "user": secret.repeat(200),
        })
    };
    let direct = server.ask(CHAT, &body(false));
    let passed = proxy.ask(CHAT, &body(false));
    assert_eq!(
        (&direct["choices"], &direct["neuroshard"]),
        (&passed["choices"], &passed["neuroshard"])
    );
    let stream = |server: &Server| {
        let (code, stream) = server.post(CHAT, &body(true));
        assert_eq!(code, "200", "{stream}");
        let events = stream.lines().filter_map(|line| line.strip_prefix("data: {"));
        let events = events.map(|event| serde_json::from_str(&format!("{{{event}")).unwrap());
        events.map(|event: Value| event["choices"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(stream(&server), stream(&proxy));
    // The two soon bypass the recorder, but the first connection and request pass through it.
    let packets = packets.lock().unwrap().clone();
    assert!(packets.len() > 2400, "only {} bytes were recorded", packets.len());
    for text in ["/v1/models", "context_length", "max_tokens", secret] {
        assert!(!contains(&packets, text), "{text}");
    }

    // Many concurrent requests.
    let ask = |seed: u64| {
        let body = json!({ "prompt": "He", "seed": seed, "max_tokens": 20 });
        proxy.ask(TEXT, &body)["choices"].clone()
    };
    let alone = (0..4).map(ask).collect::<Vec<_>>();
    let together = thread::scope(|scope| {
        let threads = (0..4).map(|seed| scope.spawn(move || ask(seed))).collect::<Vec<_>>();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert_eq!(alone, together);

    // Tokens are streamed as generated: this would take minutes, but ends when the client
    // disconnects.
    let long =
        json!({ "prompt": "He", "max_tokens": 199_000, "temperature": 0, "n": 4, "stream": true });
    let long = proxy.request("POST /v1/completions", "", long.to_string().as_bytes());
    let mut client = TcpStream::connect(&proxy.address).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    client.write_all(&long).unwrap();
    let mut begin = Vec::new();
    while !contains(&begin, "data: {") {
        let mut part = [0; 1000];
        let length = client.read(&mut part).unwrap();
        assert!(length > 0, "{}", String::from_utf8_lossy(&begin));
        begin.extend_from_slice(&part[..length]);
    }
    let short = json!({ "prompt": "He", "max_tokens": 2 });
    assert_eq!(proxy.post(TEXT, &short).0, "429");
    drop(client);
    let begun = Instant::now();
    while server.post(TEXT, &short).0 != "200" {
        assert!(begun.elapsed() < Duration::from_secs(20), "the completion was not cancelled");
        thread::sleep(Duration::from_millis(10));
    }

    // Requests that the proxy itself rejects.
    let origin = "Origin: http://evil.example\r\n";
    assert_eq!(proxy.send(&proxy.request("POST /v1/completions", origin, b"{}")).0, "403");
    let long = String::from_utf8(proxy.request("POST /v1/completions", "", b"")).unwrap();
    let long = long.replace("Length: 0", "Length: 5000000");
    assert_eq!(proxy.send(long.as_bytes()).0, "413");

    // Ctrl-C stops both, after which clients receive an error.
    interrupt(&mut server);
    let (code, error) = proxy.post(TEXT, &short);
    assert!(
        code == "502" && error.contains("asking the server: cannot reach it"),
        "{code}: {error}"
    );
    interrupt(&mut proxy);
}

fn interrupt(server: &mut Server) {
    let pid = rustix::process::Pid::from_child(&server.process);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(server.process.wait().unwrap().code(), Some(0));
}

/// An echo server with `key` on the loopback interface.
fn start_mirror(key: &SigningKey) -> (tokio::runtime::Runtime, SocketAddr) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let address = "127.0.0.1:0".parse().unwrap();
    let listener =
        runtime.block_on(StreamListener::bind(address, key, LIMITS.connections)).unwrap();
    let address = listener.address().addresses[0].socket().unwrap();
    runtime.spawn(async move {
        listener
            .serve(9, |stream| http::serve_stream(stream, Duration::from_secs(9), mirror))
            .await;
    });
    (runtime, address)
}

async fn mirror(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let headers = head.headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap()));
    let reply = match head.uri.path() {
        "/v1/models" => json!({ "data": [{
            "id": "a\u{1b}[2Jb", "context_length": 9, "hash": "0".repeat(64),
            "neuro_per_1000_tokens": "0.5",
        }] }),
        path => {
            json!({ "path": path, "headers": headers.collect::<Vec<_>>(), "length": body.len() })
        }
    };
    let mut response = Response::new(Full::from(reply.to_string()));
    response.headers_mut().insert("content-type", "text/html".parse().unwrap());
    response.headers_mut().insert("set-cookie", "a=b".parse().unwrap());
    response
}

#[test]
fn the_server_learns_who_pays_and_nothing_else() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("mine");
    let dir = dir.to_str().unwrap();
    let seller = SigningKey::from_secret(&[7; 32]);
    let (_runtime, address) = start_mirror(&seller);
    let place = format!("{}@{address}", seller.public_key());
    neuroshard(&["key", dir]).ok();
    let payer = SigningKey::load(&Path::new(dir).join("key")).unwrap().public_key();

    let head = "Authorization: Bearer sk-other\r\nCookie: a=b\r\nUser-Agent: me\r\n";
    let ask = |proxy: &Server, head: &str| {
        let (code, reply) = proxy.send(&proxy.request("POST /v1/completions?a=b", head, b"12345"));
        assert_eq!(code, "200", "{reply}");
        let reply = serde_json::from_str::<Value>(&reply).unwrap();
        assert_eq!((&reply["path"], &reply["length"]), (&json!(TEXT), &json!(5)));
        let headers =
            serde_json::from_value::<Vec<(String, String)>>(reply["headers"].clone()).unwrap();
        let names =
            headers.iter().map(|(name, _)| &name[..]).filter(|name| *name != "authorization");
        assert_eq!(names.collect::<Vec<_>>(), ["x-neuroshard-client", "host", "content-length"]);
        assert!(headers[0].1.parse::<u64>().is_ok(), "a pseudonym for the prefix cache");
        headers.into_iter().find(|(name, _)| name == "authorization").map(|(_, value)| value)
    };
    let paying = Server::start_command(&["proxy", &place, "--key", dir]);
    let file = Path::new(dir).join("proxy-secret");
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    let secret = fs::read_to_string(&file).unwrap();
    let bearer = |token: &str| head.replace("sk-other", token.trim());
    for head in [String::new(), head.to_owned(), bearer(""), bearer(&secret[..63])] {
        let (code, reply) = paying.send(&paying.request("POST /v1/completions", &head, b""));
        assert!(code == "401" && !reply.contains(secret.trim()), "{reply}");
    }
    let key = ask(&paying, &bearer(&secret)).unwrap();
    // The secret outlasts a restart, unless others may have read it.
    let again = ["proxy", &place, "--key", dir];
    assert!(ask(&Server::start_command(&again), &bearer(&secret)).is_some());
    fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
    assert!(neuroshard(&again).exited(1).stderr.contains("open to other users"));
    let key = key.strip_prefix("Bearer ").unwrap();
    assert_eq!(CustomerKey::payer(key, seller.public_key(), 0), Ok(payer));
    assert!(CustomerKey::payer(key, PeerId::from_index(1), 0).is_err());

    let free = Server::start_command(&["proxy", &place]);
    assert_eq!(ask(&free, head), None);
    // A key created with `ledger customer-key`.
    let own = format!("Bearer {key}");
    assert_eq!(ask(&free, &format!("Authorization: {own}\r\n")), Some(own));
    // This seller could spend another's prepaid balance.
    let other = CustomerKey::new(&seller, PeerId::from_index(1), u64::MAX).to_text();
    let head = format!("Authorization: Bearer {other}\r\n");
    let (code, reply) = free.send(&free.request("POST /v1/completions", &head, b"12345"));
    assert!(code == "401" && reply.contains("another seller"), "{reply}");

    // A server must not be able to serve pages under this machine's origin.
    let mut stream = TcpStream::connect(&free.address).unwrap();
    stream.write_all(&free.request("GET /page", "", b"")).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    assert!(reply.contains("application/json") && !reply.contains("cookie"), "{reply}");
}

#[test]
fn other_servers_are_refused() {
    let _transcript = Transcript::start();
    let seller = SigningKey::from_secret(&[7; 32]);
    let other = SigningKey::from_secret(&[8; 32]);
    let (_runtime, address) = start_mirror(&other);
    let place = format!("{}@{address}", seller.public_key());
    neuroshard(&["proxy", &place, "--address", "127.0.0.1:0"]).refused(1);
    let place = format!("{}@127.0.0.1:1", seller.public_key());
    let error = neuroshard(&["proxy", &place, "--address", "127.0.0.1:0"]).exited(1).stderr;
    assert!(error.contains("cannot reach it"), "{error}");
    for place in ["127.0.0.1:8000", "key@127.0.0.1:8000", ""] {
        neuroshard(&["proxy", place]).refused(1);
    }
}
