//! A trainer's state as flat vectors.

use neuroshard_collective as collective;
use neuroshard_diloco::outer::{SlabPartition, weights_layout};
use neuroshard_kernels::tensor::ViewMut;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{StopReasons, Trainer, WeightRange};

use crate::diloco::federation::Job;
use crate::flat_weights::FlatWeights;

#[test]
fn weights_round_trip() {
    for sets in [
        &["numerics.profile=f32"][..],
        &["numerics.profile=grid", "model.tied=true"],
        &["numerics.profile=grid"],
    ] {
        let job = Job::new(sets);
        let mut a = job.trainer();
        let mut b = job.trainer();
        let layout = weights_layout(&job.plan.dims);
        for step in 0..3 {
            a.step(&job.loader.batch(step).unwrap(), StopReasons::NONE).unwrap();
        }
        let mut weights = vec![f32::NAN; layout.elements()];
        a.read_weights(&mut weights).unwrap();
        b.write_weights(&weights).unwrap();
        // The rounded weights were refreshed: the same sequence has the same loss.
        let batch = job.loader.heldout(0).unwrap();
        assert_eq!(a.losses(&batch).unwrap(), b.losses(&batch).unwrap(), "{sets:?}");
        assert_eq!(a.state_roots().unwrap().weights, b.state_roots().unwrap().weights);
        assert_ne!(a.state_hash().unwrap(), b.state_hash().unwrap(), "the moments must differ");
        // The same flat vector, slab by slab.
        let partition = SlabPartition::new(&job.plan.dims);
        let values = Vec::from_iter((0..layout.elements()).map(|at| at as f32 * 1e-6));
        partition.write(&mut b, &values).unwrap();
        assert_eq!(partition.read(&b).unwrap(), values);
        b.read_weights(&mut weights).unwrap();
        assert_eq!(weights, values);
    }
}

#[test]
fn a_step_on_several_batches_matches_a_larger_batch_up_to_rounding() {
    for (tied, batches) in [(false, 2), (true, 5)] {
        let job = |sequences: u64| {
            let batch = format!("train.batch_sequences={sequences}");
            Job::new(&["numerics.profile=f32", &format!("model.tied={tied}"), &batch])
        };
        let small = job(6);
        let large = job(6 * batches);
        let mut trainer = small.trainer();
        let mut expected = large.trainer();
        for step in 0..3 {
            let read = |index| small.loader.batch(step * batches + index);
            let a = trainer.accumulated_step(batches, &read, StopReasons::NONE).unwrap();
            let b = expected.step(&large.loader.batch(step).unwrap(), StopReasons::NONE).unwrap();
            assert!((a.loss / b.loss - 1.0).abs() < 1e-6, "{a:?} {b:?}");
            assert!((a.grad_norm / b.grad_norm - 1.0).abs() < 1e-5, "{a:?} {b:?}");
        }
    }
}

#[test]
fn skipped_steps_advance_only_the_schedule() {
    let job = Job::new(&[]);
    let mut trainer = job.trainer();
    let before = trainer.state_roots().unwrap().weights;
    trainer.skip(7);
    assert_eq!((trainer.steps_done(), trainer.state_roots().unwrap().weights), (7, before));
    let outcome = trainer.step(&job.loader.batch(7).unwrap(), StopReasons::NONE).unwrap();
    assert_eq!((outcome.step, outcome.lr), (8, job.plan.optim.learning_rate(7, 80)));
    // Bias correction restarts: AdamW's first step has the size of the learning rate.
    let layout = weights_layout(&job.plan.dims);
    let fresh = job.trainer();
    let mut then = vec![0.0f32; layout.elements()];
    let mut now = vec![0.0; layout.elements()];
    fresh.read_weights(&mut then).unwrap();
    trainer.read_weights(&mut now).unwrap();
    let far = then.iter().zip(&now).map(|(a, b)| f64::from((a - b).abs())).fold(0.0, f64::max);
    assert!(far > 0.9 * outcome.lr && far < 1.5 * outcome.lr, "{far} {}", outcome.lr);
}

#[test]
fn every_rank_reads_and_writes_the_whole_model() {
    let mut first = None;
    for sets in [
        &["parallel.zero=0"][..],
        &["parallel.zero=1"],
        &["parallel.zero=3"],
        &["parallel.stages=2"],
        &["parallel.stages=2", "model.tied=true"],
    ] {
        let job = Job::new(sets);
        let layout = weights_layout(&job.plan.dims);
        let whole = layout.elements();
        let rank = |world: std::sync::Arc<dyn collective::Communicator>| {
            let mesh =
                Mesh::new(world, job.plan.parallel.stages, job.plan.parallel.shards).unwrap();
            let stages = crate::stages::even_stages(job.plan.dims.layers, mesh.stages());
            let layers = stages[mesh.stage()].clone();
            let mut trainer = Trainer::new(job.kernels.clone(), &job.plan, &mesh, layers).unwrap();
            let read = |trainer: &Trainer| {
                let mut weights = vec![f32::NAN; whole];
                trainer.read_weights(&mut weights).unwrap();
                weights
            };
            let weights = read(&trainer);
            let mut doubled: Vec<f32> = weights.iter().map(|weight| 2.0 * weight).collect();
            trainer.write_weights(&doubled).unwrap();
            assert_eq!(read(&trainer), doubled, "{sets:?}");
            // A range in the middle of a tensor, which may lie on both ranks or on the other one.
            let last = layout.tensors().iter().rposition(|it| it.name.ends_with("ffn_in")).unwrap();
            let start = layout.tensors()[last].range.start;
            let tensor_len = layout.tensors()[last].range.len();
            let range = [WeightRange { tensor: last, tensor_len, range: 4000..4200, owner: 0 }];
            let mut own = vec![f32::NAN; if mesh.is_rank_zero() { 200 } else { 0 }];
            let shape = [own.len()];
            trainer.read_ranges(&range, ViewMut::from_slice(&mut own, &shape)).unwrap();
            assert_eq!(own, doubled[start + 4000..][..own.len()], "{sets:?}");
            own.fill(7.0);
            trainer.write_ranges(&range, ViewMut::from_slice(&mut own, &shape)).unwrap();
            trainer.finish_writes().unwrap();
            doubled[start + 4000..][..200].fill(7.0);
            assert_eq!(read(&trainer), doubled, "{sets:?}");
            weights
        };
        let ranks = collective::thread_ranks(2);
        let read: Vec<_> = std::thread::scope(|scope| {
            let ranks: Vec<_> = ranks.into_iter().map(|r| scope.spawn(|| rank(r))).collect();
            ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
        });
        assert_eq!(read[0], read[1], "{sets:?}");
        if !sets.contains(&"model.tied=true") {
            assert_eq!(*first.get_or_insert_with(|| read[0].clone()), read[0], "{sets:?}");
        }
    }
}
