//! The transfers and sums of a collective in device memory, for any number of ranks.
//!
//! The ranks form groups ([`host_group_size`]), each of which is a subtree of the reduction tree
//! and lies on one host. A reduce-scatter has two phases, both of them all-to-all:
//!
//! 1. Within a group, each rank collects the parts of the ranks that have its position in any
//!    group, and sums them over its group.
//! 2. Among the ranks with the same position, each collects its own part, and sums it over the
//!    groups.
//!
//! So only a group's sums cross the network. An all-gather has the same transfers backwards. A
//! phase takes several rounds if its data would overflow the receive buffer.

use std::ops::Range;

use neuroshard_kernels::backend::cuda::device::DeviceAddress;
use neuroshard_kernels::backend::cuda::{CommStream, InPlaceAdd};

use super::{DeviceLink, DeviceRange, SendRecv};
use crate::{Error, host_group_size};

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

/// Work for the communication stream, which finishes one step before it begins the next.
#[derive(Debug)]
pub(super) struct TransferStep {
    /// Transfers that run together.
    pub exchanges: Vec<SendRecv>,
    /// Sums that run together, after the transfers.
    pub sums: Vec<InPlaceAdd>,
}

/// With whom one rank exchanges data in a reduce-scatter or an all-gather.
#[derive(Debug)]
pub(super) struct Schedule {
    /// In the order of a reduce-scatter, and without those in which the rank is alone.
    phases: Vec<Phase>,
}

/// An all-to-all among some of the ranks.
#[derive(Debug)]
struct Phase {
    /// The ranks, in the order of the tree's leaves.
    members: Vec<usize>,
    /// This rank's index in `members`.
    index: usize,
    /// A member collects the parts whose number equals its rank, modulo this.
    stride: usize,
}

/// Ranges that one member of a phase collects in one round.
type Piece = Vec<DeviceRange>;

impl Schedule {
    /// The schedule of `rank`, if rank r is on host `hosts[r]`.
    pub fn new(rank: usize, hosts: &[u64]) -> Self {
        let size = hosts.len();
        let group = host_group_size(hosts);
        let position = rank % group;
        let first = rank - position;
        let within =
            Phase { members: (first..first + group).collect(), index: position, stride: group };
        let members = (position..size).step_by(group).collect();
        let between = Phase { members, index: rank / group, stride: size };
        Self { phases: [within, between].into_iter().filter(|phase| phase.peers() > 0).collect() }
    }

    /// The steps after which the parts of this rank, which are f32, are their sums over all ranks.
    pub fn reduce_scatter(
        &self,
        comm_stream: &mut CommStream,
        all: &[DeviceTensor],
    ) -> Result<Vec<TransferStep>, Error> {
        let mut rounds = Vec::new();
        let mut buffer_bytes = 0;
        for phase in &self.phases {
            let slot_bytes = (RECEIVE_BUFFER_BYTES / phase.peers() / ALIGNMENT).max(1) * ALIGNMENT;
            for round in phase.rounds(all, slot_bytes) {
                let own_bytes: usize = round[phase.index].iter().map(aligned_bytes).sum();
                buffer_bytes = buffer_bytes.max(phase.peers() * own_bytes);
                rounds.push((phase, round));
            }
        }
        let buffer = comm_stream.recv_buffer(buffer_bytes).map_err(|error| failed(&error))?;
        Ok(rounds.into_iter().flat_map(|(phase, round)| phase.reduce(round, buffer)).collect())
    }

    /// The steps that copy every rank's part to all ranks. They need no buffer.
    pub fn all_gather(&self, all: &[DeviceTensor]) -> Vec<TransferStep> {
        let mut steps = Vec::new();
        for phase in self.phases.iter().rev() {
            steps.extend(phase.rounds(all, usize::MAX).into_iter().map(|it| phase.gather(it)));
        }
        steps
    }
}

impl Phase {
    fn peers(&self) -> usize {
        self.members.len() - 1
    }

    /// For each round, the piece of each member. All members divide the parts in the same way.
    fn rounds(&self, all: &[DeviceTensor], piece_bytes: usize) -> Vec<Vec<Piece>> {
        let piece_ranges = (MAX_SENDS / self.peers()).max(1);
        let mut rounds = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            let parts = all.iter().flat_map(|tensor| {
                let owners = (member % self.stride..tensor.ranges.len()).step_by(self.stride);
                owners.map(|owner| tensor.part(owner))
            });
            for (round, piece) in pieces(parts, piece_bytes, piece_ranges).into_iter().enumerate() {
                if round == rounds.len() {
                    rounds.push(vec![Piece::new(); self.members.len()]);
                }
                rounds[round][index] = piece;
            }
        }
        rounds
    }

    /// Sends each peer its piece, receives all terms of this rank's piece in `buffer`, and adds
    /// them to it.
    fn reduce(&self, round: Vec<Piece>, mut buffer: DeviceAddress) -> Vec<TransferStep> {
        let own = round[self.index].clone();
        let mut place = |range: &DeviceRange| {
            let at = buffer;
            buffer = at.plus(aligned_bytes(range));
            DeviceRange { at, bytes: range.bytes }
        };
        let mut exchanges = Vec::new();
        for (peer, sends) in self.pieces_of_peers(round) {
            exchanges.push(SendRecv {
                peer,
                sends,
                receives: own.iter().map(&mut place).collect(),
            });
        }
        let mut terms: Vec<Piece> = exchanges.iter().map(|it| it.receives.clone()).collect();
        terms.insert(self.index, own);
        let mut steps = vec![TransferStep { exchanges, sums: Vec::new() }];
        steps.extend(tree_sum(terms, self.index));
        steps
    }

    /// Sends this rank's piece to each peer, and receives theirs.
    fn gather(&self, round: Vec<Piece>) -> TransferStep {
        let own = round[self.index].clone();
        let exchange = |(peer, receives)| SendRecv { peer, sends: own.clone(), receives };
        let exchanges = self.pieces_of_peers(round).map(exchange).collect();
        TransferStep { exchanges, sums: Vec::new() }
    }

    fn pieces_of_peers(&self, round: Vec<Piece>) -> impl Iterator<Item = (usize, Piece)> {
        let rank = self.members[self.index];
        self.members.iter().copied().zip(round).filter(move |(member, _)| *member != rank)
    }
}

/// One step for each level of the tree over `terms`. The sum ends in `terms[own]`.
fn tree_sum(mut terms: Vec<Piece>, mut own: usize) -> Vec<TransferStep> {
    let add = |(out, inp): (&DeviceRange, &DeviceRange)| InPlaceAdd {
        out: out.at,
        inp: inp.at,
        count: out.bytes / size_of::<f32>(),
    };
    let mut steps = Vec::new();
    while terms.len() > 1 {
        // The left term of a pair takes the sum. IEEE addition is commutative, so the swap changes
        // no bit. A last term without a partner moves up unchanged.
        terms.swap(own, own - own % 2);
        let pairs = terms.as_chunks().0.iter().flat_map(|[left, right]| left.iter().zip(right));
        steps.push(TransferStep { exchanges: Vec::new(), sums: pairs.map(add).collect() });
        terms = terms.into_iter().step_by(2).collect();
        own /= 2;
    }
    steps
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

/// Divides the ranges into pieces of at most `most_bytes` aligned bytes and `most_ranges` ranges.
/// Long ranges are split, and empty ones are dropped.
fn pieces(
    ranges: impl IntoIterator<Item = DeviceRange>,
    most_bytes: usize,
    most_ranges: usize,
) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut piece = Piece::new();
    let mut left = most_bytes;
    for DeviceRange { mut at, mut bytes } in ranges {
        while bytes > 0 {
            let taken = DeviceRange { at, bytes: bytes.min(left) };
            piece.push(taken);
            at = at.plus(taken.bytes);
            bytes -= taken.bytes;
            left -= aligned_bytes(&taken);
            if left == 0 || piece.len() == most_ranges {
                pieces.push(std::mem::take(&mut piece));
                left = most_bytes;
            }
        }
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    pieces
}

/// The bytes that a range takes in the receive buffer.
fn aligned_bytes(range: &DeviceRange) -> usize {
    range.bytes.next_multiple_of(ALIGNMENT)
}

/// Converts an error of the device.
pub(super) fn failed(error: &dyn std::error::Error) -> Error {
    Error::Transport { what: "a transfer on the device".into(), cause: error.to_string() }
}

/// Maximum bytes received in one round of a sum: enough to saturate any link, and a megabyte from
/// each of 64 hosts. Small in tests, so that ranges are split.
pub const RECEIVE_BUFFER_BYTES: usize = if cfg!(test) { 8192 } else { 64 << 20 };
/// Maximum sends in one round, and as many receives, unless there are more peers. NCCL splits a
/// large group into several kernels, and hangs if the ranks split it differently
/// (<https://github.com/pytorch/pytorch/pull/174942>).
pub(super) const MAX_SENDS: usize = if cfg!(test) { 12 } else { 128 };
/// Alignment of received data: more than the widest load of a kernel.
const ALIGNMENT: usize = 256;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use neuroshard_kernels::backend::cuda::Cuda;

    use super::*;
    use crate::device::fake::FakeStream;

    fn range(at: u64, bytes: usize) -> DeviceRange {
        DeviceRange { at: DeviceAddress(at), bytes }
    }

    #[test]
    fn phases_are_within_and_between_groups() {
        let members = |rank, hosts: &[u64]| -> Vec<Vec<usize>> {
            Schedule::new(rank, hosts).phases.into_iter().map(|phase| phase.members).collect()
        };
        assert_eq!(members(4, &[0; 6]), [[0, 1, 2, 3, 4, 5]]);
        assert_eq!(members(3, &[0, 0, 0, 0, 1, 1]), [vec![2, 3], vec![1, 3, 5]]);
        assert_eq!(members(3, &[0, 0, 0, 1, 1, 1]), [[0, 1, 2, 3, 4, 5]]);
        assert!(members(0, &[0]).is_empty());
    }

    #[test]
    fn a_sum_stays_within_a_bounded_buffer() {
        let cuda = Cuda::new(Arc::new(FakeStream::on_new_device()));
        let mut comm_stream = CommStream::new(&cuda).unwrap();
        let hosts = Vec::from_iter((0..192).map(|rank| rank / 8));
        let ranges = (0..192).map(|rank| rank * 5000..(rank + 1) * 5000).collect();
        let tensor = DeviceTensor { at: DeviceAddress(1 << 40), ranges };
        let steps = Schedule::new(77, &hosts).reduce_scatter(&mut comm_stream, &[tensor]).unwrap();
        let start = comm_stream.recv_buffer(0).unwrap().0;
        let end = cuda.device().alloc(1).unwrap().0;
        assert!(end - start <= RECEIVE_BUFFER_BYTES as u64);
        let receives = steps.iter().flat_map(|step| &step.exchanges).flat_map(|it| &it.receives);
        assert_eq!(receives.clone().map(|range| range.bytes).sum::<usize>(), 191 * 5000);
        assert!(receives.clone().all(|it| start <= it.at.0 && it.at.plus(it.bytes).0 <= end));
    }

    #[test]
    fn pieces_cover_everything_in_order_and_fit() {
        let ranges =
            [range(0, 700), range(900, 0), range(4000, 4), range(5000, 252), range(8000, 1300)];
        let by_bytes = [
            vec![range(0, 700), range(4000, 4)],
            vec![range(5000, 252), range(8000, 768)],
            vec![range(8768, 532)],
        ];
        assert_eq!(pieces(ranges, 1024, 9), by_bytes);
        let by_count = [vec![ranges[0], ranges[2], ranges[3]], vec![ranges[4]]];
        assert_eq!(pieces(ranges, usize::MAX, 3), by_count);
        assert!(pieces([], 1024, 9).is_empty());
    }
}
