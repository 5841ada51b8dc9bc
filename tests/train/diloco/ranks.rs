//! Updates, losses and execution keys are bitwise identical on any ranks.

use std::thread;

use neuroshard_collective as collective;
use neuroshard_diloco::codec::CodecKind;
use neuroshard_diloco::outer;
use neuroshard_diloco::outer::weights_layout;
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_train::parallel::Mesh;

use crate::diloco::federation::{Federation, Job, Work, averaging, codec_of};
use crate::flat_weights::FlatWeights;

/// The work of two spans with overlap and a changing number of batches, by rank.
fn on_ranks(job: &Job, ranks: usize) -> Vec<Vec<Vec<Work>>> {
    let outer = outer::Config { overlap_steps: 1, ..averaging(2) };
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
fn results_are_independent_of_ranks_stages_and_zero_levels() {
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

#[test]
fn any_rank_reads_whole_weights_moments_and_anchors() {
    let read = |ranks: usize, sets: &[&str]| {
        let model = ["model.tied=true", "optim.kind=muon", "parallel.shards=2"];
        let mut job = Job::new(&[&model, sets].concat());
        job.codec = codec_of(CodecKind::Int2);
        let rank = |world| {
            let mesh = Mesh::new(world, job.plan.parallel.stages, 2).unwrap();
            let outer = averaging(1);
            let mut federation = Federation::on(&job, &outer, 1, &mesh);
            federation.run(2);
            let cluster = &federation.clusters[0];
            let mut owned = Vec::new();
            for tensor in 0..weights_layout(&job.plan.dims).tensors().len() {
                let read = |group| cluster.inner().read_tensor(group, tensor, tensor % ranks);
                let mut all = Vec::from(TensorGroup::ALL.map(|group| read(group).unwrap()));
                all.push(cluster.read_anchor(tensor, tensor % ranks).unwrap());
                assert!(
                    all.iter().all(|it| it.is_some() == (tensor % ranks == mesh.world().rank()))
                );
                owned
                    .extend(all.into_iter().enumerate().flat_map(|(i, it)| Some((i, tensor, it?))));
            }
            if ranks == 1 {
                let mut weights = vec![0.0; job.plan.dims.parameters() as usize];
                cluster.inner().read_weights(&mut weights).unwrap();
                assert!(owned.iter().filter(|it| it.0 == 0).flat_map(|it| &it.2).eq(&weights));
                let anchor = owned.iter().filter(|it| it.0 == 3).flat_map(|it| &it.2);
                assert!(anchor.eq(&cluster.anchor().unwrap()));
            }
            owned
        };
        let mut all: Vec<_> = thread::scope(|scope| {
            let spawn = |world| scope.spawn(|| rank(world));
            let all: Vec<_> = collective::thread_ranks(ranks).into_iter().map(spawn).collect();
            all.into_iter().flat_map(|rank| rank.join().unwrap()).collect()
        });
        all.sort_by_key(|it| (it.1, it.0));
        all
    };
    let expected = read(1, &[]);
    // The embedding has AdamW, so its second moments are positive and its first ones are not.
    let has_negative = |group: usize| expected[group].2.iter().any(|it| *it < 0.0);
    assert!(has_negative(1) && !has_negative(2) && has_negative(3));
    assert!(expected[2].2.iter().all(|it| *it > 0.0));
    for (ranks, sets) in [
        (2, &["parallel.zero=0"][..]),
        (2, &["parallel.zero=1"]),
        (2, &["parallel.stages=2"]),
        (4, &["parallel.stages=2", "parallel.zero=2"]),
        (4, &["parallel.stages=2", "parallel.zero=3"]),
    ] {
        assert!(read(ranks, sets) == expected, "{sets:?}");
    }
}
