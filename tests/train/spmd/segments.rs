//! Random jobs on random machines, stopped midway and resumed elsewhere: after every step, the
//! state equals that of one rank. So an honest member cannot be convicted of fraud.

use std::fs;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_formats::checkpoint;
use neuroshard_train::StopReasons;

use crate::spmd::{Case, batch_of, case, on_mesh};
use crate::sweep::{cases, seed};

/// Steps before and after the stop.
const HALF: u64 = 10;
const MACHINES: usize = 5;

/// Loss and state after each of the next steps. Then the training is saved into `to`.
fn segments(case: &Case, from: Option<&Path>, to: Option<&Path>, steps: u64) -> Vec<(u64, Hash)> {
    let mut ranks = on_mesh(case, from, |trainer, _, loader| {
        let step = |_| {
            let batch = batch_of(trainer, loader);
            let loss = trainer.step(&batch, StopReasons::NONE).unwrap().loss;
            (loss.to_bits(), trainer.state_roots().unwrap().root())
        };
        let segments: Vec<_> = (0..steps).map(step).collect();
        to.map(|to| trainer.write_checkpoint(to, "", &[]).unwrap());
        segments
    });
    assert!(ranks.iter().all(|segments| *segments == ranks[0]), "{case:?}");
    ranks.swap_remove(0)
}

#[test]
fn segments_are_independent_of_machine_and_restarts() {
    let jobs = cases(1000, 1);
    let seed = seed();
    let mut random = Address { seed, purpose: Purpose::Test, step: 0, index: 0 };
    let mut choose = |among: u64| {
        random.index += 1;
        random.below(among)
    };
    let temp = tempfile::tempdir().unwrap();
    let mut checked = 0;
    for job in 0..jobs {
        let profile = ["f32", "grid"][choose(2) as usize];
        let micro = 1 + choose(2);
        let shared = [
            "train.steps=20".to_owned(),
            format!("run.seed={}", choose(1000)),
            format!("numerics.profile={profile}"),
            format!("model.tied={}", choose(2) == 0),
            format!("parallel.shards={}", 2 << choose(2)),
            format!("train.micro_batch_sequences={micro}"),
            "train.batch_sequences=8".to_owned(),
            "train.seq_len=4".to_owned(),
        ];
        let settings =
            |own: &[String]| -> Vec<String> { shared.iter().chain(own).cloned().collect() };
        let mut machine = || {
            let mut own = vec![
                format!("parallel.zero={}", choose(4)),
                format!("device.threads={}", 1 + choose(2)),
                format!("model.recompute={}", choose(2) == 0),
            ];
            own.push(format!("train.micro_batch_sequences={}", 1 + choose(2)));
            // The portable kernels are slow.
            let level = if choose(8) == 0 { "portable" } else { "auto" };
            own.push(format!("device.level={level}"));
            let ranks = 1 + choose(2) as usize;
            let stages = 1 + choose(2) as usize;
            Case { sets: settings(&own), ..case(ranks, stages, &[]) }
        };
        let alone = Case { sets: settings(&[]), ..case(1, 1, &[]) };
        let want = segments(&alone, None, None, 2 * HALF);
        for number in 0..MACHINES {
            let first = machine();
            let second = machine();
            let saved = temp.path().join(format!("{job}-{number}"));
            let mut got = segments(&first, None, Some(&saved), HALF);
            let path = checkpoint::path_for_step(&saved, HALF);
            got.extend(segments(&second, Some(&path), None, HALF));
            assert!(got == want, "{first:?}, then {second:?}");
            fs::remove_dir_all(&saved).unwrap();
            checked += got.len();
        }
    }
    println!("{checked} segments, all equal");
}
