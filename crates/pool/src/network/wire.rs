//! The control messages of a pool: JSON after its length, as a little-endian `u32`.

use std::{fmt, io};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_node::p2p::Channel;
use neuroshard_train::parallel::{MachineProfile, MemoryBudget};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::KnownAnswer;

/// The resources that a machine offers to a pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Offer {
    /// A name for logs.
    pub name: String,
    /// Under which the leader can ban it.
    pub identity: MachineId,
    /// The memory for its stage.
    pub budget: MemoryBudget,
    /// The FLOP/s that it sustains in training.
    pub flops_per_s: f64,
}

/// Identifies a machine across its restarts. With a current invitation, a machine may claim any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineId(pub u32);

/// How a rank's part in a formation has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageFailure {
    /// Whose fault it is.
    pub origin: FailureOrigin,
    /// The error with its causes.
    pub message: String,
}

/// The origin of a [`StageFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureOrigin {
    /// A lost or stalled machine, a connection, or a file of the leader. A retry may succeed.
    Network,
    /// This rank.
    Own,
    /// The failure of another rank.
    Consequence,
}

/// The first message of every connection. Its form never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub protocol: u32,
    pub program: String,
    pub arithmetic: u32,
}

/// The second message.
#[derive(Debug, Serialize, Deserialize)]
pub enum Opening {
    /// The control channel of a machine, to the leader. With the same `secret`, it can return after
    /// its invitation was revoked.
    Join { token: Hash, secret: Hash, offer: Offer, addresses: Vec<NodeAddress> },
    /// The link to a lower rank. The answer is `null`.
    Link { formation: u64, rank: usize },
}

/// From the leader to a machine.
#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    /// It is admitted, and should measure its link and run this probe.
    Welcome(KnownAnswer),
    Start(Box<Assignment>),
    /// The current formation is over.
    Release,
    Notice(String),
    /// The pool's work is done, or has failed with this error. The machine closes the channel.
    Finish(Option<String>),
}

/// A machine's place in a formation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// Random, so that a connection for an earlier formation is not mistaken.
    pub formation: u64,
    pub rank: usize,
    pub stages: Vec<Stage>,
    pub task: serde_json::Value,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stage {
    pub peer: PeerId,
    pub addresses: Vec<NodeAddress>,
    pub profile: MachineProfile,
}

/// From a machine to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub enum MachineReport {
    /// The answer to [`Command::Welcome`].
    Measured { latency_s: f64, bytes_per_s: f64 },
    /// It has failed a probe, after training from this step since its previous one.
    WrongAnswer { trained_from: Option<u64> },
    /// Its part in the formation has ended, and whether it wants no other.
    Ended { failure: Option<StageFailure>, is_leaving: bool },
}

/// The code with which a channel is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Close {
    /// This side is done with the channel. A machine should connect again.
    Released = 0,
    Finished = 1,
    Failed = 2,
    Refused = 3,
    /// The machine is known now, and should connect again at once.
    Registered = 4,
    /// The machine leaves in good order. A connection that is merely dropped has the code 0.
    Left = 5,
}

impl MachineId {
    /// That of the leader.
    pub const LEADER: Self = Self(0);
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl Version {
    pub fn own() -> Self {
        let program = env!("CARGO_PKG_VERSION").to_owned();
        Self { protocol: PROTOCOL, program, arithmetic: ARITHMETIC }
    }

    /// Why a peer with this version cannot take part, if it cannot.
    pub fn objection(&self) -> Option<String> {
        let own = Self::own();
        let Self { protocol, program, arithmetic } = self;
        let difference = if *arithmetic != own.arithmetic {
            format!("it has version {arithmetic} of the arithmetic, the pool {}", own.arithmetic)
        } else if *self != own {
            let program = program.escape_debug().to_string();
            let own = &own.program;
            format!("it runs {program:.40} (pool protocol {protocol}), the pool {own} ({PROTOCOL})")
        } else {
            return None;
        };
        Some(format!("{difference}; install the same release of neuroshard on all machines"))
    }
}

impl Close {
    pub fn close(self, channel: &Channel, reason: &str) {
        channel.close(self as u32, reason);
    }

    pub fn is(self, code: Option<u64>) -> bool {
        code == Some(self as u64)
    }
}

pub async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    stream.write_all(&[&(text.len() as u32).to_le_bytes(), &text[..]].concat()).await
}

/// The next message. One that is malformed or above `max_bytes` is [`io::ErrorKind::InvalidData`].
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> io::Result<T> {
    let length = stream.read_u32_le().await? as usize;
    if length > max_bytes {
        return Err(invalid(format!("a message of {length} bytes exceeds {max_bytes}")));
    }
    let mut text = vec![0; length];
    stream.read_exact(&mut text).await?;
    // The parser's own message would quote the peer.
    let malformed =
        |error: serde_json::Error| format!("malformed message at byte {}", error.column());
    serde_json::from_slice(&text).map_err(|error| invalid(malformed(error)))
}

pub(super) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Text from another machine, without control characters and shortened to `max_chars`. A message
/// keeps its end, which has the cause and the remedy.
pub(super) fn printable(text: &str, max_chars: usize) -> String {
    let text = match text.chars().nth(max_chars) {
        Some(_) => abbreviate(text, max_chars.saturating_sub("...".len())),
        None => text.to_owned(),
    };
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The version of these messages.
const PROTOCOL: u32 = 11;
/// The limit of every message but a [`Command`].
pub const MAX_BYTES: usize = 16 << 10;
/// An assignment carries the settings of a run, or a genesis file.
pub(crate) const MAX_COMMAND_BYTES: usize = 4 << 20;
