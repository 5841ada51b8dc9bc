//! One message in transfer, split into pieces for the 32-bit counts of MPI.

use std::ffi::c_int;
use std::ops::Range;

use super::calls::Calls;
use super::error::MpiError;
use crate::{Completer, Error};

/// A send or receive that was started.
pub struct Transfer<C: Calls> {
    direction: Direction,
    peer: usize,
    tag: u32,
    /// The data. Neither moved nor touched until all pieces have completed.
    bytes: Vec<u8>,
    pieces: Vec<C::Pending>,
    /// Bytes received by the pieces that have completed.
    received: usize,
    completion: Option<Completer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Send,
    Receive,
}

impl<C: Calls> Transfer<C> {
    /// Starts sending to rank `peer`. `completion` gets a failure too.
    pub fn send(
        calls: &C,
        peer: usize,
        tag: u32,
        bytes: Vec<u8>,
        piece_bytes: usize,
        completion: Option<Completer>,
    ) -> Result<Self, Error> {
        Self::start(calls, Direction::Send, peer, tag, bytes, piece_bytes, completion)
    }

    /// Starts receiving `len` bytes from rank `peer`. `completion` gets a failure too.
    pub fn receive(
        calls: &C,
        peer: usize,
        tag: u32,
        len: usize,
        piece_bytes: usize,
        completion: Option<Completer>,
    ) -> Result<Self, Error> {
        // One spare byte exposes an over-long message: some libraries (Open MPI 4) do not report
        // truncation from MPI_Test.
        let bytes = vec![0; len + 1];
        Self::start(calls, Direction::Receive, peer, tag, bytes, piece_bytes, completion)
    }

    fn start(
        calls: &C,
        direction: Direction,
        peer: usize,
        tag: u32,
        bytes: Vec<u8>,
        piece_bytes: usize,
        completion: Option<Completer>,
    ) -> Result<Self, Error> {
        let pieces = Vec::new();
        let received = 0;
        let mut transfer = Self { direction, peer, tag, bytes, pieces, received, completion };
        let start = transfer.bytes.as_mut_ptr();
        let message = transfer.message_bytes();
        let room = transfer.bytes.len() - message;
        for piece in pieces_of(message, piece_bytes) {
            let last = piece.end == message;
            let piece = piece.start..piece.end + if last { room } else { 0 };
            let len = c_int::try_from(piece.len()).unwrap_or(c_int::MAX);
            let peer = peer as c_int;
            let tag = tag as c_int;
            let at = start.wrapping_add(piece.start);
            // SAFETY: the bytes are the transfer's own. They stay on the heap where they are, and
            // are not accessed, until `poll` has seen every piece complete; a transfer that never
            // completes is leaked (see `Drop`).
            let pending = unsafe {
                match direction {
                    Direction::Send => calls.send(at, len, peer, tag),
                    Direction::Receive => calls.receive(at, len, peer, tag),
                }
            };
            match pending {
                Ok(pending) => transfer.pieces.push(pending),
                Err(cause) => return Err(transfer.broken(cause)),
            }
        }
        Ok(transfer)
    }

    pub fn peer(&self) -> usize {
        self.peer
    }

    pub fn is_send(&self) -> bool {
        self.direction == Direction::Send
    }

    /// Checks the transfer. Returns `None` when it has completed and its completion has the result.
    pub fn poll(mut self, calls: &C) -> Option<Self> {
        // Pieces may complete in any order; the message completes with the last one.
        while let Some(piece) = self.pieces.last_mut() {
            match calls.test(piece) {
                Ok(None) => return Some(self),
                Ok(Some(bytes)) => {
                    self.received += bytes;
                    self.pieces.pop();
                }
                Err(cause) => return self.failed_piece(cause),
            }
        }
        let len = self.message_bytes();
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.truncate(len);
        if let Some(completion) = self.completion.take() {
            let whole = self.is_send() || self.received == len;
            completion.finish(if whole { Ok(bytes) } else { Err(self.other_length(len)) });
        }
        None
    }

    /// Reports a failure to the completion. The pieces keep running.
    pub fn fail(&mut self, error: Error) {
        if let Some(completion) = self.completion.take() {
            completion.finish(Err(error));
        }
    }

    /// A piece failed, for example because the message is longer than expected. Reports this to the
    /// completion. MPI can still be used.
    fn failed_piece(mut self, cause: MpiError) -> Option<Self> {
        self.pieces.pop();
        let error = cause.during(self.what());
        self.fail(error);
        (!self.pieces.is_empty()).then_some(self)
    }

    /// Length of the message in bytes.
    fn message_bytes(&self) -> usize {
        self.bytes.len() - usize::from(self.direction == Direction::Receive)
    }

    fn other_length(&self, want: usize) -> Error {
        let got = match self.received {
            got if got > want => "more".into(),
            got => got.to_string(),
        };
        let what = format!(
            "message {} should have {want} bytes, but has {got}",
            self.tag.saturating_sub(1)
        );
        Error::OutOfStep { rank: self.peer, what }
    }

    fn broken(mut self, cause: MpiError) -> Error {
        let error = cause.during(self.what());
        self.fail(error.clone());
        error
    }

    fn what(&self) -> String {
        let verb = match self.direction {
            Direction::Send => "sending to",
            Direction::Receive => "receiving from",
        };
        format!(
            "{verb} rank {} ({} bytes, message {})",
            self.peer,
            self.message_bytes(),
            self.tag.saturating_sub(1)
        )
    }
}

impl<C: Calls> Drop for Transfer<C> {
    fn drop(&mut self) {
        if !self.pieces.is_empty() {
            // MPI may still read or write these bytes.
            std::mem::forget(std::mem::take(&mut self.bytes));
        }
    }
}

/// The pieces of a message of `len` bytes. An empty message has one.
fn pieces_of(len: usize, piece_bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let count = len.div_ceil(piece_bytes).max(1);
    (0..count).map(move |i| i * piece_bytes..((i + 1) * piece_bytes).min(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_a_message() {
        let pieces = |len| pieces_of(len, 4).map(|p| (p.start, p.end)).collect::<Vec<_>>();
        assert_eq!(pieces(0), [(0, 0)]);
        assert_eq!(pieces(3), [(0, 3)]);
        assert_eq!(pieces(4), [(0, 4)]);
        assert_eq!(pieces(9), [(0, 4), (4, 8), (8, 9)]);
    }
}
