//! The handshake, in which two ranks prove to each other that they know their job's secret.
//!
//! 1. The caller sends a nonce.
//! 2. The listener sends its own nonce, an [`Introduction`], and its proof.
//! 3. The caller checks that proof, and only then sends a [`Hello`] and its own proof.
//! 4. The listener checks that, and sends a [`Reply`] when all its callers have arrived.
//!
//! A proof is a keyed hash of the side, both nonces and the message. So it is worthless in another
//! connection, and a stranger who poses as a listener gets nothing that depends on any file.
//!
//! A message is `NSRK`, the version, the length of its body, and the body in Borsh. Numbers are
//! 32-bit little-endian.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::{fmt, fs};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::random_bytes;

/// What all ranks of one job know, and nobody else.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(u128);

pub type Nonce = [u8; 32];

/// The fresh values of one connection.
#[derive(Clone, Copy, Debug, BorshSerialize)]
pub struct Nonces {
    pub caller: Nonce,
    pub listener: Nonce,
}

/// What a listener tells every caller.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Introduction {
    pub rank: usize,
    /// Where the call has arrived: see [`listening_place`].
    pub place: String,
    /// The paths of the copies of the rendezvous file, which has the secret. They are bytes,
    /// because a path need not be UTF-8.
    pub files: Vec<Vec<u8>>,
}

/// What a caller tells a listener that knows the secret.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Hello {
    pub job: Option<String>,
    pub rank: usize,
    pub ranks: usize,
    /// The addresses, with ports, at which it can be reached, separated by spaces.
    pub addresses: String,
}

/// The response to a hello.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Reply {
    /// The caller belongs to this job. Contains rank 0's table of addresses, one line per rank, or
    /// is empty.
    Welcome(String),
    /// The caller is rejected, with the reason.
    Refused(String),
}

/// A message that only one side of a connection sends.
pub trait Claim: BorshSerialize {
    /// Keeps the proofs of the two sides apart.
    const SIDE: &str;
}

impl Claim for Introduction {
    const SIDE: &str = "NeuroShard ranks 2: listener";
}

impl Claim for Hello {
    const SIDE: &str = "NeuroShard ranks 2: caller";
}

/// A message with the proof that its sender knows the secret.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct Proven<T> {
    pub claim: T,
    proof: [u8; 32],
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The connection broke or timed out.
    #[error("{0}")]
    Connection(#[from] io::Error),
    /// The bytes are not a handshake.
    #[error("it is another program, not a rank of NeuroShard")]
    Garbage,
    /// The other rank has another version of this program.
    #[error("it uses version {0} of the handshake, this program uses {VERSION}")]
    Version(u32),
    #[error("it does not know this job's secret")]
    Stranger,
    #[error("the call has reached another listener than the one that was dialed")]
    Diverted,
    /// The listener has named files, but none of them gives a secret.
    #[error("{0}")]
    NoSecret(String),
}

impl Secret {
    pub fn generate() -> io::Result<Self> {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&random_bytes()?[..16]);
        Ok(Self(u128::from_be_bytes(bytes)))
    }

    pub fn from_hex(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32).map(Self)
    }

    pub fn to_hex(&self) -> String {
        format!("{:032x}", self.0)
    }

    pub fn prove<T: Claim>(&self, nonces: &Nonces, claim: T) -> io::Result<Proven<T>> {
        Ok(Proven { proof: self.keyed_hash(nonces, &claim)?.into(), claim })
    }

    pub fn accepts<T: Claim>(&self, nonces: &Nonces, proven: &Proven<T>) -> bool {
        // BLAKE3's hashes compare in constant time.
        self.keyed_hash(nonces, &proven.claim).is_ok_and(|hash| hash == proven.proof)
    }

    fn keyed_hash<T: Claim>(&self, nonces: &Nonces, claim: &T) -> io::Result<blake3::Hash> {
        let key = blake3::derive_key(T::SIDE, &self.0.to_be_bytes());
        Ok(blake3::keyed_hash(&key, &borsh::to_vec(&(nonces, claim))?))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The listener's end of `stream`, which is `address`. Both sides get the same text, unless a third
/// party passes the call on. Every host has addresses such as 127.0.0.1, so a call within a host
/// also names that host.
pub fn listening_place(stream: &TcpStream, address: SocketAddr) -> io::Result<String> {
    let ip = address.ip().to_canonical();
    let mut place = SocketAddr::new(ip, address.port()).to_string();
    if ip.is_loopback() || stream.local_addr()?.ip() == stream.peer_addr()?.ip() {
        place += &fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    }
    Ok(place)
}

/// Writes one message at once.
pub fn send(stream: &mut impl Write, body: &impl BorshSerialize) -> Result<(), Failure> {
    Ok(stream.write_all(&borsh::to_vec(&(MAGIC, VERSION, borsh::to_vec(body)?))?)?)
}

/// Reads one message of at most `max_bytes`, and nothing after it.
pub fn receive<T: BorshDeserialize>(
    stream: &mut impl Read,
    max_bytes: usize,
) -> Result<T, Failure> {
    let mut magic = [0; 4];
    stream.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Err(Failure::Garbage);
    }
    match number(stream)? {
        VERSION => {}
        other => return Err(Failure::Version(other)),
    }
    let len = number(stream)? as usize;
    if len > max_bytes {
        return Err(Failure::Garbage);
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body)?;
    borsh::from_slice(&body).map_err(|_| Failure::Garbage)
}

fn number(stream: &mut impl Read) -> Result<u32, Failure> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

const MAGIC: &[u8; 4] = b"NSRK";
const VERSION: u32 = 2;
/// Maximum bytes of a message from a side that has not proven anything yet.
pub const MAX_GREETING: usize = 16 << 10;
/// Maximum bytes of the table of all ranks' addresses.
pub const MAX_REPLY: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello { job: None, rank: 3, ranks: 4, addresses: String::new() }
    }

    #[test]
    fn garbage_is_rejected_without_allocating_its_claimed_size() {
        let changed = |change: fn(&mut Vec<u8>)| {
            let mut bytes = Vec::new();
            send(&mut bytes, &hello()).unwrap();
            change(&mut bytes);
            receive::<Hello>(&mut &bytes[..], MAX_GREETING)
        };
        assert_eq!(changed(|_| {}).unwrap(), hello());
        assert!(matches!(changed(|b| b[0] = b'G'), Err(Failure::Garbage)));
        assert!(matches!(changed(|b| b[4] = 9), Err(Failure::Version(9))));
        // A length of 4 GiB, of the body and of the addresses.
        assert!(matches!(changed(|b| b[8..12].fill(255)), Err(Failure::Garbage)));
        assert!(matches!(changed(|b| b[29..].fill(255)), Err(Failure::Garbage)));
        assert!(matches!(changed(|b| b.truncate(20)), Err(Failure::Connection(_))));
    }

    #[test]
    fn a_proof_holds_only_for_its_secret_nonces_and_message() {
        let secret = Secret::generate().unwrap();
        let nonces = Nonces { caller: [1; 32], listener: [2; 32] };
        let proven = secret.prove(&nonces, hello()).unwrap();
        assert!(secret.accepts(&nonces, &proven));
        assert!(!Secret::generate().unwrap().accepts(&nonces, &proven));
        assert!(!secret.accepts(&Nonces { caller: [3; 32], ..nonces }, &proven));
        assert!(!secret.accepts(&Nonces { listener: [3; 32], ..nonces }, &proven));
        assert!(
            !secret.accepts(&nonces, &Proven { claim: Hello { rank: 2, ..hello() }, ..proven })
        );
    }
}
