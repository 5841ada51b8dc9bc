//! Message matching: the queues of unexpected messages and of posted receives.

use std::collections::{HashMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::{Completer, Error, Request};

/// The messages of one peer.
#[derive(Debug)]
pub struct Mailbox {
    peer: usize,
    state: Mutex<State>,
    /// Notified when a receive is posted or the mailbox is closed.
    wanted: Condvar,
}

#[derive(Debug, Default)]
struct State {
    arrived: HashMap<u32, VecDeque<Vec<u8>>>,
    arrived_bytes: usize,
    posted: HashMap<u32, VecDeque<(usize, Completer)>>,
    posted_count: usize,
    /// The peer is gone, or this rank is shutting down.
    closed: bool,
}

impl Mailbox {
    pub fn new(peer: usize) -> Self {
        Self { peer, state: Mutex::default(), wanted: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No code panics between two related changes.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts receiving `len` bytes under `tag`.
    pub fn receive(&self, tag: u32, len: usize) -> Request {
        let mut state = self.lock();
        if let Some(bytes) = state.arrived.get_mut(&tag).and_then(VecDeque::pop_front) {
            state.arrived_bytes -= bytes.len() + ENTRY_BYTES;
            self.wanted.notify_all();
            return Request::completed(self.peer, self.checked(tag, len, bytes));
        }
        if state.closed {
            return Request::completed(self.peer, Err(Error::Lost { rank: self.peer }));
        }
        let (request, completion) = Request::new(self.peer);
        state.posted.entry(tag).or_default().push_back((len, completion));
        state.posted_count += 1;
        self.wanted.notify_all();
        request
    }

    /// Stores a message that has arrived, or completes the receive that waits for it.
    pub fn deliver(&self, tag: u32, bytes: Vec<u8>) {
        let mut state = self.lock();
        match state.posted.get_mut(&tag).and_then(VecDeque::pop_front) {
            Some((len, completion)) => {
                state.posted_count -= 1;
                drop(state);
                completion.finish(self.checked(tag, len, bytes));
            }
            None => {
                state.arrived_bytes += bytes.len() + ENTRY_BYTES;
                state.arrived.entry(tag).or_default().push_back(bytes);
            }
        }
    }

    /// Backpressure: blocks while too many bytes are unread, unless a receive is posted, whose
    /// message may be next. Returns false if the mailbox was closed.
    pub fn wait_for_room(&self) -> bool {
        let mut state = self.lock();
        while !state.closed && state.posted_count == 0 && state.arrived_bytes > MAX_UNWANTED_BYTES {
            state = self.wanted.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        !state.closed
    }

    /// No more messages will arrive: all posted receives fail. Stored messages can still be
    /// received.
    pub fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.posted_count = 0;
        let posted = std::mem::take(&mut state.posted);
        self.wanted.notify_all();
        drop(state);
        for (_, completion) in posted.into_values().flatten() {
            completion.finish(Err(Error::Lost { rank: self.peer }));
        }
    }

    /// The memory of the messages that no receive has taken yet.
    pub fn unread_bytes(&self) -> usize {
        self.lock().arrived_bytes
    }

    /// Whether the peer is gone, or this rank is shutting down.
    pub fn is_closed(&self) -> bool {
        self.lock().closed
    }

    fn checked(&self, tag: u32, len: usize, bytes: Vec<u8>) -> Result<Vec<u8>, Error> {
        if bytes.len() == len {
            return Ok(bytes);
        }
        let what = format!("message {tag} should have {len} bytes, but has {}", bytes.len());
        Err(Error::OutOfStep { rank: self.peer, what })
    }
}

/// Above this many unread bytes, this rank stops reading from the connection.
const MAX_UNWANTED_BYTES: usize = 256 << 20;
/// The overhead of even an empty message, including a queue for its tag.
const ENTRY_BYTES: usize = 256;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn messages_match_receives_in_fifo_order() {
        let mailbox = Mailbox::new(3);
        let early = mailbox.receive(1, 2);
        mailbox.deliver(2, vec![9]);
        mailbox.deliver(1, vec![1, 1]);
        mailbox.deliver(1, vec![2]);
        assert_eq!(early.wait(TIMEOUT).unwrap(), [1, 1]);
        assert_eq!(mailbox.receive(1, 1).wait(TIMEOUT).unwrap(), [2]);
        assert_eq!(mailbox.receive(2, 1).wait(TIMEOUT).unwrap(), [9]);
    }

    #[test]
    fn received_messages_survive_disconnect() {
        let mailbox = Mailbox::new(3);
        let vain = mailbox.receive(1, 2);
        mailbox.deliver(2, vec![9]);
        mailbox.close();
        assert!(matches!(vain.wait(TIMEOUT), Err(Error::Lost { rank: 3 })));
        assert_eq!(mailbox.receive(2, 1).wait(TIMEOUT).unwrap(), [9]);
        assert!(matches!(mailbox.receive(2, 1).wait(TIMEOUT), Err(Error::Lost { rank: 3 })));
        assert!(!mailbox.wait_for_room());
    }

    #[test]
    fn full_mailbox_blocks_until_a_receive_is_posted() {
        let mailbox = Mailbox::new(0);
        mailbox.deliver(1, vec![0; MAX_UNWANTED_BYTES + 1]);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| mailbox.wait_for_room());
            std::thread::sleep(Duration::from_millis(50));
            assert!(!waiting.is_finished());
            let wanted = mailbox.receive(2, 1);
            assert!(waiting.join().unwrap());
            mailbox.deliver(2, vec![7]);
            assert_eq!(wanted.wait(TIMEOUT).unwrap(), [7]);
        });
    }
}
