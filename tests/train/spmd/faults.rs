//! Fault injection into trainers. The ignored tests are the benchmark of
//! docs/evidence/benchmarks.md.

use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::Domain;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::MemMut;
use neuroshard_train::{FaultKind, HardwareFault};

use super::*;
use crate::fake_device::{FakeDevice, FaultSite};

/// Every way of holding weights: (data-parallel size, stages, settings).
const LAYOUTS: [(usize, usize, &str); 8] = [
    (2, 1, "numerics.profile=grid optim.kind=muon"),
    (1, 3, "numerics.profile=grid optim.kind=muon model.tied=true model.cut_every=1"),
    (2, 2, "numerics.profile=f32 optim.kind=adamw model.tied=true"),
    (4, 1, "numerics.profile=grid optim.kind=adamw parallel.zero=0"),
    (2, 1, "numerics.profile=f32 optim.kind=muon parallel.zero=0"),
    (2, 1, "numerics.profile=grid optim.kind=adamw parallel.zero=2"),
    (4, 1, "numerics.profile=grid optim.kind=muon parallel.zero=3"),
    (1, 1, "numerics.profile=grid optim.kind=muon"),
];

pub fn layout(index: usize, more: &str) -> Case {
    let (dp_size, stages, sets) = LAYOUTS[index % LAYOUTS.len()];
    let sets = format!("{sets} train.batch_sequences=4 {more}");
    case(dp_size, stages, &Vec::from_iter(sets.split_whitespace()))
}

/// A number below `limit` that depends only on `keys`.
fn random(keys: &[usize], limit: usize) -> usize {
    let hash = Hash::digest(Domain::Bench, bytemuck::cast_slice(keys));
    bytemuck::pod_read_unaligned::<usize>(&hash.0[..8]) % limit
}

/// A device that calls `defect` with each output at `site`, and its index, if it `is_faulty`.
pub fn device(
    is_faulty: bool,
    site: FaultSite,
    defect: impl Fn(usize, &mut [u8]) + Send + Sync + 'static,
) -> Arc<dyn Kernels> {
    let calls = AtomicU64::new(0);
    let defect = move |at, bytes: &mut [u8]| {
        if is_faulty && at == site {
            defect(calls.fetch_add(1, Ordering::Relaxed) as usize, bytes);
        }
    };
    Arc::new(FakeDevice::with_defect(Cpu::new(SimdLevel::best(), 1).unwrap(), Box::new(defect)))
}

/// Takes `steps` steps, and calls `before` before each.
fn train_checked(
    trainer: &mut Trainer,
    loader: &Loader,
    steps: u64,
    before: impl Fn(&mut Trainer),
) -> Result<Hash, HardwareFault> {
    let trained = (0..steps).try_for_each(|_| {
        before(trainer);
        trainer.step(&batch_of(trainer, loader), StopReasons::NONE).map(drop)
    });
    match trained.and_then(|()| trainer.verify_state()) {
        Ok(()) => Ok(trainer.state_hash().unwrap()),
        Err(Error::Hardware(fault)) => Err(fault),
        Err(error) => panic!("{error}"),
    }
}

pub fn unanimous<T: PartialEq + std::fmt::Debug>(mut results: Vec<T>) -> T {
    assert!(results.iter().all(|it| *it == results[0]), "{results:?}");
    results.remove(0)
}

fn suspects(fault: &HardwareFault) -> Vec<usize> {
    fault.suspects.iter().map(|it| it.rank).collect()
}

/// Flips one bit, drawn uniformly from all that the rank keeps between steps.
fn flip_bit(trainer: &mut Trainer, trial: usize) {
    let tensors = trainer.resident_tensors();
    let mut at = random(&[trial, 0], tensors.iter().map(|(_, it)| it.size_bytes()).sum());
    for (_, tensor) in tensors {
        let MemMut::Host(bytes) = tensor.view_mut().into_mem() else { panic!("not a CPU") };
        match bytes.get_mut(at) {
            Some(byte) => return *byte ^= 1 << random(&[trial, 1], 8),
            None => at -= bytes.len(),
        }
    }
}

#[test]
fn every_harmful_bit_flip_is_found_on_its_rank() {
    let mut harmless = 0;
    for index in 0..LAYOUTS.len() {
        let case = layout(index, "");
        let clean = on_mesh(&case, None, |it, _, loader| train_checked(it, loader, 3, |_| ()));
        for trial in 25 * index..25 * (index + 1) {
            let victim = random(&[trial, 2], clean.len());
            let place = (victim, random(&[trial, 3], 3) as u64);
            let flip = |it: &mut Trainer| {
                if (it.mesh().world().rank(), it.steps_done()) == place {
                    flip_bit(it, trial);
                }
            };
            let results = on_mesh(&case, None, |it, _, loader| train_checked(it, loader, 3, flip));
            match unanimous(results) {
                Err(fault) => {
                    assert_eq!(fault.kind, FaultKind::Memory, "trial {trial}");
                    assert_eq!(suspects(&fault), [victim], "trial {trial}");
                }
                unnoticed => {
                    assert_eq!(unnoticed, clean[0], "trial {trial}");
                    harmless += 1;
                }
            }
        }
    }
    println!("{} flips found, {harmless} without effect", 200 - harmless);
    assert!(harmless < 50, "{harmless}");
}

/// The steps until a rank is named that flips one bit in one matmul of a hundred.
fn steps_until_named(case: &Case, trial: usize) -> u64 {
    let victim = random(&[trial], case.dp_size * case.stages.len());
    let defect = move |call, bytes: &mut [u8]| {
        if random(&[trial, call], 100) == 0 {
            // The low byte of a bf16, or the same bits of an f32: no NaN or spike gives it away.
            let at = 4 * random(&[trial, call, 0], bytes.len() / 4) + 2;
            bytes[at] ^= 1 << random(&[trial, call, 1], 8);
        }
    };
    let devices = |rank| device(rank == victim, FaultSite::Matmul, defect);
    let train =
        |it: &mut Trainer, _: &Mesh, loader: &Loader| train_checked(it, loader, 5000, |_| ());
    let fault = unanimous(on_devices(case, None, &devices, train)).unwrap_err();
    assert_eq!((fault.kind, suspects(&fault)), (FaultKind::Computation, vec![victim]), "{case:?}");
    fault.step + 1
}

#[test]
fn intermittently_miscomputing_rank_is_named() {
    for trial in 0..2 * LAYOUTS.len() {
        steps_until_named(&layout(trial, "train.steps=5000 parallel.compare_every=1"), trial);
    }
}

#[test]
fn consistently_wrong_rank_is_outvoted() {
    for (dp_size, expected) in [(4, &[1][..]), (2, &[0, 1])] {
        let case = case(dp_size, 1, &["parallel.compare_every=1"]);
        let devices = |rank| device(rank == 1, FaultSite::Matmul, |_, bytes| bytes[2] ^= 1);
        let results =
            on_devices(&case, None, &devices, |it, _, loader| train_checked(it, loader, 1, |_| ()));
        assert_eq!(suspects(&unanimous(results).unwrap_err()), expected);
    }
}

#[test]
fn spot_checks_change_no_result() {
    for index in 0..LAYOUTS.len() {
        let [checked, unchecked] = [1, 0].map(|every| {
            let case = layout(index, &format!("parallel.compare_every={every}"));
            unanimous(on_mesh(&case, None, |it, _, loader| train_checked(it, loader, 3, |_| ())))
        });
        assert_eq!(checked.unwrap(), unchecked.unwrap(), "layout {index}");
    }
}

#[test]
#[ignore = "measurement: takes minutes"]
fn benchmark_detection_latency() {
    let trials = 0..5 * LAYOUTS.len();
    let mut steps: Vec<_> =
        trials.map(|it| steps_until_named(&layout(it, "train.steps=5000"), it)).collect();
    steps.sort_unstable();
    println!("steps until the rank is named: {steps:?}");
    assert!(steps[steps.len() / 2] <= 200);
}

#[test]
#[ignore = "measurement: takes minutes"]
fn benchmark_false_alarms() {
    let small = "train.steps=12500 model.width=16 model.heads=1 model.ffn=16 model.vocab=300";
    for index in 0..LAYOUTS.len() {
        let case = layout(index, small);
        unanimous(on_mesh(&case, None, |it, _, loader| train_checked(it, loader, 12_500, |_| ())))
            .unwrap();
    }
}
