//! The connection handshake, which checks that two ranks belong to the same job.
//!
//! Hello: `NSRK`, version, token (16 bytes), rank, ranks, length and text of the caller's
//! addresses. Reply: `NSRK`, version, status, length and text. Numbers are 32-bit little-endian.
//! The token separates jobs on one network. It is not a secret: machines of the cluster can read
//! it.

use std::io::{self, Read, Write};

use borsh::BorshSerialize;

/// A value that all ranks of one job know, and no other job.
pub type Token = [u8; 16];

/// The first message of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub token: Token,
    pub rank: usize,
    pub ranks: usize,
    /// The addresses, with ports, at which it can be reached, separated by spaces.
    pub addresses: String,
}

/// The response to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The caller belongs to this job. Contains rank 0's table of addresses, one line per rank, or
    /// is empty.
    Welcome(String),
    /// The caller is rejected, with the reason.
    Refused(String),
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The connection broke or timed out.
    #[error("{0}")]
    Connection(#[from] io::Error),
    /// The bytes are not a handshake.
    #[error("another program answers there, not a rank of NeuroShard")]
    Garbage,
    /// The other rank has another version of this program.
    #[error("it uses version {0} of the handshake, this program uses {VERSION}")]
    Version(u32),
}

impl Hello {
    pub fn send(&self, stream: &mut impl Write) -> Result<(), Failure> {
        send(stream, (self.token, self.rank as u32, self.ranks as u32, &self.addresses))
    }

    pub fn receive(stream: &mut impl Read) -> Result<Self, Failure> {
        check_start(stream)?;
        let mut token = [0; 16];
        stream.read_exact(&mut token)?;
        let rank = number(stream)? as usize;
        let ranks = number(stream)? as usize;
        let addresses = text(stream, MAX_ADDRESSES)?;
        Ok(Self { token, rank, ranks, addresses })
    }
}

impl Reply {
    pub fn send(&self, stream: &mut impl Write) -> Result<(), Failure> {
        match self {
            Self::Welcome(text) => send(stream, (0_u32, text)),
            Self::Refused(why) => send(stream, (1_u32, why)),
        }
    }

    pub fn receive(stream: &mut impl Read) -> Result<Self, Failure> {
        check_start(stream)?;
        let status = number(stream)?;
        let text = text(stream, MAX_TABLE)?;
        match status {
            0 => Ok(Self::Welcome(text)),
            1 => Ok(Self::Refused(text)),
            _ => Err(Failure::Garbage),
        }
    }
}

/// Writes the tag, the version and `body` at once.
fn send(stream: &mut impl Write, body: impl BorshSerialize) -> Result<(), Failure> {
    Ok(stream.write_all(&borsh::to_vec(&(MAGIC, VERSION, body))?)?)
}

fn check_start(stream: &mut impl Read) -> Result<(), Failure> {
    let mut magic = [0; 4];
    stream.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Err(Failure::Garbage);
    }
    match number(stream)? {
        VERSION => Ok(()),
        other => Err(Failure::Version(other)),
    }
}

fn number(stream: &mut impl Read) -> Result<u32, Failure> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

fn text(stream: &mut impl Read, most: usize) -> Result<String, Failure> {
    let len = number(stream)? as usize;
    if len > most {
        return Err(Failure::Garbage);
    }
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes)?;
    String::from_utf8(bytes).map_err(|_| Failure::Garbage)
}

const MAGIC: &[u8; 4] = b"NSRK";
const VERSION: u32 = 1;
/// Maximum bytes of one rank's addresses.
pub(crate) const MAX_ADDRESSES: usize = 4096;
/// Maximum bytes of the table of all ranks' addresses.
const MAX_TABLE: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_is_rejected_without_allocating_its_claimed_size() {
        let hello = Hello { token: [7; 16], rank: 3, ranks: 4, addresses: String::new() };
        let bytes_of = |change: fn(&mut Vec<u8>)| {
            let mut bytes = b"NSRK\x01\0\0\0".to_vec();
            bytes.extend([7; 16]);
            bytes.extend(3_u32.to_le_bytes());
            bytes.extend(4_u32.to_le_bytes());
            bytes.extend(0_u32.to_le_bytes());
            change(&mut bytes);
            Hello::receive(&mut &bytes[..])
        };
        assert_eq!(bytes_of(|_| {}).unwrap(), hello);
        assert!(matches!(bytes_of(|b| b[0] = b'G'), Err(Failure::Garbage)));
        assert!(matches!(bytes_of(|b| b[4] = 9), Err(Failure::Version(9))));
        // A length of 4 GiB.
        assert!(matches!(bytes_of(|b| b[32..].fill(255)), Err(Failure::Garbage)));
        assert!(matches!(bytes_of(|b| b.truncate(20)), Err(Failure::Connection(_))));
    }
}
