//! The connection to one other rank, with one thread that writes and one that reads.
//!
//! A frame is a header of 20 bytes (`NSRF`, version, kind, tag, length), followed by the data.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::mailbox::Mailbox;
use crate::{Completer, Error, Request};

#[derive(Debug)]
pub struct PeerConnection {
    rank: usize,
    mailbox: Arc<Mailbox>,
    outgoing: Option<Sender<Outgoing>>,
    stream: TcpStream,
    /// Exits when everything is written, or when a write fails.
    writer: Option<JoinHandle<()>>,
    reader: Option<JoinHandle<()>>,
}

#[derive(Debug)]
enum Outgoing {
    Message { tag: u32, bytes: Vec<u8>, completion: Completer },
    Abort { code: i32 },
}

impl PeerConnection {
    /// The connection `stream` to rank `rank`.
    pub fn start(rank: usize, stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let mailbox = Arc::new(Mailbox::new(rank));
        let (outgoing, queue) = channel();
        let to = stream.try_clone()?;
        let from = stream.try_clone()?;
        let writer = thread::Builder::new()
            .name(format!("to rank {rank}"))
            .spawn(move || write_all(rank, to, &queue))?;
        let box_of_reader = Arc::clone(&mailbox);
        let reader = thread::Builder::new().name(format!("from rank {rank}")).spawn(move || {
            // Closing the mailbox ends all waits, also after an error.
            let _ = read_all(rank, from, &box_of_reader);
            box_of_reader.close();
        })?;
        let outgoing = Some(outgoing);
        let writer = Some(writer);
        let reader = Some(reader);
        Ok(Self { rank, mailbox, outgoing, stream, writer, reader })
    }

    pub fn send(&self, tag: u32, bytes: Vec<u8>) -> Request {
        let (request, completion) = Request::new(self.rank);
        if let Some(outgoing) = &self.outgoing {
            // If the writer has exited, the completion is dropped, and the request fails with
            // `Lost`.
            let _ = outgoing.send(Outgoing::Message { tag, bytes, completion });
        }
        request
    }

    pub fn receive(&self, tag: u32, len: usize) -> Request {
        self.mailbox.receive(tag, len)
    }

    /// Whether the peer has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.mailbox.is_closed()
    }

    /// Terminates the peer process with this exit code.
    pub fn abort(&self, code: i32) {
        if let Some(outgoing) = &self.outgoing {
            let _ = outgoing.send(Outgoing::Abort { code });
        }
    }

    /// Stops the writer once its queue is drained.
    pub fn finish_sending(&mut self) {
        self.outgoing = None;
    }

    /// Closes the connection when everything is written, or at `deadline`.
    pub fn close(&mut self, deadline: Instant) {
        self.outgoing = None;
        let writing = || self.writer.as_ref().is_some_and(|writer| !writer.is_finished());
        while writing() && Instant::now() < deadline {
            thread::sleep(LOOK);
        }
        // If the peer does not read, the rest is lost.
        let _ = self.stream.shutdown(Shutdown::Both);
        self.mailbox.close();
        for thread in [self.writer.take(), self.reader.take()].into_iter().flatten() {
            let _ = thread.join();
        }
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.close(Instant::now() + LAST_WORDS);
    }
}

/// Writes the queued messages until the queue is closed or the peer is gone.
fn write_all(rank: usize, mut stream: TcpStream, queue: &Receiver<Outgoing>) {
    for outgoing in queue {
        match outgoing {
            Outgoing::Message { tag, bytes, completion } => {
                let written = write_frame(&mut stream, KIND_MESSAGE, tag, &bytes);
                let failed = written.is_err();
                let lost = |_| Error::Lost { rank };
                completion.finish(written.map(|()| bytes).map_err(lost));
                if failed {
                    return;
                }
            }
            Outgoing::Abort { code } => {
                let _ = write_frame(&mut stream, KIND_ABORT, code.cast_unsigned(), &[]);
            }
        }
    }
    // The peer's reader sees the end of the data. This rank's reader continues.
    let _ = stream.shutdown(Shutdown::Write);
}

fn write_frame(stream: &mut TcpStream, kind: u16, tag: u32, bytes: &[u8]) -> io::Result<()> {
    let header = borsh::to_vec(&(MAGIC, VERSION, kind, tag, bytes.len() as u64))?;
    if bytes.len() <= SMALL {
        // One write avoids a second packet.
        return stream.write_all(&[&header[..], bytes].concat());
    }
    stream.write_all(&header)?;
    stream.write_all(bytes)
}

/// Reads frames into the mailbox until the peer or this rank closes the connection.
fn read_all(rank: usize, mut stream: TcpStream, mailbox: &Mailbox) -> io::Result<()> {
    while mailbox.wait_for_room() {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header)?;
        let Some(Header { kind, tag, len }) = Header::parse(&header) else {
            tracing::warn!("rank {rank} sent data that is not a message; closing its connection");
            let _ = stream.shutdown(Shutdown::Both);
            return Ok(());
        };
        if kind == KIND_ABORT {
            let code = tag.cast_signed();
            eprintln!("rank {rank} ended the job with code {code}");
            process::exit(code);
        }
        // Grow the buffer as data arrives, so that a bogus length allocates little.
        let mut bytes = Vec::with_capacity(len.min(FIRST_BYTES) as usize);
        (&mut stream).take(len).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        mailbox.deliver(tag, bytes);
    }
    Ok(())
}

/// The start of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Header {
    kind: u16,
    tag: u32,
    len: u64,
}

impl Header {
    /// `None` if the bytes are not a header.
    fn parse(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let (magic, version, kind, tag, len): ([u8; 4], u16, u16, u32, u64) =
            borsh::from_slice(bytes).ok()?;
        let ours = magic == *MAGIC && version == VERSION;
        let known = kind == KIND_MESSAGE || kind == KIND_ABORT && len == 0;
        (ours && known && len <= MAX_BYTES).then_some(Self { kind, tag, len })
    }
}

const MAGIC: &[u8; 4] = b"NSRF";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 20;
const KIND_MESSAGE: u16 = 0;
/// The tag is the exit code.
const KIND_ABORT: u16 = 1;
/// Larger than any message.
const MAX_BYTES: u64 = 1 << 40;
/// Up to this size, a message is copied behind its header and sent with it.
const SMALL: usize = 8 << 10;
/// The most that is allocated before any data has arrived.
const FIRST_BYTES: u64 = 4 << 20;
/// Time between checks of the writer.
const LOOK: Duration = Duration::from_millis(1);
/// How long a peer may take to read the last messages of an exiting rank.
const LAST_WORDS: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_other_versions_kinds_and_sizes_are_rejected() {
        let mut good = [0; HEADER_BYTES];
        good[0..4].copy_from_slice(MAGIC);
        good[4] = 1;
        good[8] = 7;
        good[13] = 1;
        let want = Header { kind: KIND_MESSAGE, tag: 7, len: 256 };
        assert_eq!(Header::parse(&good), Some(want));
        for (at, value) in [(0, b'X'), (4, 2), (6, 9), (19, 1)] {
            let mut bad = good;
            bad[at] = value;
            assert_eq!(Header::parse(&bad), None, "byte {at}");
        }
    }
}
