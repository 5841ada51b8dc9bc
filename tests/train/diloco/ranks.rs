//! Updates, losses and execution keys are bitwise identical on any ranks.

use std::thread;

use neuroshard::parallel::Mesh;
use neuroshard::{collective, diloco};

use crate::diloco::federation::{Federation, Job, Work, averaging};

/// The work of two spans with fragments, overlap and a changing number of batches, by rank.
fn on_ranks(job: &Job, ranks: usize) -> Vec<Vec<Vec<Work>>> {
    let outer = diloco::Config { fragments: 2, overlap_steps: 1, ..averaging(4) };
    let rank = |world| {
        let mesh = Mesh::new(world, job.plan.parallel.stages, job.plan.parallel.shards).unwrap();
        let mut federation = Federation { span: 3, ..Federation::on(job, &outer, 1, &mesh) };
        for batches in [3, 1, 2, 3, 1] {
            federation.batches = batches;
            federation.run(1);
        }
        federation.work
    };
    thread::scope(|scope| {
        let spawn = |world| scope.spawn(|| rank(world));
        let all: Vec<_> = collective::thread_ranks(ranks).into_iter().map(spawn).collect();
        all.into_iter().map(|rank| rank.join().unwrap()).collect()
    })
}

#[test]
fn ranks_stages_and_zero_levels_change_no_bit() {
    for model in [
        ["model.tied=true", "optim.kind=muon", "model.qk_norm=true"],
        ["model.tied=false", "optim.kind=adamw", "model.qkv_bias=true"],
    ] {
        let job = |sets: &[&str]| Job::new(&[&model, &["parallel.shards=2"][..], sets].concat());
        let expected = on_ranks(&job(&[]), 1).remove(0);
        for (ranks, sets) in [
            (1, &["parallel.zero=2"][..]),
            (2, &["parallel.zero=0"]),
            (2, &["parallel.zero=1"]),
            (2, &["parallel.zero=3"]),
            (2, &["parallel.stages=2"]),
            (3, &["parallel.stages=3"]),
            (4, &["parallel.stages=2", "parallel.zero=3"]),
            (4, &["parallel.stages=2", "parallel.zero=2"]),
        ] {
            assert!(
                on_ranks(&job(sets), ranks).iter().all(|it| *it == expected),
                "{model:?} {sets:?}"
            );
        }
    }
}
