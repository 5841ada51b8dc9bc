//! The wire format of range requests.
//!
//! The client opens a stream, writes a request and finishes. The response is a status byte and,
//! after [`RangeStatus::Range`], the encoded range, whose length follows from the request.

use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{GROUP_BYTES, Hash};

use super::RANGE_BYTES;

/// A request for a range of a blob.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RangeRequest {
    pub hash: Hash,
    /// Its size, which must match the holder's.
    pub size_bytes: u64,
    /// First byte.
    pub(super) start: u64,
    /// After the last byte.
    pub(super) end: u64,
}

pub(super) const REQUEST_BYTES: usize = 32 + 3 * 8;

impl RangeRequest {
    pub(super) fn encode(&self) -> Vec<u8> {
        // Writing to memory cannot fail.
        borsh::to_vec(self).unwrap_or_default()
    }

    /// The range, if it is valid.
    pub fn range(&self) -> Option<Range<u64>> {
        let Self { size_bytes, start, end, .. } = *self;
        let is_range = start < end && end <= size_bytes && end - start <= RANGE_BYTES;
        let is_aligned = start.is_multiple_of(GROUP_BYTES)
            && (end.is_multiple_of(GROUP_BYTES) || end == size_bytes);
        (is_range && is_aligned).then_some(start..end)
    }
}

/// The first byte of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum RangeStatus {
    /// The range follows.
    Range = 0,
    /// The holder does not have the blob.
    Unknown = 1,
    /// The range is not in the blob, or the blob has another size.
    Invalid = 2,
    /// The holder is at capacity. The client may retry.
    Busy = 3,
}

impl RangeStatus {
    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Range, Self::Unknown, Self::Invalid, Self::Busy]
            .into_iter()
            .find(|response| *response as u8 == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ranges_of_the_blob_are_valid() {
        let request =
            |size_bytes, start, end| RangeRequest { hash: Hash([7; 32]), size_bytes, start, end };
        let valid = request(3 << 20, 1 << 20, 2 << 20);
        assert_eq!(valid.encode().len(), REQUEST_BYTES);
        assert_eq!(RangeRequest::try_from_slice(&valid.encode()).unwrap(), valid);
        assert_eq!(valid.range(), Some(1 << 20..2 << 20));
        assert_eq!(request(100, 0, 100).range(), Some(0..100));
        for (size, start, end) in [
            (100, 0, 101),
            (100, 0, 0),
            (100, 50, 100),
            (100, u64::MAX, 0),
            (1 << 30, 0, 1 << 30),
            (1 << 30, 0, 1000),
            (u64::MAX, u64::MAX - 1, u64::MAX),
        ] {
            assert_eq!(request(size, start, end).range(), None, "{size} {start} {end}");
        }
    }
}
