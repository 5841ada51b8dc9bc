//! The schedule of `collective::tree` in device memory: which ranks exchange what, and which ranges
//! are added.
//!
//! At level l, a rank still has some parts. It keeps those whose index agrees with its own rank in
//! the bits 0 to l, sends the others to the rank that differs in bit l, and adds what it receives.
//! After level l every kept element is the sum of an aligned block of 2^(l+1) ranks. A rank adds
//! its own value and the received one, its partner in the other order. IEEE addition is
//! commutative, so the results are bitwise identical. All tensors of a call go through each level
//! together.

use std::ops::Range;

use neuroshard_kernels::backend::cuda::device::DeviceAddress;
use neuroshard_kernels::backend::cuda::{CommStream, InPlaceAdd};

use super::{DeviceLink, DeviceRange, SendRecv};
use crate::collective::Error;

/// The start address of a tensor, and the byte range of every rank's part.
#[derive(Clone, Debug)]
pub(super) struct DeviceTensor {
    pub at: DeviceAddress,
    pub ranges: Vec<Range<usize>>,
}

impl DeviceTensor {
    /// The part of rank `rank`.
    pub fn part(&self, rank: usize) -> DeviceRange {
        let range = &self.ranges[rank];
        DeviceRange { at: self.at.plus(range.start), bytes: range.len() }
    }
}

/// Transfers that run together, and then sums.
#[derive(Debug)]
pub(super) struct TransferStep {
    pub exchanges: Vec<SendRecv>,
    pub sums: Vec<InPlaceAdd>,
}

/// The steps after which the parts of this rank, which are f32, are their sums over all ranks.
pub(super) fn reduce_scatter(
    link: &dyn DeviceLink,
    comm_stream: &mut CommStream,
    all: &[DeviceTensor],
) -> Result<Vec<TransferStep>, Error> {
    let rank = link.rank();
    // The first level needs the most.
    let bytes = aligned_ranges(&matching_parts(all, rank, 0)).1.min(ROOM_BYTES);
    let room = comm_stream.recv_buffer(bytes).map_err(|error| failed(&error))?;
    let mut steps = Vec::new();
    for level in 0..link.size().ilog2() {
        let peer = rank ^ (1 << level);
        // Both ranks split in the same way: what one sends is what the other keeps.
        let sends = pieces(&matching_parts(all, peer, level), ROOM_BYTES);
        let keep = pieces(&matching_parts(all, rank, level), ROOM_BYTES);
        for piece in 0..sends.len().max(keep.len()) {
            let sends = sends.get(piece).cloned().unwrap_or_default();
            let keep = keep.get(piece).cloned().unwrap_or_default();
            let (places, needed) = aligned_ranges(&keep);
            debug_assert!(needed <= bytes, "a piece of {needed} bytes in a buffer of {bytes}");
            let mut receives = Vec::new();
            let mut sums = Vec::new();
            for (kept, place) in keep.iter().zip(places) {
                let at = room.plus(place.start);
                receives.push(DeviceRange { at, bytes: kept.bytes });
                sums.push(InPlaceAdd {
                    out: kept.at,
                    inp: at,
                    count: kept.bytes / size_of::<f32>(),
                });
            }
            steps.push(TransferStep { exchanges: vec![SendRecv { peer, sends, receives }], sums });
        }
    }
    Ok(steps)
}

/// The steps that copy every rank's part to all ranks: the same levels backwards.
pub(super) fn all_gather(link: &dyn DeviceLink, all: &[DeviceTensor]) -> Vec<TransferStep> {
    let rank = link.rank();
    let step = |level: u32| {
        let peer = rank ^ (1 << level);
        let sends = matching_parts(all, rank, level);
        let receives = matching_parts(all, peer, level);
        TransferStep { exchanges: vec![SendRecv { peer, sends, receives }], sums: Vec::new() }
    };
    (0..link.size().ilog2()).rev().map(step).collect()
}

/// The single step of an all-to-all, without this rank's own part.
pub(super) fn all_to_all(
    link: &dyn DeviceLink,
    send: &DeviceTensor,
    receive: &DeviceTensor,
) -> TransferStep {
    let ranges = |part: DeviceRange| if part.bytes > 0 { vec![part] } else { Vec::new() };
    let exchange = |peer| SendRecv {
        peer,
        sends: ranges(send.part(peer)),
        receives: ranges(receive.part(peer)),
    };
    let peers = (0..link.size()).filter(|&peer| peer != link.rank());
    TransferStep { exchanges: peers.map(exchange).collect(), sums: Vec::new() }
}

/// The parts of every tensor whose index agrees with `of` in the bits 0 to `level`. Without empty
/// parts.
fn matching_parts(all: &[DeviceTensor], of: usize, level: u32) -> Vec<DeviceRange> {
    let step = 1 << (level + 1);
    let parts = |tensor: &DeviceTensor| -> Vec<DeviceRange> {
        let ranges = tensor.ranges.iter().skip(of % step).step_by(step);
        let here = |r: &Range<usize>| DeviceRange { at: tensor.at.plus(r.start), bytes: r.len() };
        ranges.filter(|r| !r.is_empty()).map(here).collect()
    };
    all.iter().flat_map(parts).collect()
}

/// Groups the ranges so that each group has at most `most` bytes. Long ranges are split.
fn pieces(ranges: &[DeviceRange], most: usize) -> Vec<Vec<DeviceRange>> {
    let mut groups = Vec::new();
    let mut left = 0;
    for &DeviceRange { mut at, mut bytes } in ranges {
        while bytes > 0 {
            if left == 0 {
                groups.push(Vec::new());
                left = most;
            }
            let taken = bytes.min(left);
            if let Some(group) = groups.last_mut() {
                group.push(DeviceRange { at, bytes: taken });
            }
            at = at.plus(taken);
            bytes -= taken;
            left -= taken.next_multiple_of(ALIGNMENT).min(left);
        }
    }
    groups
}

/// Aligned offsets for ranges of these lengths, and the total size in bytes.
fn aligned_ranges(ranges: &[DeviceRange]) -> (Vec<Range<usize>>, usize) {
    let mut next = 0usize;
    let mut place = |range: &DeviceRange| {
        let start = next;
        next = (start + range.bytes).next_multiple_of(ALIGNMENT);
        start..start + range.bytes
    };
    let places = ranges.iter().map(&mut place).collect();
    (places, next)
}

/// Converts an error of the device.
pub(super) fn failed(error: &dyn std::error::Error) -> Error {
    Error::Transport { what: "a transfer on the device".into(), cause: error.to_string() }
}

/// Alignment of received data: more than the widest load of a kernel.
const ALIGNMENT: usize = 256;
/// Maximum bytes received at once, a multiple of [`ALIGNMENT`]: enough to saturate any link. Small
/// in tests, so that ranges are split.
const ROOM_BYTES: usize = if cfg!(test) { 2048 } else { 64 << 20 };

#[cfg(test)]
mod tests {
    use super::*;

    fn tensor(at: u64, ranges: &[Range<usize>]) -> DeviceTensor {
        DeviceTensor { at: DeviceAddress(at), ranges: ranges.to_vec() }
    }

    fn range(at: u64, bytes: usize) -> DeviceRange {
        DeviceRange { at: DeviceAddress(at), bytes }
    }

    #[test]
    fn a_level_exchanges_the_parts_that_differ_in_its_bit() {
        let all =
            [tensor(1000, &[0..8, 8..12, 12..12, 12..20]), tensor(9000, &[0..4, 4..4, 4..8, 8..8])];
        // At level 0, rank 0 keeps the parts 0 and 2, and sends 1 and 3 to rank 1.
        assert_eq!(matching_parts(&all, 0, 0), [range(1000, 8), range(9000, 4), range(9004, 4)]);
        assert_eq!(matching_parts(&all, 1, 0), [range(1008, 4), range(1012, 8)]);
        // At level 1, it keeps part 0, and sends 2 to rank 2.
        assert_eq!(matching_parts(&all, 0, 1), [range(1000, 8), range(9000, 4)]);
        assert_eq!(matching_parts(&all, 2, 1), [range(9004, 4)]);
    }

    #[test]
    fn pieces_cover_everything_in_order_and_fit() {
        let ranges = [range(0, 700), range(4000, 4), range(5000, 252), range(8000, 1300)];
        let got = pieces(&ranges, 1024);
        let want = vec![
            vec![range(0, 700), range(4000, 4)],
            vec![range(5000, 252), range(8000, 768)],
            vec![range(8768, 532)],
        ];
        assert_eq!(got, want);
        assert!(got.iter().all(|piece| aligned_ranges(piece).1 <= 1024));
        assert_eq!(pieces(&[], 1024), Vec::<Vec<DeviceRange>>::new());
    }

    #[test]
    fn receive_buffers_are_aligned_and_disjoint() {
        let (places, bytes) = aligned_ranges(&[range(0, 4), range(0, 256), range(0, 260)]);
        assert_eq!((places, bytes), (vec![0..4, 256..512, 512..772], 1024));
        assert_eq!(aligned_ranges(&[]), (vec![], 0));
    }
}
