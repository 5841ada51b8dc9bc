//! Tests of the schedule, its bitwise results and its failure modes, on fake devices.

use std::sync::atomic::Ordering;
use std::time::Duration;

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::fake::{FakeLink, FakeRank, FakeStream, on_devices};
use super::{PartitionedTensor, new_device_group};
use crate::collective::{Error, Partition, thread_ranks};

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
    [(10_007, 1), (0, 1), (1, 1), (5, 4), (4_097, 16), (40_000, 4_096)]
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

#[test]
fn device_sums_match_host_sums_bitwise() {
    for ranks in [1, 2, 4, 8] {
        on_devices(ranks, |rank| {
            let parts = divisions(ranks);
            let mine: Vec<_> = parts.iter().map(|parts| rank.terms(parts.len())).collect();
            let mut wanted = mine.clone();
            for data in &mut wanted {
                rank.comm.all_reduce(data).unwrap();
            }
            // Twice, so that the second call finds the buffers of the first.
            for _ in 0..2 {
                let mut scattered: Vec<_> = mine.iter().map(|data| rank.upload(data)).collect();
                let after = rank.devices.record_event().unwrap();
                rank.devices.reduce_scatter(&after, shares(&mut scattered, &parts)).unwrap();
                let mut reduced: Vec<_> = mine.iter().map(|data| rank.upload(data)).collect();
                let after = rank.devices.record_event().unwrap();
                rank.devices.all_reduce(&after, shares(&mut reduced, &parts)).unwrap();
                for (t, want) in wanted.iter().enumerate() {
                    let own = parts[t].range_of(rank.comm.rank());
                    let got = rank.download::<f32>(&scattered[t]);
                    assert_eq!(bits(&got[own.clone()]), bits(&want[own]), "{t} of {ranks}");
                    assert_eq!(bits(&rank.download::<f32>(&reduced[t])), bits(want));
                }
            }
        });
    }
}

#[test]
fn parts_of_any_type_are_gathered() {
    for ranks in [1, 2, 4, 8] {
        on_devices(ranks, |rank| {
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
fn rank_counts_without_a_reduction_tree_are_rejected() {
    std::thread::scope(|scope| {
        for comm in thread_ranks(3) {
            scope.spawn(move || {
                let cuda = Cuda::new(std::sync::Arc::new(FakeStream::on_new_device()));
                let link = std::sync::Arc::new(FakeLink::new(comm.as_ref()));
                let error = new_device_group(comm.as_ref(), &cuda, link, 0).unwrap_err();
                assert!(error.to_string().contains("a power of two"), "{error}");
            });
        }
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
