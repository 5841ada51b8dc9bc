//! Tests of the schedule, its bitwise results and its failure modes, on fake devices.

use std::sync::atomic::Ordering;
use std::time::Duration;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::PartitionedTensor;
use super::fake::{FakeRank, on_devices, on_hosts};
use crate::{Error, Partition};

/// Values whose sum changes with the order.
fn term(rank: usize, i: usize) -> f32 {
    let x = (rank * 2_654_435_761 + i * 40_503 + 12_345) % 65_521;
    (x as f32 / 65_521.0 - 0.5) * [1.0e8, 1.0, 1.0e-3, -1.0e8, 3.0e4][(rank * 3 + i) % 5]
}

impl FakeRank {
    fn terms(&self, len: usize) -> Vec<f32> {
        (0..len).map(|i| term(self.comm.rank(), i)).collect()
    }

    fn upload<E: neuroshard_kernels::tensor::Element>(&self, data: &[E]) -> Tensor {
        let k = self.kernels.as_ref();
        let mut tensor = k.zeros(E::DTYPE, &[data.len()]).unwrap();
        elementwise::copy(k, tensor.view_mut(), View::from_slice(data, &[data.len()])).unwrap();
        tensor
    }

    fn download<E: neuroshard_kernels::tensor::Element + Default>(
        &self,
        tensor: &Tensor,
    ) -> Vec<E> {
        let mut data = vec![E::default(); tensor.shape().len()];
        let view = ViewMut::from_slice(&mut data, &tensor.shape());
        elementwise::copy(self.kernels.as_ref(), view, tensor.view()).unwrap();
        data
    }
}

/// The tensors of a call: of uneven length, empty, with one element; partitioned by single elements
/// and by blocks.
fn divisions(ranks: usize) -> Vec<Partition> {
    [(3_001, 1), (0, 1), (1, 1), (5, 4), (1_025, 16), (5_000, 1_024)]
        .map(|(len, block)| Partition::even(len, ranks, block))
        .to_vec()
}

fn shares<'a>(tensors: &'a mut [Tensor], parts: &[Partition]) -> Vec<PartitionedTensor<'a>> {
    let share = |(tensor, parts): (&'a mut Tensor, &Partition)| PartitionedTensor {
        data: tensor.view_mut(),
        parts: parts.clone(),
    };
    tensors.iter_mut().zip(parts).map(share).collect()
}

fn bits(data: &[f32]) -> Vec<u32> {
    data.iter().map(|x| x.to_bits()).collect()
}

/// The hosts of ranks that fill hosts of these sizes in order.
fn hosts(sizes: &[usize]) -> Vec<u64> {
    (0..).zip(sizes).flat_map(|(host, size)| vec![host; *size]).collect()
}

/// Usual and awkward layouts, and random ones with groups of 1, 2 and 4 ranks.
fn layouts() -> Vec<Vec<u64>> {
    let mut all: Vec<_> = (1..=8).map(|ranks| hosts(&[ranks])).collect();
    let sizes: [&[usize]; 7] = [&[12], &[3, 3], &[4, 4], &[8, 4], &[6, 6], &[2; 7], &[8, 8, 8]];
    all.extend(sizes.map(hosts));
    // As `srun --distribution=cyclic` places them, and with a host that comes back.
    all.extend([vec![0, 1, 2, 0, 1, 2], vec![0, 0, 1, 1, 0, 0]]);
    for case in 0..9 {
        let random = Hash::digest(Domain::Plan, &[case]);
        let [count, sizes @ ..] = random.as_bytes().map(usize::from);
        let sizes = sizes[..2 + count % 2].iter().map(|size| (1 + size % 3) << (case % 3));
        all.push(hosts(&Vec::from_iter(sizes)));
    }
    all
}

/// The sum of element `i` over `ranks` ranks, as docs/internals/arithmetic.md defines it.
fn reference_sum(ranks: usize, i: usize) -> f32 {
    let mut level: Vec<f32> = (0..ranks).map(|rank| term(rank, i)).collect();
    while level.len() > 1 {
        let add = |pair: &[f32]| if let [a, b] = pair { a + b } else { pair[0] };
        level = level.chunks(2).map(add).collect();
    }
    level[0]
}

#[test]
fn device_sums_follow_the_tree_for_any_ranks_and_hosts() {
    for hosts in layouts() {
        let parts = divisions(hosts.len());
        let longest = parts.iter().map(Partition::len).max().unwrap();
        let sums: Vec<_> = (0..longest).map(|i| reference_sum(hosts.len(), i)).collect();
        on_hosts(&hosts, |rank| {
            let mine: Vec<_> = parts.iter().map(|parts| rank.terms(parts.len())).collect();
            let mut scattered: Vec<_> = mine.iter().map(|data| rank.upload(data)).collect();
            let after = rank.devices.record_event().unwrap();
            rank.devices.reduce_scatter(&after, shares(&mut scattered, &parts)).unwrap();
            // This call finds the buffers of the first.
            let mut reduced: Vec<_> = mine.iter().map(|data| rank.upload(data)).collect();
            let after = rank.devices.record_event().unwrap();
            rank.devices.all_reduce(&after, shares(&mut reduced, &parts)).unwrap();
            for (t, parts) in parts.iter().enumerate() {
                let want = bits(&sums[..parts.len()]);
                let own = parts.range_of(rank.comm.rank());
                let got = bits(&rank.download::<f32>(&scattered[t]));
                assert!(got[own.clone()] == want[own], "tensor {t} on {hosts:?}");
                assert!(bits(&rank.download(&reduced[t])) == want, "tensor {t} on {hosts:?}");
            }
        });
    }
}

#[test]
fn parts_of_any_type_are_gathered() {
    for sizes in [&[1][..], &[3], &[3, 3], &[4, 2], &[4, 4, 4]] {
        on_hosts(&hosts(sizes), |rank| {
            let ranks = rank.comm.size();
            let parts = divisions(ranks);
            let own = rank.comm.rank();
            let mine = |parts: &Partition| -> Vec<half::bf16> {
                let x = |i| if parts.range_of(own).contains(&i) { own as f32 + 1.0 } else { -1.0 };
                (0..parts.len()).map(|i| half::bf16::from_f32(x(i))).collect()
            };
            let mut tensors: Vec<_> = parts.iter().map(|p| rank.upload(&mine(p))).collect();
            let after = rank.devices.record_event().unwrap();
            rank.devices.all_gather(&after, shares(&mut tensors, &parts)).unwrap();
            for (tensor, parts) in tensors.iter().zip(&parts) {
                let got = rank.download::<half::bf16>(tensor);
                for owner in 0..ranks {
                    let theirs = &got[parts.range_of(owner)];
                    assert!(theirs.iter().all(|x| x.to_f32() == owner as f32 + 1.0));
                }
            }
        });
    }
}

/// The forecast has these numbers.
#[test]
fn a_rank_sends_one_part_to_each_group_on_another_host() {
    // The hosts, and the remote groups of the last rank.
    for (sizes, groups) in [(&[6][..], 0), (&[4, 4, 4], 2), (&[8, 4], 2), (&[3, 3], 3)] {
        on_hosts(&hosts(sizes), |rank| {
            let ranks = rank.comm.size();
            let mut data = rank.upload(&rank.terms(1000 * ranks));
            let after = rank.devices.record_event().unwrap();
            let parts = Partition::even(1000 * ranks, ranks, 1);
            let share = PartitionedTensor { data: data.view_mut(), parts };
            rank.devices.all_reduce(&after, vec![share]).unwrap();
            let [local, remote] =
                rank.link.sent_bytes.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
            assert_eq!(local + remote, 2 * 4000 * (ranks - 1), "{sizes:?}");
            assert!(rank.comm.rank() + 1 < ranks || remote == 2 * 4000 * groups, "{sizes:?}");
        });
    }
}

#[test]
fn all_reduce_waits_only_for_its_event() {
    on_devices(2, |rank| {
        let mut first = rank.upload(&[1.0f32; 8]);
        let after = rank.devices.record_event().unwrap();
        let second = rank.upload(&[5.0f32; 8]);
        let parts = Partition::even(8, 2, 1);
        let share = PartitionedTensor { data: first.view_mut(), parts };
        rank.devices.all_reduce(&after, vec![share]).unwrap();
        assert_eq!(rank.download::<f32>(&first), [2.0; 8]);
        assert_eq!(rank.download::<f32>(&second), [5.0; 8]);
    });
}

#[test]
fn mismatched_calls_are_reported() {
    on_devices(4, |rank| {
        let len = if rank.comm.rank() == 2 { 65 } else { 64 };
        let mut data = rank.upload(&vec![1.0f32; len]);
        let after = rank.devices.record_event().unwrap();
        let share = PartitionedTensor { data: data.view_mut(), parts: Partition::even(len, 4, 1) };
        let error = rank.devices.all_reduce(&after, vec![share]).unwrap_err();
        let Error::OutOfStep { rank: named, .. } = error else { panic!("{error}") };
        assert!(rank.comm.rank() == 2 || named == 12, "{named}");
        // After a failure, no later sum may succeed.
        let again = rank.devices.all_reduce(&after, Vec::new());
        assert!(matches!(again, Err(Error::OutOfStep { .. })));
        assert!(rank.link.aborted.load(Ordering::Relaxed));
    });
}

#[test]
fn missing_rank_is_reported_before_any_device_blocks() {
    on_devices(4, |rank| {
        rank.comm.set_timeout(Duration::from_millis(300));
        rank.comm.barrier().unwrap();
        if rank.comm.rank() == 3 {
            std::thread::sleep(Duration::from_millis(1500));
            return;
        }
        let mut data = rank.upload(&[1.0f32; 64]);
        let after = rank.devices.record_event().unwrap();
        let share = PartitionedTensor { data: data.view_mut(), parts: Partition::even(64, 4, 1) };
        let error = rank.devices.all_reduce(&after, vec![share]).unwrap_err();
        assert!(matches!(&error, Error::Silent { ranks, .. } if ranks == &[3]), "{error}");
    });
}

#[test]
fn link_failure_ends_the_group() {
    on_devices(2, |rank| {
        rank.link.loses.store(true, Ordering::Relaxed);
        let mut data = rank.upload(&[1.0f32; 64]);
        let after = rank.devices.record_event().unwrap();
        let share = PartitionedTensor { data: data.view_mut(), parts: Partition::even(64, 2, 1) };
        let error = rank.devices.all_reduce(&after, vec![share]).unwrap_err();
        assert!(error.to_string().contains("a cut wire"), "{error}");
        assert!(rank.link.aborted.load(Ordering::Relaxed));
        rank.link.loses.store(false, Ordering::Relaxed);
        assert!(rank.devices.all_gather(&after, Vec::new()).is_err());
    });
}

#[test]
fn invalid_arguments_leave_the_group_usable() {
    on_devices(2, |rank| {
        let after = rank.devices.record_event().unwrap();
        let mut data = rank.upload(&[1.0f32; 64]);
        let short = PartitionedTensor { data: data.view_mut(), parts: Partition::even(63, 2, 1) };
        let error = rank.devices.all_reduce(&after, vec![short]).unwrap_err();
        assert!(matches!(error, Error::Group { .. }), "{error}");
        let mut rounded = rank.upload(&[half::bf16::ONE; 64]);
        let sum = PartitionedTensor { data: rounded.view_mut(), parts: Partition::even(64, 2, 1) };
        let error = rank.devices.all_reduce(&after, vec![sum]).unwrap_err();
        assert!(error.to_string().contains("needs f32, not Bf16"), "{error}");
        let mut elsewhere = Tensor::zeros(DType::F32, &[64]);
        let host =
            PartitionedTensor { data: elsewhere.view_mut(), parts: Partition::even(64, 2, 1) };
        assert!(rank.devices.all_reduce(&after, vec![host]).is_err());
        let well = PartitionedTensor { data: data.view_mut(), parts: Partition::even(64, 2, 1) };
        rank.devices.all_reduce(&after, vec![well]).unwrap();
    });
}

#[test]
fn all_to_all_delivers_uneven_parts_and_rejects_mismatched_lengths() {
    let part = |from: usize, to: usize| vec![(10 * from + to) as f32; (from + 2 * to) % 4];
    on_devices(4, |rank| {
        let me = rank.comm.rank();
        let outgoing: Vec<_> = (0..4).map(|to| part(me, to)).collect();
        let mut incoming: Vec<_> = (0..4).map(|from| part(from, me)).collect();
        let exchange = |incoming: &[Vec<f32>]| {
            let mut send = rank.upload(&outgoing.concat());
            let mut receive = rank.upload(&vec![-1.0f32; incoming.concat().len()]);
            let split = |data, parts: &[Vec<f32>]| PartitionedTensor {
                data,
                parts: Partition::from_lengths(parts.iter().map(Vec::len)),
            };
            let after = rank.devices.record_event()?;
            rank.devices.all_to_all(
                &after,
                split(send.view_mut(), &outgoing),
                split(receive.view_mut(), incoming),
            )?;
            Ok::<_, Error>(rank.download::<f32>(&receive))
        };
        assert_eq!(exchange(&incoming).unwrap(), incoming.concat());
        if me == 2 {
            incoming[1].push(0.0);
        }
        let error = exchange(&incoming).unwrap_err();
        assert!(error.to_string().contains("disagree on the lengths"), "{error}");
    });
}
