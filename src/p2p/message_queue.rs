//! The outbound message queue of a peer.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use super::lock;

/// A byte-bounded queue that drops its oldest messages. Consensus retransmits what still matters,
/// and old votes are useless to a returning peer.
#[derive(Debug)]
pub(super) struct MessageQueue {
    max_bytes: usize,
    state: Mutex<State>,
    added: Notify,
}

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<Arc<Vec<u8>>>,
    bytes: usize,
    dropped: u64,
}

impl MessageQueue {
    /// An empty queue for `max_bytes`. There is always room for one message.
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, state: Mutex::default(), added: Notify::new() }
    }

    pub(super) fn push(&self, message: Arc<Vec<u8>>) {
        let mut state = lock(&self.state);
        state.bytes += cost(&message);
        state.messages.push_back(message);
        while state.bytes > self.max_bytes && state.messages.len() > 1 {
            if let Some(oldest) = state.messages.pop_front() {
                state.bytes -= cost(&oldest);
                state.dropped += 1;
            }
        }
        drop(state);
        self.added.notify_one();
    }

    /// Waits for the next message. Only one task may wait.
    pub(super) async fn next(&self) -> Arc<Vec<u8>> {
        loop {
            if let Some(message) = self.pop() {
                return message;
            }
            self.added.notified().await;
        }
    }

    /// How many messages were dropped since the start.
    pub(super) fn dropped(&self) -> u64 {
        lock(&self.state).dropped
    }

    /// The next message, if one is waiting.
    pub(super) fn pop(&self) -> Option<Arc<Vec<u8>>> {
        let mut state = lock(&self.state);
        let message = state.messages.pop_front()?;
        state.bytes -= cost(&message);
        Some(message)
    }
}

/// A message's size plus a fixed overhead.
fn cost(message: &[u8]) -> usize {
    message.len() + 64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_messages_are_dropped() {
        let queue = MessageQueue::new(300);
        for i in 0..5 {
            queue.push(Arc::new(vec![i; 36]));
        }
        assert_eq!(queue.dropped(), 2);
        assert_eq!(queue.pop().unwrap()[0], 2);
        queue.push(Arc::new(vec![9; 1000]));
        assert_eq!(queue.pop().unwrap().len(), 1000);
        assert!(queue.pop().is_none());
        assert_eq!(lock(&queue.state).bytes, 0);
    }
}
