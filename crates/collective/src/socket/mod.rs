//! A [`Link`] over TCP, for jobs without MPI, with one connection between every two ranks.
//!
//! Ranks find each other at a TCP address, or by a file on a file system that all ranks see
//! (rendezvous.rs, connect.rs). If a rank dies, its connections close, and ranks that wait for it
//! get [`Error::Lost`]. If the network fails, a rank is only silent, and the communicator's timeout
//! ends the wait. Each connection has two threads, which mostly sleep, so this transport is for up
//! to a few hundred ranks; use MPI for more.

mod addresses;
mod connect;
mod dial;
pub mod handshake;
mod peer;
mod reception;
mod rendezvous;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{fmt, process, thread};

use peer::PeerConnection;
pub use rendezvous::{Endpoint, Published, Rendezvous};

use super::mailbox::Mailbox;
use super::{Error, Link, Request};

/// One rank's connections to all ranks of the job. Dropping it first writes all sent messages.
pub struct Socket {
    rank: usize,
    /// `None` for this rank.
    peers: Vec<Option<PeerConnection>>,
    /// Messages that this rank sends to itself.
    own: Mailbox,
    description: String,
}

impl Socket {
    /// Connects to the other ranks. If ranks are missing after `timeout`, all ranks that have
    /// connected get an error that lists them.
    pub fn start(rendezvous: &Rendezvous, timeout: Duration) -> Result<Arc<Self>, Error> {
        Self::start_unless(&AtomicBool::new(false), rendezvous, timeout)
    }

    /// Like [`Self::start`], but fails soon after `is_cancelled` is set.
    pub(super) fn start_unless(
        is_cancelled: &AtomicBool,
        rendezvous: &Rendezvous,
        timeout: Duration,
    ) -> Result<Arc<Self>, Error> {
        let rank = rendezvous.rank;
        let connections = connect::connect_ranks(rendezvous, timeout, is_cancelled)?;
        let mut peers = Vec::new();
        for (other, stream) in connections.into_iter().enumerate() {
            let started = stream.map(|stream| PeerConnection::start(other, stream)).transpose();
            let failed = Error::system(format!("the connection to rank {other}"));
            peers.push(started.map_err(failed)?);
        }
        let description = match &rendezvous.endpoint {
            Endpoint::Address(address) => format!("sockets (met at {address})"),
            Endpoint::File(place) => {
                format!("sockets (met by {})", rendezvous.file(place).display())
            }
        };
        Ok(Arc::new(Self { rank, peers, own: Mailbox::new(rank), description }))
    }
}

impl Link for Socket {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.peers.len()
    }

    fn describe(&self) -> String {
        self.description.clone()
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        if let Some(refused) = Request::invalid(to, self.size(), tag) {
            return refused;
        }
        match &self.peers[to] {
            Some(peer) => peer.send(tag, bytes),
            None => {
                self.own.deliver(tag, bytes.clone());
                Request::completed(to, Ok(bytes))
            }
        }
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        Request::invalid(from, self.size(), tag).unwrap_or_else(|| match &self.peers[from] {
            Some(peer) => peer.receive(tag, len),
            None => self.own.receive(tag, len),
        })
    }

    fn has_exited(&self, rank: usize) -> bool {
        self.peers[rank].as_ref().is_some_and(PeerConnection::is_closed)
    }

    fn abort(&self, code: i32) -> ! {
        for peer in self.peers.iter().flatten() {
            peer.abort(code);
        }
        // Gives the writers time to send this. A rank that does not get it sees the connection
        // break.
        thread::sleep(LAST_WORDS);
        process::exit(code)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let deadline = Instant::now() + CLOSING;
        // Concurrently, not one after another.
        for peer in self.peers.iter_mut().flatten() {
            peer.finish_sending();
        }
        for peer in self.peers.iter_mut().flatten() {
            peer.close(deadline);
        }
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket(rank {} of {}, {})", self.rank, self.size(), self.description)
    }
}

/// Time for an abort to reach the other ranks.
const LAST_WORDS: Duration = Duration::from_millis(300);
/// How long peers may take to read the last messages of an exiting rank.
const CLOSING: Duration = Duration::from_secs(10);
