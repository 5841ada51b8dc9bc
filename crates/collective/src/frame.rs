//! The header of every message of a collective.

use std::time::Duration;

use bytemuck::{Pod, Zeroable};

use super::Error;
use super::call::Call;

/// A header. Short payloads are inside it. All ranks of a job must have the same byte order; the
/// magic number checks this.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Frame {
    magic: u64,
    /// The group.
    pub context: u64,
    /// The current call of the sender.
    pub call: Call,
    /// Number of ranks whose values are summed in the payload; 1 if the call is not a sum.
    pub contributors: u64,
    /// Length of the payload.
    pub bytes: u64,
    /// 0, or why the sender failed: the `kind` of a [`FailureReport`].
    failure: u32,
    failed_rank: u32,
    inline: [u8; INLINE],
}

/// Payloads up to this size are sent inside the header.
pub(super) const INLINE: usize = 128;

/// Size of a header.
pub(super) const FRAME: usize = size_of::<Frame>();

/// The last byte is the version of the header and of the exchange.
const MAGIC: u64 = u64::from_ne_bytes(*b"nshard\0\x01");

impl Frame {
    /// The header for a payload of `bytes` bytes.
    pub fn new(context: u64, call: &Call, contributors: usize, bytes: usize) -> Self {
        let contributors = contributors as u64;
        let bytes = bytes as u64;
        let magic = MAGIC;
        let call = *call;
        let inline = [0; INLINE];
        Self { magic, context, call, contributors, bytes, failure: 0, failed_rank: 0, inline }
    }

    /// The header by which the sender reports that it failed, and why.
    pub fn failure(context: u64, call: &Call, error: &Error) -> Self {
        let failure = FailureReport::from_error(error);
        let mut frame = Self { failure: failure.kind, ..Self::new(context, call, 0, 0) };
        frame.failed_rank = failure.rank as u32;
        let text = failure.what.as_bytes();
        let len = text.len().min(INLINE);
        frame.inline[..len].copy_from_slice(&text[..len]);
        frame
    }

    /// The storage for an inline payload.
    pub fn inline(&mut self) -> &mut [u8] {
        let len = (self.bytes as usize).min(INLINE);
        &mut self.inline[..len]
    }

    /// Whether the payload is inside the header.
    pub fn is_whole(&self) -> bool {
        self.bytes as usize <= INLINE
    }

    /// Parses `bytes`, which came from `rank`. Returns an error if they belong to another group or
    /// call, or report a failure.
    pub fn parse(bytes: &[u8], rank: usize, context: u64, call: &Call) -> Result<Self, Error> {
        let frame: Self = bytemuck::try_pod_read_unaligned(bytes)
            .ok()
            .filter(|f: &Self| f.magic == MAGIC)
            .ok_or_else(|| Error::OutOfStep {
                rank,
                what: "its message has no header of this version: another binary?".into(),
            })?;
        if frame.context != context {
            let what = "its message belongs to another group of ranks".into();
            return Err(Error::OutOfStep { rank, what });
        }
        if frame.failure != 0 {
            let text = String::from_utf8_lossy(&frame.inline);
            let what = text.trim_end_matches('\0').to_owned();
            let kind = frame.failure;
            let failed_rank = frame.failed_rank as usize;
            return Err(FailureReport { kind, rank: failed_rank, what }.into_error(
                rank,
                &frame.call,
                call,
            ));
        }
        call.check(rank, &frame.call)?;
        Ok(frame)
    }
}

/// The wire form of an error, sent to the other ranks so that they stop waiting.
pub(super) struct FailureReport {
    /// Above 0.
    pub kind: u32,
    /// The rank that failed.
    pub rank: usize,
    /// The error message.
    pub what: String,
}

impl FailureReport {
    /// The report of `error` for the other ranks.
    pub fn from_error(error: &Error) -> Self {
        let (kind, rank, what) = match error {
            Error::OutOfStep { rank, what } => (1, *rank, what.clone()),
            Error::Lost { rank } => (2, *rank, String::new()),
            Error::Silent { ranks, waited } => {
                (3, ranks.first().copied().unwrap_or(0), waited.as_millis().to_string())
            }
            other => (4, 0, other.to_string()),
        };
        Self { kind, rank, what }
    }

    /// The error on this rank: rank `from` failed in call `theirs`, while this rank is in `mine`.
    pub fn into_error(self, from: usize, theirs: &Call, mine: &Call) -> Error {
        // A rank that was in a different call blames the wrong ranks. A rank that failed in an
        // earlier call does not.
        if theirs.sequence >= mine.sequence
            && let Err(error) = mine.check(from, theirs)
        {
            return error;
        }
        let Self { kind, rank, what } = self;
        match kind {
            1 => Error::OutOfStep { rank, what },
            2 => Error::Lost { rank },
            3 => {
                let waited = Duration::from_millis(what.parse().unwrap_or(0));
                Error::Silent { ranks: vec![rank], waited }
            }
            _ => Error::Transport { what: format!("rank {from} failed"), cause: what },
        }
    }
}
