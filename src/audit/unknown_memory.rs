//! Which parts of the memory have results that were not computed.

use std::collections::BTreeMap;
use std::ops::Range;

use super::ResultId;

/// Ranges of addresses, each with the result that should be there. They do not overlap.
#[derive(Debug, Default)]
pub(super) struct UnknownMemory(BTreeMap<usize, (usize, ResultId)>);

impl UnknownMemory {
    /// The result `id` should be at `place`.
    pub fn add(&mut self, place: Range<usize>, id: ResultId) {
        self.remove(place.clone());
        if !place.is_empty() {
            self.0.insert(place.start, (place.end, id));
        }
    }

    /// Marks `place` as known.
    pub fn remove(&mut self, place: Range<usize>) {
        let cut: Vec<_> = self.overlapping(&place).collect();
        for (start, end, id) in cut {
            self.0.remove(&start);
            if start < place.start {
                self.0.insert(start, (place.start, id));
            }
            if place.end < end {
                self.0.insert(place.end, (end, id));
            }
        }
    }

    /// The results that should be at `place`, if they are not known.
    pub fn at(&self, place: &Range<usize>) -> impl Iterator<Item = ResultId> {
        self.overlapping(place).map(|(_, _, id)| id)
    }

    /// Start, end and result of each range that has a part of `place`.
    fn overlapping(&self, place: &Range<usize>) -> impl Iterator<Item = (usize, usize, ResultId)> {
        let (start, end) = (place.start, if place.is_empty() { 0 } else { place.end });
        // The ends ascend with the starts.
        let before = self.0.range(..end).rev().map(|(from, (to, id))| (*from, *to, *id));
        before.take_while(move |(_, to, _)| *to > start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_cut_where_others_overlap() {
        let id = |call| ResultId { step: 1, call, result: 0 };
        let calls = |memory: &UnknownMemory, place: Range<usize>| {
            let mut calls: Vec<_> = memory.at(&place).map(|id| id.call).collect();
            calls.sort_unstable();
            calls
        };
        let mut memory = UnknownMemory::default();
        memory.add(10..20, id(1));
        memory.add(20..30, id(2));
        memory.add(14..24, id(3));
        assert_eq!(calls(&memory, 0..100), [1, 2, 3]);
        assert_eq!(calls(&memory, 10..14), [1]);
        assert_eq!(calls(&memory, 14..24), [3]);
        assert_eq!(calls(&memory, 24..25), [2]);
        memory.remove(16..18);
        assert!(calls(&memory, 16..18).is_empty());
        assert_eq!(calls(&memory, 15..19), [3, 3]);
        memory.remove(0..16);
        assert!(calls(&memory, 0..18).is_empty());
        assert!(calls(&memory, 5..5).is_empty());
        memory.add(40..40, id(4));
        assert_eq!(calls(&memory, 0..100), [2, 3]);
    }
}
