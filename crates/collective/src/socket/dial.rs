//! The caller's side of the handshake.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::random_bytes;
use neuroshard_base::timeout::Countdown;

use super::handshake;
use super::handshake::{
    Failure, Hello, Introduction, MAX_GREETING, MAX_REPLY, Nonce, Nonces, Proven, Reply, Secret,
    listening_place,
};

/// A connection to a listener that has introduced itself, and may be a stranger.
pub struct Answer {
    stream: TcpStream,
    nonces: Nonces,
    introduction: Proven<Introduction>,
}

impl Answer {
    pub fn dial(address: SocketAddr) -> Result<Self, Failure> {
        let mut stream = TcpStream::connect_timeout(&address, PATIENCE)?;
        let caller = random_bytes()?;
        handshake::send(&mut stream, &caller)?;
        let mut reader = Hurried { stream: &stream, deadline: Instant::now() + PATIENCE };
        let (listener, introduction): (Nonce, _) = handshake::receive(&mut reader, MAX_GREETING)?;
        Ok(Self { stream, nonces: Nonces { caller, listener }, introduction })
    }

    /// The files in which the listener claims to have stored the secret.
    pub fn files(&self) -> &[Vec<u8>] {
        &self.introduction.claim.files
    }

    pub fn knows(&self, secret: &Secret) -> bool {
        secret.accepts(&self.nonces, &self.introduction)
    }

    /// Fails if the listener is not `rank`, or not at the address that was dialed. Some addresses
    /// of a rank lead elsewhere from another host, and a stranger there could pass the call on.
    pub fn check_direct(&self, rank: usize) -> Result<(), Failure> {
        let claim = &self.introduction.claim;
        let place = listening_place(&self.stream, self.stream.peer_addr()?)?;
        if claim.rank == rank && claim.place == place { Ok(()) } else { Err(Failure::Diverted) }
    }

    /// Sends `hello` if the listener knows `secret`, and waits at most `timeout` for the reply.
    /// `None` if that time has passed.
    pub fn greet(
        mut self,
        secret: &Secret,
        hello: Hello,
        timeout: Duration,
    ) -> Result<Option<(TcpStream, Reply)>, Failure> {
        if !self.knows(secret) {
            return Err(Failure::Stranger);
        }
        handshake::send(&mut self.stream, &secret.prove(&self.nonces, hello)?)?;
        self.stream.set_read_timeout(Some(timeout.max(MIN_TIMEOUT)))?;
        let reply = match handshake::receive(&mut self.stream, MAX_REPLY) {
            Err(Failure::Connection(it)) if it.kind() == io::ErrorKind::WouldBlock => {
                return Ok(None);
            }
            reply => reply?,
        };
        self.stream.set_read_timeout(None)?;
        Ok(Some((self.stream, reply)))
    }
}

/// A reader with one deadline for all its bytes, which a slow sender cannot extend.
struct Hurried<'a> {
    stream: &'a TcpStream,
    deadline: Instant,
}

impl Read for Hurried<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(left))?;
        self.stream.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })
    }
}

/// How long one attempt waits for the connection, and then for the introduction.
const PATIENCE: Duration = Countdown::MAX_SLEEP;
/// A timeout of zero is invalid.
const MIN_TIMEOUT: Duration = Duration::from_millis(1);
