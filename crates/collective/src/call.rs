//! The description of a collective call. All ranks of a group compare it before they use any data.

use std::ops::Range;

use bytemuck::{Pod, Zeroable};

use super::Error;

/// One collective call; equal on every rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Call {
    /// Number of earlier calls of this group.
    pub sequence: u64,
    /// An [`Operation`].
    pub operation: u32,
    /// The root of a broadcast, else 0.
    pub root: u32,
    /// Elements of the whole buffer.
    pub len: u64,
    /// A digest of the ranks' parts.
    pub shape: u64,
}

/// The collectives, with their numbers in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum Operation {
    Barrier = 1,
    Broadcast = 2,
    AllGather = 3,
    ReduceScatter = 4,
    AllGatherParts = 5,
    AllReduce = 6,
    NewGroup = 7,
    AllToAll = 8,
}

impl Operation {
    fn name(number: u32) -> &'static str {
        let names = [
            (Self::Barrier, "barrier"),
            (Self::Broadcast, "broadcast"),
            (Self::AllGather, "all-gather"),
            (Self::ReduceScatter, "reduce-scatter"),
            (Self::AllGatherParts, "all-gather of parts"),
            (Self::AllReduce, "all-reduce"),
            (Self::NewGroup, "group creation"),
            (Self::AllToAll, "all-to-all"),
        ];
        names.iter().find(|(op, _)| *op as u32 == number).map_or("unknown", |(_, name)| name)
    }
}

impl Call {
    /// A call with `len` elements. The group sets `sequence` later.
    pub fn new(operation: Operation, len: usize) -> Self {
        Self { sequence: 0, operation: operation as u32, root: 0, len: len as u64, shape: 0 }
    }

    /// Adds the digest of `ranges`, the parts of the ranks.
    pub fn with_ranges(self, ranges: impl Iterator<Item = Range<usize>>) -> Self {
        // FNV-1a over the bounds. It only has to detect accidental differences.
        let bounds = ranges.flat_map(|r| [r.start as u64, r.end as u64]);
        let mix =
            |hash: u64, x: u64| (hash ^ x).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        Self { shape: bounds.fold(0xcbf2_9ce4_8422_2325, mix), ..self }
    }

    /// Returns an error that names `rank` if its call `theirs` differs from this one.
    pub fn check(&self, rank: usize, theirs: &Self) -> Result<(), Error> {
        if self == theirs {
            return Ok(());
        }
        let what = format!("it is in {}, the others in {}", theirs.describe(), self.describe());
        Err(Error::OutOfStep { rank, what })
    }

    fn describe(&self) -> String {
        let name = Operation::name(self.operation);
        let Self { sequence, root, len, shape, .. } = self;
        format!("call {sequence}, {name} of {len} elements (root {root}, parts {shape:016x})")
    }
}
