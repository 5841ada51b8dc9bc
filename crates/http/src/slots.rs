//! A bounded number of concurrent connections, shared fairly among their sources.
//!
//! A plain semaphore would let one client lock everybody out by holding all permits. Here the
//! source that holds the most slots makes room for the others.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, oneshot};

/// Slots for the connections from sources of type `S`. Clones share them.
#[derive(Clone, Debug)]
pub struct Slots<S> {
    capacity: usize,
    /// The oldest first.
    holders: Arc<Mutex<Vec<Holder<S>>>>,
    freed: Arc<Notify>,
}

#[derive(Debug)]
struct Holder<S> {
    source: S,
    /// Dropping it evicts the slot, and it is closed once the slot is dropped.
    slot: oneshot::Sender<()>,
}

/// One of the [`Slots`], until it is dropped or evicted.
#[derive(Debug)]
pub struct ConnectionSlot {
    evicted: oneshot::Receiver<()>,
    freed: Arc<Notify>,
}

impl<S: Copy + Ord> Slots<S> {
    /// `capacity` free slots.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, holders: Arc::default(), freed: Arc::default() }
    }

    /// Takes a slot at once. If none is free, this evicts the oldest slot of the source that holds
    /// the most. It suits short exchanges, in which the oldest is the most likely to be idle.
    pub fn take(&self, source: S) -> ConnectionSlot {
        let mut holders = self.holders();
        let slot = self.add(&mut holders, source);
        if holders.len() > self.capacity
            && let Some((largest, _)) = most_frequent(holders.iter().map(|it| it.source))
        {
            holders.extract_if(.., |holder| holder.source == largest).next();
        }
        slot
    }

    /// Takes a free slot, or the newest of a source that holds at least two more than `source`.
    fn try_take(&self, source: S) -> Option<ConnectionSlot> {
        let mut holders = self.holders();
        if holders.len() >= self.capacity {
            let own = holders.iter().filter(|holder| holder.source == source).count();
            let largest = most_frequent(holders.iter().map(|holder| holder.source));
            let (largest, _) = largest.filter(|(_, count)| *count >= own + 2)?;
            let newest = holders.iter().rposition(|holder| holder.source == largest)?;
            holders.remove(newest);
        }
        Some(self.add(&mut holders, source))
    }

    fn add(&self, holders: &mut Vec<Holder<S>>, source: S) -> ConnectionSlot {
        let (slot, evicted) = oneshot::channel();
        holders.push(Holder { source, slot });
        ConnectionSlot { evicted, freed: self.freed.clone() }
    }

    fn holders(&self) -> MutexGuard<'_, Vec<Holder<S>>> {
        let mut holders = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        holders.retain(|holder| !holder.slot.is_closed());
        holders
    }
}

impl ConnectionSlot {
    /// Runs `work` in this slot. `None` if it is evicted first.
    pub async fn run<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            output = work => Some(output),
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.evicted.close();
        self.freed.notify_one();
    }
}

/// [`Slots`] for long requests, which wait for their turn instead of evicting one of their own
/// source. Clones share the queue.
#[derive(Clone, Debug)]
pub struct SlotQueue<S> {
    running: Slots<S>,
    waiting: Slots<S>,
}

impl<S: Copy + Ord> SlotQueue<S> {
    /// A queue that runs `capacity` requests at a time, while as many may wait.
    pub fn new(capacity: usize) -> Self {
        Self::with_waiting(capacity, capacity)
    }

    /// The same, with another number that may wait.
    pub(crate) fn with_waiting(capacity: usize, waiting: usize) -> Self {
        Self { running: Slots::new(capacity), waiting: Slots::new(waiting) }
    }

    /// Waits for a slot. `None` if the queue is full, and this request has to make room.
    pub async fn acquire(&self, source: S) -> Option<ConnectionSlot> {
        if let Some(slot) = self.running.try_take(source) {
            return Some(slot);
        }
        let wait = async {
            loop {
                let mut freed = pin!(self.running.freed.notified());
                freed.as_mut().enable();
                match self.running.try_take(source) {
                    Some(slot) => return slot,
                    None => freed.await,
                }
            }
        };
        self.waiting.take(source).run(wait).await
    }
}

/// The addresses that count as one source: an IPv4 address, or the /48 prefix of an IPv6 address,
/// which is the most that one customer usually gets.
pub fn address_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 80 << 80).into(),
        address => address,
    }
}

/// The most frequent source and its count. Among equals, the one that appears first.
pub fn most_frequent<S: Copy + Ord>(
    sources: impl DoubleEndedIterator<Item = S> + Clone,
) -> Option<(S, usize)> {
    let mut counts = BTreeMap::<S, usize>::new();
    for source in sources.clone() {
        *counts.entry(source).or_default() += 1;
    }
    sources.rev().map(|source| (source, counts[&source])).max_by_key(|(_, count)| *count)
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn is_evicted(slot: &mut ConnectionSlot) -> bool {
        slot.evicted.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn a_flood_evicts_only_its_own_slots() {
        let slots = Slots::new(4);
        let mut honest = slots.take('a');
        let mut flood = Vec::from_iter((0..10).map(|_| slots.take('b')));
        assert!(!is_evicted(&mut honest));
        let evicted = Vec::from_iter(flood.iter_mut().map(is_evicted));
        assert_eq!(evicted, [[true; 7].as_slice(), &[false; 3]].concat());
    }

    #[test]
    fn a_source_waits_for_itself_but_makes_room_for_another() {
        let queue = SlotQueue::new(2);
        let context = &mut Context::from_waker(Waker::noop());
        let mut requests = Vec::from_iter("aaaaab".chars().map(|it| Box::pin(queue.acquire(it))));
        let mut poll = |index: usize| requests[index].as_mut().poll(context);
        let [Poll::Ready(Some(mut oldest)), Poll::Ready(Some(mut newest))] = [poll(0), poll(1)]
        else {
            panic!("both slots were free")
        };
        assert!((2..5).all(|index| poll(index).is_pending()));
        assert!(matches!(poll(2), Poll::Ready(None)), "only two may wait");
        let Poll::Ready(Some(_other)) = poll(5) else { panic!("one source has kept all slots") };
        assert_eq!((is_evicted(&mut oldest), is_evicted(&mut newest)), (false, true));
        drop(oldest);
        assert!(matches!(poll(3), Poll::Ready(Some(_))));
    }

    #[test]
    fn ipv6_addresses_count_by_prefix() {
        let prefix = |text: &str| address_prefix(text.parse().unwrap());
        assert_eq!(prefix("2001:db8:1:ffff::1"), prefix("2001:db8:1::2"));
        assert_ne!(prefix("2001:db8:1::1"), prefix("2001:db8:2::1"));
        assert_eq!(prefix("::ffff:192.0.2.1"), prefix("192.0.2.1"));
        assert_ne!(prefix("::ffff:192.0.2.1"), prefix("::ffff:192.0.2.2"));
    }
}
