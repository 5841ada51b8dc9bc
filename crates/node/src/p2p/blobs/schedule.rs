//! Assigns the ranges of a blob to its holders.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::crypto::PeerId;

/// The missing ranges, and the holders assigned to them.
#[derive(Debug)]
pub(super) struct Schedule {
    waiting: VecDeque<Range<u64>>,
    /// By first byte.
    requested: BTreeMap<u64, Requested>,
}

#[derive(Debug)]
struct Requested {
    end: u64,
    since: Instant,
    holders: Vec<PeerId>,
}

/// What an idle connection does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// It requests this range.
    Request(Range<u64>),
    /// It waits: others were asked for all missing ranges.
    Wait,
    /// All ranges are there.
    Complete,
}

impl Schedule {
    pub(super) fn new(missing: Vec<Range<u64>>) -> Self {
        Self { waiting: missing.into(), requested: BTreeMap::new() }
    }

    /// A range for `holder`. In the endgame this may duplicate a request that is older than
    /// `patience`, so that one slow holder cannot delay the blob.
    pub(super) fn next(&mut self, holder: PeerId, now: Instant, patience: Duration) -> Next {
        if let Some(range) = self.waiting.pop_front() {
            let requested = Requested { end: range.end, since: now, holders: vec![holder] };
            self.requested.insert(range.start, requested);
            return Next::Request(range);
        }
        let is_complete = self.requested.is_empty();
        let is_late = |requested: &Requested| {
            now.saturating_duration_since(requested.since) >= patience
                && !requested.holders.contains(&holder)
        };
        let late = self.requested.iter_mut().filter(|(_, requested)| is_late(requested));
        match late.min_by_key(|(_, requested)| requested.since) {
            Some((start, requested)) => {
                requested.holders.push(holder);
                requested.since = now;
                Next::Request(*start..requested.end)
            }
            None if is_complete => Next::Complete,
            None => Next::Wait,
        }
    }

    /// Marks a range as complete. Returns whether this is its first arrival.
    pub(super) fn finish(&mut self, range: &Range<u64>) -> bool {
        self.requested.remove(&range.start).is_some()
    }

    /// Releases a range that `holder` did not send.
    pub(super) fn give_back(&mut self, range: &Range<u64>, holder: PeerId) {
        if let Some(requested) = self.requested.get_mut(&range.start) {
            requested.holders.retain(|other| *other != holder);
            if requested.holders.is_empty() {
                self.requested.remove(&range.start);
                self.waiting.push_front(range.clone());
            }
        }
    }

    /// Releases all ranges assigned to `holder`.
    pub(super) fn give_back_all(&mut self, holder: PeerId) {
        let ranges = self.requested.iter().map(|(start, requested)| *start..requested.end);
        for range in ranges.collect::<Vec<_>>() {
            self.give_back(&range, holder);
        }
    }

    pub(super) fn missing_bytes(&self) -> u64 {
        let waiting = self.waiting.iter().map(|range| range.end - range.start);
        let requested = self.requested.iter().map(|(start, requested)| requested.end - start);
        waiting.chain(requested).sum()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.waiting.is_empty() && self.requested.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_ranges_go_to_a_second_holder() {
        let [a, b] = [1, 2].map(PeerId::from_index);
        let mut schedule = Schedule::new(vec![0..10, 10..15]);
        let (start, patience) = (Instant::now(), Duration::from_secs(1));
        assert_eq!(schedule.next(a, start, patience), Next::Request(0..10));
        assert_eq!(schedule.next(b, start, patience), Next::Request(10..15));
        assert_eq!(schedule.next(b, start, patience), Next::Wait);
        let later = start + patience;
        assert_eq!(schedule.next(b, later, 2 * patience), Next::Wait);
        assert_eq!(schedule.next(b, later, patience), Next::Request(0..10));
        assert_eq!(schedule.next(b, later, patience), Next::Wait);
        assert_eq!(schedule.missing_bytes(), 15);
        assert!(schedule.finish(&(0..10)));
        assert!(!schedule.finish(&(0..10)));
        schedule.give_back(&(0..10), a);
        schedule.give_back_all(b);
        assert_eq!(schedule.next(a, later, patience), Next::Request(10..15));
        assert!(schedule.finish(&(10..15)));
        assert!(schedule.is_complete());
        assert_eq!(schedule.next(a, later, patience), Next::Complete);
    }
}
