//! Collectives over a link, with the summation order of the fixed reduction tree.
//!
//! Sums of n = 2^k ranks use recursive halving. At level l, a rank still has some parts. It keeps
//! those whose index agrees with its own rank in bit l, sends the others to the rank that differs
//! in bit l, and adds what it receives. So after level l every kept element is the sum of an
//! aligned block of 2^(l+1) ranks, and part r ends at rank r. All-gather does the same steps
//! backwards. Each rank sends and receives (1 - 1/n) of the buffer, which is the minimum.

use std::ops::Range;

use super::call::Call;
use super::group_link::{GroupLink, ReceiveMode, SendRecvStep};
use super::{Error, sum};

/// How many ranks have contributed to a sum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contributors {
    /// Number of ranks whose values are already in every rank's buffer.
    pub each: usize,
    /// Number of ranks in the complete sum.
    pub all: usize,
}

/// `data` contains f32 as bytes. `data[ranges[r]]` becomes its sum over all ranks, on rank r. The
/// rest of `data` is undefined afterwards.
pub(super) fn reduce_scatter(
    group_link: &GroupLink,
    call: &Call,
    contributors: Contributors,
    data: &mut [u8],
    ranges: &[Range<usize>],
) -> Result<(), Error> {
    let rank = group_link.rank();
    let size = group_link.size();
    if !size.is_power_of_two() {
        return reduce_by_gathering(group_link, call, contributors, data, ranges);
    }
    let mut count = contributors.each;
    for level in 0..size.ilog2() {
        let partner = rank ^ (1 << level);
        let give = parts_at(ranges, level, partner);
        let keep = parts_at(ranges, level, rank);
        let exchange = SendRecvStep {
            to: partner,
            from: partner,
            depth: level,
            contributors: count,
            expected: count,
        };
        group_link.send_recv(call, exchange, data, &give, &keep, ReceiveMode::Add)?;
        count *= 2;
    }
    check(contributors.all, count)
}

/// Copies `data[ranges[r]]` of every rank r to all ranks. Elements may have any type.
pub(super) fn all_gather(
    group_link: &GroupLink,
    call: &Call,
    bytes: &mut [u8],
    ranges: &[Range<usize>],
) -> Result<(), Error> {
    let rank = group_link.rank();
    let size = group_link.size();
    if !size.is_power_of_two() {
        return gather_by_ring(group_link, call, bytes, ranges);
    }
    for level in (0..size.ilog2()).rev() {
        let partner = rank ^ (1 << level);

        let depth = size.ilog2() - 1 - level;
        let exchange =
            SendRecvStep { to: partner, from: partner, depth, contributors: 1, expected: 1 };
        let out = parts_at(ranges, level, rank);
        let into = parts_at(ranges, level, partner);
        group_link.send_recv(call, exchange, bytes, &out, &into, ReceiveMode::Copy)?;
    }
    Ok(())
}

/// The parts that `rank` holds after `level` of recursive halving.
fn parts_at(ranges: &[Range<usize>], level: u32, rank: usize) -> Vec<Range<usize>> {
    let parts = (0..ranges.len()).filter(|part| low_bits(part ^ rank, level + 1) == 0);
    parts.map(|part| ranges[part].clone()).collect()
}

/// Copies `bytes` of rank `root` to all ranks along a binomial tree.
pub(super) fn broadcast(
    group_link: &GroupLink,
    call: &Call,
    root: usize,
    bytes: &mut [u8],
) -> Result<(), Error> {
    let size = group_link.size();
    // Ranks are counted from the root. The parent differs in the lowest set bit, the children in
    // lower bits.
    let place = (group_link.rank() + size - root) % size;
    let rank_at = |place: usize| (place + root) % size;
    let reach = if place == 0 { size.next_power_of_two() } else { 1 << place.trailing_zeros() };
    if place > 0 {
        let parent = rank_at(place - reach);
        group_link.receive_from(call, parent, place.count_ones() - 1, bytes)?;
    }
    let mut step = reach / 2;
    while step > 0 {
        if place + step < size {
            group_link.send_to(call, rank_at(place + step), bytes)?;
        }
        step /= 2;
    }
    Ok(())
}

/// Returns when every rank has called it. In step k, each rank receives from the rank 2^k before
/// it.
pub(super) fn barrier(group_link: &GroupLink, call: &Call) -> Result<(), Error> {
    let rank = group_link.rank();
    let size = group_link.size();
    let mut step = 1;
    while step < size {
        let to = (rank + step) % size;
        let from = (rank + size - step) % size;
        let exchange = SendRecvStep { to, from, depth: step.ilog2(), contributors: 1, expected: 1 };
        group_link.send_recv(call, exchange, &mut [], &[], &[], ReceiveMode::Copy)?;
        step *= 2;
    }
    Ok(())
}

/// An all-gather for any number of ranks: all parts travel once around a ring.
fn gather_by_ring(
    group_link: &GroupLink,
    call: &Call,
    bytes: &mut [u8],
    ranges: &[Range<usize>],
) -> Result<(), Error> {
    let rank = group_link.rank();
    let size = group_link.size();
    let to = (rank + 1) % size;
    let from = (rank + size - 1) % size;
    for step in 0..size - 1 {
        let mine = (rank + size - step) % size;
        let next = (mine + size - 1) % size;
        let exchange = SendRecvStep { to, from, depth: step as u32, contributors: 1, expected: 1 };
        let out = &ranges[mine..=mine];
        let into = &ranges[next..=next];
        group_link.send_recv(call, exchange, bytes, out, into, ReceiveMode::Copy)?;
    }
    Ok(())
}

/// A sum for a number of ranks that is not a power of two: each rank receives all terms of its part
/// and adds them.
fn reduce_by_gathering(
    group_link: &GroupLink,
    call: &Call,
    contributors: Contributors,
    data: &mut [u8],
    ranges: &[Range<usize>],
) -> Result<(), Error> {
    let rank = group_link.rank();
    let size = group_link.size();
    let own = ranges[rank].clone();
    let len = own.len() / 4;
    // The terms of rank r start at `r * len`. The data to send follows them.
    let mut terms = vec![0.0f32; size * len];
    terms[rank * len..][..len].copy_from_slice(bytemuck::cast_slice(&data[own.clone()]));
    for step in 1..size {
        let to = (rank + step) % size;
        let from = (rank + size - step) % size;
        let place = terms.len();
        terms.extend_from_slice(bytemuck::cast_slice(&data[ranges[to].clone()]));
        let each = contributors.each;
        let depth = step as u32 - 1;
        let exchange = SendRecvStep { to, from, depth, contributors: each, expected: each };
        let out = place * 4..terms.len() * 4;
        let into = from * len * 4..(from + 1) * len * 4;
        let bytes = bytemuck::cast_slice_mut(&mut terms);
        group_link.send_recv(call, exchange, bytes, &[out], &[into], ReceiveMode::Copy)?;
        terms.truncate(place);
    }
    let slices: Vec<&[f32]> = (0..size).map(|r| &terms[r * len..][..len]).collect();
    sum::tree(bytemuck::cast_slice_mut(&mut data[own]), &slices);
    check(contributors.all, contributors.each * size)
}

/// Returns an error if the number of contributors is wrong.
pub(super) fn check(want: usize, got: usize) -> Result<(), Error> {
    if want == got { Ok(()) } else { Err(Error::Contributors { want, got }) }
}

fn low_bits(number: usize, bits: u32) -> usize {
    number & ((1 << bits) - 1)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::call::Operation;
    use crate::frame::{FRAME, Frame};
    use crate::{Error, Link, Request, new_group, thread_links};

    /// A link that adds one contributor to every header.
    #[derive(Debug)]
    struct Miscounting(Arc<dyn Link>);

    impl Link for Miscounting {
        fn rank(&self) -> usize {
            self.0.rank()
        }

        fn size(&self) -> usize {
            self.0.size()
        }

        fn describe(&self) -> String {
            self.0.describe()
        }

        fn send(&self, to: usize, tag: u32, mut bytes: Vec<u8>) -> Request {
            if bytes.len() == FRAME {
                let mut frame: Frame = bytemuck::pod_read_unaligned(&bytes);
                let sum = frame.call.operation == Operation::ReduceScatter as u32;
                frame.contributors += u64::from(sum);
                bytes.copy_from_slice(bytemuck::bytes_of(&frame));
            }
            self.0.send(to, tag, bytes)
        }

        fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
            self.0.receive(from, tag, len)
        }

        fn abort(&self, code: i32) -> ! {
            self.0.abort(code)
        }
    }

    #[test]
    fn a_sum_with_a_wrong_count_is_rejected() {
        std::thread::scope(|scope| {
            for link in thread_links(2) {
                scope.spawn(|| {
                    let link = Arc::new(Miscounting(link));
                    let comm = new_group(link, vec![1, 2]).unwrap();
                    let refused = comm.all_reduce(&mut [1.0; 9]);
                    let want = matches!(refused, Err(Error::Contributors { want: 1, got: 2 }));
                    assert!(want, "{refused:?}");
                });
            }
        });
    }
}
