//! The outbound message queue of a peer.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use neuroshard_base::crypto::PeerId;
use tokio::sync::Notify;

use super::lock;

/// A byte-bounded queue with one flow per origin, so that a peer whose messages this node forwards
/// cannot crowd out the others. Flows share the link by self-clocked fair queuing (Golestani 1994).
///
/// When it is full, the longest flow loses its oldest message. Consensus retransmits what still
/// matters, and old votes are useless to a returning peer. Half is reserved for [`Origin::Own`].
#[derive(Debug)]
pub(super) struct MessageQueue {
    max_bytes: usize,
    state: Mutex<State>,
    added: Notify,
}

/// Who is charged for a message. A reply is charged to whoever asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Own,
    Member(PeerId),
    /// All non-members together, because anyone can make keys.
    Guests,
}

#[derive(Debug, Default)]
struct State {
    /// None is empty.
    flows: BTreeMap<Origin, Flow>,
    /// In bytes: the finish time of the last message that was sent.
    virtual_time: u64,
    bytes: usize,
    dropped: u64,
}

#[derive(Debug, Default)]
struct Flow {
    messages: VecDeque<Arc<Vec<u8>>>,
    bytes: usize,
    /// The virtual start time of its first message.
    start: u64,
}

impl MessageQueue {
    /// An empty queue for `max_bytes`. There is always room for one message.
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, state: Mutex::default(), added: Notify::new() }
    }

    pub(super) fn push(&self, origin: Origin, message: Arc<Vec<u8>>) {
        let mut state = lock(&self.state);
        let start = state.virtual_time;
        let bytes = cost(&message);
        let flow = state.flows.entry(origin).or_insert_with(|| Flow { start, ..Flow::default() });
        flow.messages.push_back(message);
        flow.bytes += bytes;
        state.bytes += bytes;
        let length = |(origin, flow): &(&Origin, &Flow)| match origin {
            Origin::Own if flow.bytes <= self.max_bytes / 2 => 0,
            _ => flow.bytes,
        };
        while state.bytes > self.max_bytes.max(bytes)
            && let Some((&longest, _)) = state.flows.iter().max_by_key(length)
        {
            state.take_oldest(longest);
            state.dropped += 1;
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

    /// Whether the messages of `origin` take half of the queue, above which they may be dropped.
    pub(super) fn is_backlogged(&self, origin: Origin) -> bool {
        lock(&self.state).flows.get(&origin).is_some_and(|flow| flow.bytes >= self.max_bytes / 2)
    }

    /// How many messages were dropped since the start.
    pub(super) fn dropped(&self) -> u64 {
        lock(&self.state).dropped
    }

    /// The next message, if one is waiting.
    pub(super) fn pop(&self) -> Option<Arc<Vec<u8>>> {
        let mut state = lock(&self.state);
        let finish = |flow: &Flow| flow.start + cost(&flow.messages[0]) as u64;
        let (&origin, flow) = state.flows.iter_mut().min_by_key(|(_, flow)| finish(flow))?;
        flow.start = finish(flow);
        state.virtual_time = flow.start.max(state.virtual_time);
        state.take_oldest(origin)
    }
}

impl State {
    fn take_oldest(&mut self, origin: Origin) -> Option<Arc<Vec<u8>>> {
        let flow = self.flows.get_mut(&origin)?;
        let message = flow.messages.pop_front()?;
        flow.bytes -= cost(&message);
        self.bytes -= cost(&message);
        if flow.messages.is_empty() {
            self.flows.remove(&origin);
        }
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

    const HONEST: Origin = Origin::Member(PeerId([2; 32]));
    const ATTACKER: Origin = Origin::Member(PeerId([1; 32]));

    #[test]
    fn many_short_flows_do_not_evict_a_large_proposal() {
        let queue = MessageQueue::new(16_000);
        queue.push(Origin::Own, Arc::new(vec![0; 1000]));
        for i in 0..21 {
            queue.push(Origin::Member(PeerId([i; 32])), Arc::new(vec![1; 900]));
        }
        assert!(queue.dropped() > 0);
        assert!(std::iter::from_fn(|| queue.pop()).any(|message| message[0] == 0));
    }

    #[test]
    fn the_oldest_messages_are_dropped() {
        let queue = MessageQueue::new(300);
        for i in 0..5 {
            queue.push(HONEST, Arc::new(vec![i; 36]));
        }
        assert_eq!(queue.dropped(), 2);
        assert_eq!(queue.pop().unwrap()[0], 2);
        queue.push(HONEST, Arc::new(vec![9; 1000]));
        assert_eq!(queue.pop().unwrap().len(), 1000);
        assert!(queue.pop().is_none());
        assert_eq!(lock(&queue.state).bytes, 0);
    }

    #[test]
    fn a_flood_evicts_nothing_of_others_and_gets_at_most_half_of_the_link() {
        for (size, burst) in [(1, 1), (1, 500), (900, 1), (900, 50), (5000, 9)] {
            let queue = MessageQueue::new(20_000);
            for _ in 0..10 {
                queue.push(HONEST, Arc::new(vec![0; 436]));
            }
            let mut sent = [0; 2];
            while sent[0] < 5000 {
                for _ in 0..burst {
                    queue.push(ATTACKER, Arc::new(vec![1; size]));
                }
                let message = queue.pop().unwrap();
                sent[usize::from(message[0])] += cost(&message);
                assert!(sent[1] <= sent[0] + 500, "bursts of {burst} x {size} bytes: {sent:?}");
            }
        }
    }
}
