//! Rounds and private steps on GPUs have the CPU's bits, and move few bytes over the bus.

use std::sync::Arc;
use std::thread;

use neuroshard_base::crypto::PeerId;
use neuroshard_collective as collective;
use neuroshard_diloco::codec::{self, BLOCK, CHUNK, CodecKind};
use neuroshard_diloco::outer::{Cluster, InnerTrainer, OuterState};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::driver::detect_gpus;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::View;
use neuroshard_protocol::SpanId;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{PrivacySecret, PrivateBatch, StopReasons};

use super::federation::{Job, codec_of, flat_weights};
use crate::counted_gpu::{CountedGpu, Counts};
use crate::flat_weights::FlatWeights;

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn slabs_are_encoded_as_on_the_host() {
    let (_, gpu) = CountedGpu::open(0);
    // Chunks that vanish, that reach both limits of the exponent, and whose runs differ widely.
    let scale =
        |i: usize| [1.0, 0.0, 1e-39, 3e-38, 3e38, 0.7f32.powi((i / 64 % 64) as i32)][i / CHUNK % 6];
    let number = |i: usize| ((i * 7919 % 1021) as f32 / 510.5 - 1.0) * scale(i);
    for kind in [CodecKind::Int2, CodecKind::Sign, CodecKind::F32] {
        let codec = codec_of(kind);
        let on_gpu = |values: &[f32]| {
            let host = View::from_slice(values, &[values.len()]);
            let mut values = elementwise::to_device(&*gpu, host).unwrap();
            let blocks = codec::encode_tensor(&*gpu, &*codec, values.view_mut()).unwrap();
            (blocks, bits(elementwise::to_host(&*gpu, values.view()).unwrap().host()))
        };
        let mut values = Vec::from_iter((0..BLOCK + CHUNK + 77).map(number));
        let got = on_gpu(&values);
        let mut blocks = Vec::new();
        codec::encode_slab(&*codec, &mut values, &mut blocks);
        assert!(got == (Some(blocks), bits(&values)), "{kind:?}");
        for values in [[1.0, f32::NAN], [1.0, f32::INFINITY]] {
            assert_eq!(on_gpu(&values), (None, bits(&values)), "{kind:?}");
        }
    }
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

/// A rank's updates, anchor and weights in two spans of two rounds. Made-up changes replace the
/// slow inner steps. `mark` is called after the setup, and around each second round.
fn rounds(
    job: &Job,
    mesh: &Mesh,
    kernels: Arc<dyn Kernels>,
    mark: &mut dyn FnMut(),
) -> (Vec<Vec<u8>>, Vec<Vec<u32>>) {
    let trainer = job.trainer_on(mesh, &kernels);
    let trained = flat_weights(&trainer);
    let codec = job.codec.clone();
    let mut cluster = Cluster::new(trainer, codec, job.id);
    let own = cluster.partition().owned_elements(cluster.inner().place());
    let outer = |round: u64| {
        let weights = own.clone().map(|i| (i * 7919 % (101 + round as usize)) as f32 * 1e-4);
        OuterState { weights: weights.collect(), momentum: Vec::new() }
    };
    let mut updates = Vec::new();
    let mut tensors = Vec::new();
    mark();
    for first in [0, 2] {
        cluster.restart(SpanId { first, author: PeerId::from_index(0) }, 0, &outer(first)).unwrap();
        tensors.extend([bits(&cluster.anchor().unwrap()), bits(&flat_weights(cluster.inner()))]);
        cluster.inner_mut().write_weights(&trained).unwrap();
        updates.push(cluster.contribute(first, &outer(first)).unwrap());
        mark();
        cluster.follow(&outer(first + 1)).unwrap();
        updates.push(cluster.contribute(first + 1, &outer(first + 1)).unwrap());
        mark();
        tensors.extend([bits(&cluster.anchor().unwrap()), bits(&flat_weights(cluster.inner()))]);
    }
    (updates, tensors)
}

/// Compares GPUs that have `free_bytes` per parameter with CPUs. Returns the bytes per parameter
/// that all ranks move over the bus in a round.
fn bus_bytes(kind: CodecKind, ranks: usize, sets: &[&str], free_bytes: usize) -> f64 {
    let model = ["parallel.shards=2", "optim.kind=adamw", "model.layers=2"];
    let job = Job { codec: codec_of(kind), ..Job::new(&[&model, sets].concat()) };
    let parameters = job.plan.dims.parameters() as usize;
    let rank = |world| {
        let mesh = Mesh::new(world, job.plan.parallel.stages, 2).unwrap();
        let expected = rounds(&job, &mesh, backend::select(&job.device).unwrap(), &mut || ());
        let me = mesh.world().rank();
        let (gpu, kernels) = CountedGpu::open(me);
        let link = job.plan.parallel.device_link;
        let devices = collective::connect_devices(&**mesh.dp_group(), &*kernels, link, me).unwrap();
        let mut counts = Counts::default();
        let got = rounds(&job, &mesh.with_devices(devices.group), kernels, &mut || {
            gpu.leave_free(free_bytes * parameters);
            counts = gpu.take_counts();
        });
        assert!(got == expected, "{kind:?} {sets:?}");
        counts.uploaded_bytes + counts.downloaded_bytes
    };
    let bytes: usize = thread::scope(|scope| {
        let spawn = |world| scope.spawn(|| rank(world));
        let all: Vec<_> = collective::thread_ranks(ranks).into_iter().map(spawn).collect();
        all.into_iter().map(|rank| rank.join().unwrap()).sum()
    });
    let bytes = bytes as f64 / parameters as f64;
    println!("{kind:?} on {ranks} GPUs, {sets:?}: {bytes:.2} bytes per parameter and round");
    bytes
}

/// The bounds are the bytes that `genesis/round_times.rs` plans with.
#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_round_uploads_the_outer_weights_and_downloads_the_update() {
    assert!(bus_bytes(CodecKind::Int2, 1, &[], 100) < 4.46);
    assert!(bus_bytes(CodecKind::Sign, 1, &[], 100) < 4.14);
    let without_room = bus_bytes(CodecKind::Int2, 1, &[], 12);
    assert!((16.0..16.46).contains(&without_room));
    if detect_gpus().unwrap().1.len() < 2 {
        return println!("SKIPPED no-gpu: the rest needs two");
    }
    for zero in ["parallel.zero=0", "parallel.zero=1", "parallel.zero=3"] {
        assert!(bus_bytes(CodecKind::Int2, 2, &[zero, "parallel.device_link=nccl"], 100) < 4.46);
    }
    bus_bytes(CodecKind::Int2, 2, &["parallel.zero=1", "parallel.device_link=host"], 100);
    bus_bytes(CodecKind::F32, 2, &["parallel.stages=2", "model.tied=true"], 100);
}

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_private_step_downloads_no_gradient() {
    let (gpu, kernels) = CountedGpu::open(0);
    let model = ["model.layers=1", "model.heads=1", "model.head_dim=32", "model.tied=true"];
    let train = ["train.seq_len=4", "train.micro_batch_sequences=1", "optim.kind=adamw"];
    let others = ["privacy.noise=1", "parallel.shards=1"];
    let job = Job::new(&[&model[..], &train, &others].concat());
    let mesh = Mesh::single(1);
    let step = |kernels: Arc<dyn Kernels>| {
        let mut trainer = job.trainer_on(&mesh, &kernels);
        let batch = PrivateBatch::new(3, 4, &mesh, |i| Ok(vec![1, 7, i as u32, 9, 2])).unwrap();
        gpu.take_counts();
        trainer.private_step(&batch, PrivacySecret([3; 32]), StopReasons::NONE).unwrap();
        (gpu.take_counts(), trainer.state_hash().unwrap())
    };
    let (counts, hash) = step(kernels);
    assert_eq!(hash, step(job.kernels.clone()).1);
    let gradient_bytes = 4 * job.plan.dims.parameters() as usize;
    println!("three gradients of {gradient_bytes} bytes: {counts:?}");
    assert!(counts.downloaded_bytes < gradient_bytes / 10);
    // The noise.
    assert!(counts.uploaded_bytes < gradient_bytes + gradient_bytes / 10);
}
