//! The listener's side of the handshake.
//!
//! Anybody may connect, so nothing here blocks, and no failure of a caller ends the wait. Callers
//! that have proven nothing get no thread and a bounded number of sockets: a new one displaces the
//! oldest, and a rank that is displaced calls again.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use borsh::BorshDeserialize;
use neuroshard_base::crypto::random_bytes;

use super::handshake;
use super::handshake::{
    Failure, Hello, Introduction, MAX_GREETING, Nonces, Proven, Secret, listening_place,
};

/// The calls to one listener whose handshake is under way.
pub struct Reception<'a> {
    listener: &'a TcpListener,
    rank: usize,
    secret: &'a Secret,
    files: &'a [PathBuf],
    /// Oldest first.
    unproven: VecDeque<Call>,
    /// Why the last caller was turned away.
    pub last_rejection: Option<String>,
}

/// A caller that knows the secret, and waits for its reply.
pub struct Caller {
    pub hello: Hello,
    pub stream: TcpStream,
    pub ip: IpAddr,
}

struct Call {
    stream: TcpStream,
    ip: IpAddr,
    /// Set once the listener has introduced itself.
    nonces: Option<Nonces>,
}

impl<'a> Reception<'a> {
    /// Answers calls to `rank`, and names `files` to every caller.
    pub fn open(
        listener: &'a TcpListener,
        rank: usize,
        secret: &'a Secret,
        files: &'a [PathBuf],
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self { listener, rank, secret, files, unproven: VecDeque::new(), last_rejection: None })
    }

    /// Advances every handshake as far as it can without waiting. Returns those that succeeded.
    pub fn poll(&mut self) -> Vec<Caller> {
        self.accept();
        let mut callers = Vec::new();
        for mut call in std::mem::take(&mut self.unproven) {
            match self.advance(&mut call) {
                Ok(None) => self.unproven.push_back(call),
                Ok(Some(hello)) => callers.push(Caller { hello, stream: call.stream, ip: call.ip }),
                Err(Failure::Connection(_)) if call.nonces.is_none() => {}
                Err(Failure::Connection(_)) => self.reject(call.ip, "it did not prove the secret"),
                Err(failure) => {
                    // A rank of another version learns this one from the start of any message.
                    let _ = handshake::send(&mut call.stream, &());
                    self.reject(call.ip, &failure.to_string());
                }
            }
        }
        callers
    }

    pub fn reject(&mut self, ip: IpAddr, why: &str) {
        self.last_rejection = Some(format!("a caller at {ip} was rejected: {why}"));
    }

    fn accept(&mut self) {
        for _ in 0..CALLS_PER_POLL {
            let accepted = self.listener.accept();
            if accepted.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return;
            }
            // Another error may mean that too many files are open.
            if accepted.is_err() || self.unproven.len() == MAX_UNPROVEN {
                self.unproven.pop_front();
            }
            if let Ok((stream, from)) = accepted
                && stream.set_nonblocking(true).is_ok()
            {
                let ip = from.ip().to_canonical();
                self.unproven.push_back(Call { stream, ip, nonces: None });
            }
        }
    }

    fn advance(&self, call: &mut Call) -> Result<Option<Hello>, Failure> {
        let Some(nonces) = &call.nonces else {
            if let Some(caller) = receive_if_complete(&mut call.stream)? {
                let nonces = Nonces { caller, listener: random_bytes()? };
                self.introduce(&mut call.stream, &nonces)?;
                call.nonces = Some(nonces);
            }
            return Ok(None);
        };
        let Some(hello) = receive_if_complete::<Proven<Hello>>(&mut call.stream)? else {
            return Ok(None);
        };
        if !self.secret.accepts(nonces, &hello) {
            return Err(Failure::Stranger);
        }
        call.stream.set_nonblocking(false)?;
        Ok(Some(hello.claim))
    }

    fn introduce(&self, stream: &mut TcpStream, nonces: &Nonces) -> Result<(), Failure> {
        let place = listening_place(stream, stream.local_addr()?)?;
        let files = self.files.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect();
        let introduction = Introduction { rank: self.rank, place, files };
        handshake::send(stream, &(nonces.listener, self.secret.prove(nonces, introduction)?))
    }
}

/// The next message, once all of it has arrived. Until then its bytes stay in the socket.
fn receive_if_complete<T: BorshDeserialize>(stream: &mut TcpStream) -> Result<Option<T>, Failure> {
    let mut arrived = [0; MAX_GREETING];
    let len = match stream.peek(&mut arrived) {
        Ok(0) => return Err(Failure::Connection(ErrorKind::UnexpectedEof.into())),
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
        peeked => peeked?,
    };
    match handshake::receive::<T>(&mut &arrived[..len], MAX_GREETING) {
        Err(Failure::Connection(_)) => Ok(None),
        Err(failure) => Err(failure),
        Ok(_) => handshake::receive(stream, MAX_GREETING).map(Some),
    }
}

/// Far below the usual limit of 1,024 open files.
const MAX_UNPROVEN: usize = 128;
/// Under a flood, a rank still has 16 polls for its proof.
const CALLS_PER_POLL: usize = MAX_UNPROVEN / 16;
