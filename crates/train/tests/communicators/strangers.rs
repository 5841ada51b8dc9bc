//! Ranks admit only their own job. The strangers here can reach every port, but not the secret.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use neuroshard_base::files;
use neuroshard_collective::socket::handshake::{
    Hello, Introduction, MAX_GREETING, Nonce, Nonces, Proven, Reply, Secret,
};
use neuroshard_collective::socket::{Endpoint, Rendezvous, Socket, handshake};
use neuroshard_collective::{Error, Link};

use crate::link_cases;
use crate::socket::{LONG, at, connect, free_address, run};

fn start(dir: &Path, address: &str, rank: usize, ranks: usize) -> Result<Arc<Socket>, Error> {
    let endpoint = Endpoint::Address(address.into());
    Socket::start(&Rendezvous { run_dir: dir.into(), ..at(&endpoint, rank, ranks) }, LONG)
}

fn hello(rank: usize, ranks: usize) -> Hello {
    Hello { job: Some("test".into()), rank, ranks, addresses: String::new() }
}

/// Calls `address` with a fixed nonce, and reads the introduction.
fn call(address: &str) -> (TcpStream, Nonces, Introduction) {
    let mut stream = connect(address);
    let caller = [1; 32];
    handshake::send(&mut stream, &caller).unwrap();
    let (listener, introduction): (Nonce, Proven<Introduction>) =
        handshake::receive(&mut stream, MAX_GREETING).unwrap();
    (stream, Nonces { caller, listener }, introduction.claim)
}

/// Sends `hello`, which must end the connection without a reply.
fn assert_turned_away(mut stream: TcpStream, hello: &Proven<Hello>) {
    handshake::send(&mut stream, hello).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    let mut answer = Vec::new();
    let ended = stream.read_to_end(&mut answer);
    assert!(!ended.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock));
    assert!(handshake::receive::<Reply>(&mut &answer[..], MAX_GREETING).is_err());
}

fn secret_file(introduction: &Introduction) -> PathBuf {
    std::ffi::OsStr::from_bytes(&introduction.files[0]).into()
}

fn read_secret(path: &Path) -> Secret {
    let json: serde_json::Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    Secret::from_hex(json["token"].as_str().unwrap()).unwrap()
}

#[test]
fn guesses_replays_and_idle_callers_neither_get_in_nor_stop_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    thread::scope(|scope| {
        let first = scope.spawn(|| start(dir.path(), &address, 0, 2).unwrap());
        let (stream, nonces, introduction) = call(&address);
        let file = secret_file(&introduction);
        assert_eq!(file.parent(), Some(dir.path()));
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        let guess = Secret::generate().unwrap();
        assert_turned_away(stream, &guess.prove(&nonces, hello(1, 2)).unwrap());
        // A true proof, but of the first connection.
        let recorded = read_secret(&file).prove(&nonces, hello(1, 2)).unwrap();
        assert_turned_away(call(&address).0, &recorded);
        // More callers than the listener keeps, each stuck in another part of the handshake.
        let stuck = |number: usize| {
            let mut stream =
                if number.is_multiple_of(2) { connect(&address) } else { call(&address).0 };
            stream.write_all(&b"NSRK\x02\0\0\0\x40\0\0\0abc"[..number % 16]).unwrap();
            stream
        };
        let crowd = Vec::from_iter((0..200).map(stuck));
        let second = start(dir.path(), &address, 1, 2).unwrap();
        let links = [first.join().unwrap(), second];
        run("sizes", &links, |link| link_cases::ALL[0].1(link.as_ref()));
        drop(crowd);
    });
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn the_listeners_of_other_ranks_demand_the_secret_too() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    thread::scope(|scope| {
        let (dir, address) = (dir.path(), &address);
        let ranks = [0, 1].map(|rank| scope.spawn(move || start(dir, address, rank, 3).unwrap()));
        // This thread is rank 2, and so learns where rank 1 listens.
        let (mut to_first, nonces, introduction) = call(address);
        let secret = read_secret(&secret_file(&introduction));
        handshake::send(&mut to_first, &secret.prove(&nonces, hello(2, 3)).unwrap()).unwrap();
        let reply = handshake::receive(&mut to_first, MAX_GREETING).unwrap();
        let Reply::Welcome(table) = reply else { panic!("{reply:?}") };
        let second = table.lines().nth(1).unwrap().split(' ').next().unwrap();

        let (stream, nonces, _) = call(second);
        let guess = Secret::generate().unwrap();
        assert_turned_away(stream, &guess.prove(&nonces, hello(2, 3)).unwrap());
        let (mut to_second, nonces, _) = call(second);
        handshake::send(&mut to_second, &secret.prove(&nonces, hello(2, 3)).unwrap()).unwrap();
        assert_eq!(ranks.map(|rank| rank.join().unwrap().size()), [3, 3]);
    });
}

/// Answers one call as a rank 0 with `secret`, which it claims to be in `file`. Returns what the
/// caller sends after that.
fn pose_as_rank_zero(listener: &TcpListener, secret: &Secret, file: &Path) -> Vec<u8> {
    let (mut stream, _) = listener.accept().unwrap();
    let caller = handshake::receive(&mut stream, MAX_GREETING).unwrap();
    let nonces = Nonces { caller, listener: [2; 32] };
    let files = vec![file.as_os_str().as_bytes().to_vec()];
    let introduction = Introduction { rank: 0, place: String::new(), files };
    let proven = secret.prove(&nonces, introduction).unwrap();
    handshake::send(&mut stream, &(nonces.listener, proven)).unwrap();
    let mut sent = vec![0];
    let len = stream.read(&mut sent).unwrap();
    sent.truncate(len);
    sent
}

#[test]
fn a_false_rank_0_gets_no_proof_and_cannot_end_the_wait() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // A file whose contents the stranger has guessed, and the secret of another job.
    let guess = Secret::generate().unwrap();
    let text = format!(r#"{{"token": "{}", "host": "a", "addresses": []}}"#, guess.to_hex());
    files::replace_private(&dir.path().join("guessed.json"), text.as_bytes()).unwrap();
    let other_dir = dir.path().join("other");
    let other = at(&Endpoint::Address(address.clone()), 0, 2);
    let _published = Rendezvous { run_dir: other_dir.clone(), ..other }.publish(vec![]).unwrap();
    let of_other_job = other_dir.read_dir().unwrap().next().unwrap().unwrap().path();
    thread::scope(|scope| {
        let second = scope.spawn(|| start(dir.path(), &address, 1, 2));
        for file in [dir.path().join("guessed.json"), of_other_job, "/dev/zero".into()] {
            assert!(pose_as_rank_zero(&listener, &guess, &file).is_empty(), "{}", file.display());
        }
        let (mut stream, _) = listener.accept().unwrap();
        handshake::send(&mut stream, &Reply::Refused("go away".into())).unwrap();
        drop(listener);
        start(dir.path(), &address, 0, 2).unwrap();
        second.join().unwrap().unwrap();
    });
}

#[test]
fn a_call_is_not_accepted_through_a_relay_at_one_of_the_published_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::File(dir.path().join("meet"));
    let path = dir.path().join("meet-test");
    let relay = TcpListener::bind("127.0.0.1:0").unwrap();
    thread::scope(|scope| {
        let first = scope.spawn(|| Socket::start(&at(&endpoint, 0, 2), LONG).unwrap());
        while !path.exists() {
            thread::sleep(Duration::from_millis(10));
        }
        // As if rank 0's first address led to a stranger from rank 1's host.
        let mut json: serde_json::Value = files::read(&path)
            .map(|bytes| serde_json::from_slice(&bytes.unwrap()).unwrap())
            .unwrap();
        let real = json["addresses"].as_array().unwrap().last().unwrap().as_str().unwrap();
        let real: SocketAddr = real.parse().unwrap();
        json["addresses"] = serde_json::json!([relay.local_addr().unwrap(), real]);
        files::replace_private(&path, json.to_string().as_bytes()).unwrap();
        let second = scope.spawn(|| Socket::start(&at(&endpoint, 1, 2), LONG).unwrap());

        let (mut inner, _) = relay.accept().unwrap();
        let mut outer = TcpStream::connect(real).unwrap();
        let nonce: Nonce = handshake::receive(&mut inner, MAX_GREETING).unwrap();
        handshake::send(&mut outer, &nonce).unwrap();
        let introduction: (Nonce, Proven<Introduction>) =
            handshake::receive(&mut outer, MAX_GREETING).unwrap();
        handshake::send(&mut inner, &introduction).unwrap();
        assert_eq!(inner.read(&mut [0]).unwrap(), 0, "the relay got a proof");
        assert_eq!([first, second].map(|rank| rank.join().unwrap().size()), [2, 2]);
    });
}
