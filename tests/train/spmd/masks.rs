//! Steps with a loss mask.

use neuroshard_base::crypto::Hash;
use neuroshard_data::Batch;
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_train::{StepOutcome, StopReasons, Trainer};

use super::{Case, batch_of, case, on_mesh};

const SEQ_LEN: usize = 10;

/// Masks all but the last `keep(sequence)` targets of each of this rank's sequences.
fn mask(trainer: &Trainer, mut batch: Batch, keep: impl Fn(usize) -> usize) -> Batch {
    for (sequence, targets) in trainer.sequences().zip(batch.targets.chunks_mut(SEQ_LEN)) {
        targets[..SEQ_LEN - keep(sequence)].fill(IGNORE_INDEX);
    }
    batch
}

/// The bits of the losses and gradient norms, and the state, after a step without targets, one in
/// which only the second half of the ranks has any, and again one without.
fn train(case: &Case) -> (Vec<[u64; 2]>, Hash) {
    let mut ranks = on_mesh(case, None, |trainer, _, loader| {
        let step = |step| {
            let keep = |sequence: usize| if step == 1 { sequence.saturating_sub(8) } else { 0 };
            let batch = mask(trainer, batch_of(trainer, loader), keep);
            let StepOutcome { loss, grad_norm, .. } =
                trainer.step(&batch, StopReasons::NONE).unwrap();
            [loss, grad_norm].map(f64::to_bits)
        };
        ((0..3).map(step).collect::<Vec<_>>(), trainer.state_hash().unwrap())
    });
    assert!(ranks.iter().all(|rank| *rank == ranks[0]), "{case:?}");
    ranks.remove(0)
}

#[test]
fn a_masked_run_is_the_same_on_any_mesh() {
    for sets in
        [["optim.kind=muon", "model.tied=true"], ["numerics.profile=f32", "optim.kind=adamw"]]
    {
        let want = train(&case(1, 1, &sets));
        assert!(want.0[0] == [0, 0] && want.0[1][0] != 0 && want.0[2] == [0, 0], "{:?}", want.0);
        for (ranks, stages, set) in [
            (4, 1, "parallel.zero=3"),
            (2, 2, "parallel.zero=1"),
            (1, 3, "train.micro_batch_sequences=2"),
        ] {
            assert_eq!(train(&case(ranks, stages, &[sets[0], sets[1], set])), want, "{set}");
        }
    }
}

/// A batch of 16 sequences of which 12 are masked must act as a batch of the other 4, also if it is
/// accumulated from two. With a large `eps` and no clipping, AdamW is sensitive to the scale.
#[test]
fn a_step_is_the_mean_over_its_unmasked_targets() {
    let run = |batch_sequences: usize, batches: u64| {
        let size = format!("train.batch_sequences={batch_sequences}");
        let sets = [&size, "numerics.profile=f32", "optim.eps=1", "optim.clip=0", "optim.lr=0.1"];
        let mut ranks = on_mesh(&case(1, 1, &sets), None, |trainer, _, loader| {
            let read = |index: u64| {
                let mut batch = Batch::default();
                for i in 0..batch_sequences as u64 {
                    let sequence = index * batch_sequences as u64 + i;
                    batch.push(&loader.dataset().train_sequence(sequence, SEQ_LEN)?);
                    if sequence >= 4 {
                        batch.targets[i as usize * SEQ_LEN..].fill(IGNORE_INDEX);
                    }
                }
                Ok(batch)
            };
            let step = |_| trainer.accumulated_step(batches, &read, StopReasons::NONE).unwrap();
            let [first, second] = [0, 1].map(step);
            [first.loss, first.grad_norm, first.loss - second.loss]
        });
        ranks.remove(0)
    };
    let want = run(4, 1);
    assert!(want[2] > 0.01, "{want:?}");
    for got in [run(16, 1), run(8, 2)] {
        assert!(got.iter().zip(want).all(|(a, b)| (a / b - 1.0).abs() < 1e-4), "{got:?} {want:?}");
    }
}
