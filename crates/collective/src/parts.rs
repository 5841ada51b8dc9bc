//! Partitions of a buffer: which rank owns which elements.

use std::ops::Range;

use super::Error;

/// A division of `0..len` among ranks into consecutive ranges. Ranges may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// Rank r owns `starts[r]..starts[r + 1]`.
    starts: Vec<usize>,
}

impl Partition {
    /// Divides `len` elements among `ranks` ranks as evenly as possible, in whole blocks of `block`
    /// elements. The last block may be shorter.
    ///
    /// # Panics
    /// If `ranks` or `block` is 0 (a caller bug).
    pub fn even(len: usize, ranks: usize, block: usize) -> Self {
        assert!(ranks > 0 && block > 0, "ranks and block size must be positive");
        Self { starts: (0..=ranks).map(|rank| Self::even_start(len, ranks, block, rank)).collect() }
    }

    /// The first element of `rank` in [`Self::even`], in constant time.
    pub fn even_start(len: usize, ranks: usize, block: usize, rank: usize) -> usize {
        let blocks = len.div_ceil(block) as u128 * rank as u128 / ranks as u128;
        (blocks as usize * block).min(len)
    }

    /// Rank r owns the next `lengths[r]` elements.
    pub fn from_lengths(lengths: impl IntoIterator<Item = usize>) -> Self {
        let mut starts = vec![0];
        let mut end = 0;
        for len in lengths {
            end += len;
            starts.push(end);
        }
        Self { starts }
    }

    /// The same division when every element becomes `count` elements, for example bytes.
    pub fn times(&self, count: usize) -> Self {
        Self { starts: self.starts.iter().map(|start| start * count).collect() }
    }

    pub fn ranks(&self) -> usize {
        self.starts.len() - 1
    }

    pub fn len(&self) -> usize {
        self.starts.last().copied().unwrap_or(0)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fails unless it divides `len` elements among `size` ranks.
    pub(super) fn check(&self, len: usize, size: usize) -> Result<(), Error> {
        if self.ranks() == size && self.len() == len {
            return Ok(());
        }
        let what = format!(
            "{} parts of {} elements do not divide {len} elements among {size} ranks",
            self.ranks(),
            self.len()
        );
        Err(Error::Group { what })
    }

    /// The elements of rank `rank`.
    pub fn range_of(&self, rank: usize) -> Range<usize> {
        self.starts[rank]..self.starts[rank + 1]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_everything_once_in_whole_blocks() {
        for len in [0, 1, 5, 4096, 10_000, 123_457] {
            for ranks in [1, 2, 3, 4, 8] {
                for block in [1, 16, 4096] {
                    let parts = Partition::even(len, ranks, block);
                    assert_eq!((parts.len(), parts.ranks()), (len, ranks));
                    let mut next = 0;
                    for rank in 0..ranks {
                        let part = parts.range_of(rank);
                        assert_eq!(part.start, next);
                        assert!(part.start.is_multiple_of(block) || part.start == len);
                        next = part.end;
                    }
                    assert_eq!(next, len);
                    let sizes = (0..ranks).map(|r| parts.range_of(r).len().div_ceil(block));
                    let least = sizes.clone().min();
                    let most = sizes.max();
                    assert!(most.unwrap() - least.unwrap() <= 1);
                }
            }
        }
    }
}
