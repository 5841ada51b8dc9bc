//! Messages between the ranks of one group, for its collectives: a header, then the payload.
//!
//! The payload is pipelined in pieces, so the receiver reduces one while the next arrive.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::call::Call;
use super::contexts::Contexts;
use super::frame::{FRAME, Frame};
use super::{Error, Link, Request, sum};

/// Per-rank state shared by all groups of a job.
#[derive(Debug)]
pub(super) struct World {
    pub link: Arc<dyn Link>,
    /// The host of every rank of the link.
    pub hosts: Vec<u64>,
    pub contexts: Arc<Contexts>,
    timeout_ns: AtomicU64,
}

impl World {
    /// All ranks of `link`.
    pub fn new(link: Arc<dyn Link>, hosts: Vec<u64>) -> Self {
        let timeout_ns = AtomicU64::new(super::default_timeout().as_nanos() as u64);
        Self { link, hosts, contexts: Arc::default(), timeout_ns }
    }

    /// The same, but with its own timeout.
    pub fn with_own_timeout(&self) -> Self {
        let link = self.link.clone();
        let hosts = self.hosts.clone();
        let timeout_ns = AtomicU64::new(self.timeout_ns.load(Ordering::Relaxed));
        Self { link, hosts, contexts: self.contexts.clone(), timeout_ns }
    }

    /// How long a rank may take to respond.
    pub fn timeout(&self) -> Duration {
        Duration::from_nanos(self.timeout_ns.load(Ordering::Relaxed))
    }

    /// The timeout for a wait that depends on up to `depth` other waits. It grows with the depth,
    /// so the rank next to a silent rank reports it first.
    pub fn timeout_at_depth(&self, depth: u32) -> Duration {
        let timeout = self.timeout();
        timeout.saturating_add((timeout / 4).min(GRACE) * depth)
    }

    pub fn set_timeout(&self, timeout: Duration) {
        let ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        self.timeout_ns.store(ns, Ordering::Relaxed);
    }
}

#[derive(Debug)]
pub(super) struct GroupLink {
    world: Arc<World>,
    /// The members' ranks in the link. Errors name these.
    members: Vec<usize>,
    /// This rank's index in `members`.
    rank: usize,
    /// The tag of all its messages.
    tag: u32,
    /// Number of the group.
    context: u64,
    /// Number of exchanges of other ranks that happen before any exchange here.
    depth: u32,
    /// Buffers to reuse.
    spare: Mutex<Vec<Vec<u8>>>,
}

/// One step of an exchange.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendRecvStep {
    /// Index of the rank to which this rank sends.
    pub to: usize,
    /// Index of the rank from which this rank receives.
    pub from: usize,
    /// Number of earlier exchanges of other ranks for which this step may have to wait.
    pub depth: u32,
    /// Number of contributors to the sent data.
    pub contributors: usize,
    /// Number of contributors that the received data must have.
    pub expected: usize,
}

/// What to do with received bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveMode {
    /// Replace the present data.
    Copy,
    /// Add them, as f32, to the present data.
    Add,
}

impl GroupLink {
    /// The link between `members` under `tag`; this rank is `members[rank]`. The members may have
    /// to wait for `depth` earlier exchanges of other ranks.
    pub fn new(
        world: Arc<World>,
        members: Vec<usize>,
        rank: usize,
        tag: u32,
        context: u64,
        depth: u32,
    ) -> Self {
        Self { world, members, rank, tag, context, depth, spare: Mutex::default() }
    }

    pub fn rank(&self) -> usize {
        self.rank
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// Sends the byte ranges `out` of `data`, and receives the ranges `into`. The two do not
    /// overlap. Each is one stream of bytes.
    pub fn send_recv(
        &self,
        call: &Call,
        exchange: SendRecvStep,
        data: &mut [u8],
        out: &[Range<usize>],
        into: &[Range<usize>],
        mode: ReceiveMode,
    ) -> Result<(), Error> {
        let mut sending = Sending::start(self, call, exchange, data, out);
        let timeout = self.timeout(exchange.depth);
        let want = into.iter().map(Range::len).sum();
        let mut frame = self.frame(call, exchange.from, want, timeout)?;
        if frame.contributors != exchange.expected as u64 {
            let want = exchange.expected;
            let got = frame.contributors as usize;
            return Err(Error::Contributors { want, got });
        }
        let pieces = split_into_pieces(into);
        if frame.is_whole() {
            for piece in &pieces {
                store_piece(data, piece, frame.inline(), mode);
            }
            return sending.finish(data, timeout);
        }
        let from = self.members[exchange.from];
        let mut posted = pieces.iter().map(|piece| {
            let len = piece.iter().map(Range::len).sum();
            self.world.link.receive(from, self.tag, len)
        });
        let mut coming: VecDeque<Request> = posted.by_ref().take(WINDOW).collect();
        for piece in &pieces {
            let Some(request) = coming.pop_front() else { break };
            let bytes = request.wait(timeout)?;
            coming.extend(posted.next());
            sending.one_more(data, timeout)?;
            store_piece(data, piece, &bytes, mode);
            self.recycle(bytes);
        }
        sending.finish(data, timeout)
    }

    /// Sends all of `data`.
    pub fn send_to(&self, call: &Call, to: usize, data: &[u8]) -> Result<(), Error> {
        let exchange = SendRecvStep { to, from: to, depth: 0, contributors: 1, expected: 1 };
        let whole = 0..data.len();
        let mut sending = Sending::start(self, call, exchange, data, &[whole]);
        sending.finish(data, self.timeout(0))
    }

    /// Receives all of `data`.
    pub fn receive_from(
        &self,
        call: &Call,
        from: usize,
        depth: u32,
        data: &mut [u8],
    ) -> Result<(), Error> {
        let timeout = self.timeout(depth);
        let mut frame = self.frame(call, from, data.len(), timeout)?;
        if frame.is_whole() {
            data.copy_from_slice(frame.inline());
            return Ok(());
        }
        let len = data.len();
        let whole = 0..len;
        for piece in split_into_pieces(std::slice::from_ref(&whole)) {
            let size = piece.iter().map(Range::len).sum();
            let bytes = self.world.link.receive(self.members[from], self.tag, size);
            let bytes = bytes.wait(timeout)?;
            store_piece(data, &piece, &bytes, ReceiveMode::Copy);
            self.recycle(bytes);
        }
        Ok(())
    }

    /// Reports to all others that this rank failed in `call`, so that they stop waiting for it.
    pub fn report_failure(&self, call: &Call, error: &Error) {
        let frame = Frame::failure(self.context, call, error);
        for (index, peer) in self.members.iter().enumerate() {
            if index != self.rank {
                // Best effort: a rank that misses the message times out instead.
                let bytes = bytemuck::bytes_of(&frame).to_vec();
                drop(self.world.link.send(*peer, self.tag, bytes));
            }
        }
    }

    /// Receives the header from index `from`. The payload must have `want` bytes.
    fn frame(
        &self,
        call: &Call,
        from: usize,
        want: usize,
        timeout: Duration,
    ) -> Result<Frame, Error> {
        let rank = self.members[from];
        let bytes = self.world.link.receive(rank, self.tag, FRAME).wait(timeout)?;
        let frame = Frame::parse(&bytes, rank, self.context, call)?;
        if frame.bytes == want as u64 {
            return Ok(frame);
        }
        let what = format!("it sends {} bytes, but {want} are expected", frame.bytes);
        Err(Error::OutOfStep { rank, what })
    }

    /// Why a send failed: if the receiver is gone, the failure that it reported before.
    fn reason(&self, call: &Call, error: Error) -> Error {
        let Error::Lost { rank } = error else { return error };
        // Any message other than a header has a different length, which ends the loop with an
        // error.
        while let Some(Ok(bytes)) = self.world.link.receive(rank, self.tag, FRAME).poll() {
            if let Err(reason) = Frame::parse(&bytes, rank, self.context, call) {
                return reason;
            }
        }
        error
    }

    fn timeout(&self, depth: u32) -> Duration {
        self.world.timeout_at_depth(self.depth + depth)
    }

    fn buffer(&self) -> Vec<u8> {
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        spare.pop().unwrap_or_default()
    }

    fn recycle(&self, buffer: Vec<u8>) {
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        if buffer.capacity() > 0 && spare.len() < 2 * WINDOW {
            spare.push(buffer);
        }
    }
}

/// A payload that is being sent.
struct Sending<'a> {
    group_link: &'a GroupLink,
    call: Call,
    to: usize,
    pieces: std::vec::IntoIter<Vec<Range<usize>>>,
    under_way: VecDeque<Request>,
}

impl<'a> Sending<'a> {
    /// Sends the header and the first pieces.
    fn start(
        group_link: &'a GroupLink,
        call: &Call,
        exchange: SendRecvStep,
        data: &[u8],
        out: &[Range<usize>],
    ) -> Self {
        let bytes = out.iter().map(Range::len).sum();
        let mut frame = Frame::new(group_link.context, call, exchange.contributors, bytes);
        let mut pieces = split_into_pieces(out);
        if frame.is_whole() {
            let mut at = 0;
            for range in pieces.drain(..).flatten() {
                frame.inline()[at..at + range.len()].copy_from_slice(&data[range.clone()]);
                at += range.len();
            }
        }
        let to = group_link.members[exchange.to];
        let header =
            group_link.world.link.send(to, group_link.tag, bytemuck::bytes_of(&frame).to_vec());
        let under_way = VecDeque::from([header]);
        let call = *call;
        let mut sending = Self { group_link, call, to, pieces: pieces.into_iter(), under_way };
        for _ in 0..WINDOW {
            sending.next(data);
        }
        sending
    }

    fn next(&mut self, data: &[u8]) {
        let Some(piece) = self.pieces.next() else { return };
        let mut bytes = self.group_link.buffer();
        bytes.clear();
        for range in piece {
            bytes.extend_from_slice(&data[range]);
        }
        self.under_way.push_back(self.group_link.world.link.send(
            self.to,
            self.group_link.tag,
            bytes,
        ));
    }

    /// Waits for the oldest piece that is being sent, then sends the next one.
    fn one_more(&mut self, data: &[u8], timeout: Duration) -> Result<(), Error> {
        if let Some(request) = self.under_way.pop_front() {
            let sent = request.wait(timeout);
            self.group_link
                .recycle(sent.map_err(|error| self.group_link.reason(&self.call, error))?);
        }
        self.next(data);
        Ok(())
    }

    fn finish(&mut self, data: &[u8], timeout: Duration) -> Result<(), Error> {
        while !self.under_way.is_empty() {
            self.one_more(data, timeout)?;
        }
        Ok(())
    }
}

/// Stores or adds one received piece.
fn store_piece(data: &mut [u8], piece: &[Range<usize>], mut bytes: &[u8], mode: ReceiveMode) {
    for range in piece {
        let (here, rest) = bytes.split_at(range.len());
        bytes = rest;
        let there = &mut data[range.clone()];
        match mode {
            ReceiveMode::Copy => there.copy_from_slice(here),
            ReceiveMode::Add => sum::add_bytes(bytemuck::cast_slice_mut(there), here),
        }
    }
}

/// Splits the ranges into pieces of at most [`PIECE`] bytes. Short ranges share a piece.
fn split_into_pieces(ranges: &[Range<usize>]) -> Vec<Vec<Range<usize>>> {
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut room = PIECE;
    for range in ranges {
        let mut start = range.start;
        while start < range.end {
            let end = range.end.min(start + room);
            piece.push(start..end);
            room -= end - start;
            start = end;
            if room == 0 {
                pieces.push(std::mem::take(&mut piece));
                room = PIECE;
            }
        }
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    pieces
}

/// The most that one level of depth adds to a timeout.
const GRACE: Duration = Duration::from_secs(2);

/// Bytes of a piece: a multiple of 4, so that no f32 is split.
const PIECE: usize = 1 << 20;

/// Number of pieces that are sent or received at once, per direction.
const WINDOW: usize = 4;
