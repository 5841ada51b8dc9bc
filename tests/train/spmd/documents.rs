//! Steps with document masking.

use neuroshard_data::{Batch, DOCUMENT_START, MASKED};
use neuroshard_train::StopReasons;

use super::{Case, batch_of, case, on_mesh};

/// One token, two odd neighbors of equal length, and more than a tile of keys at an odd offset.
const LENGTHS: [usize; 4] = [1, 3, 3, 131];
const SEQ_LEN: usize = 138;

/// One sequence with all documents, and a padded sequence for each.
fn packed_and_alone() -> (Batch, Vec<Batch>) {
    let mut packed = Batch::default();
    let mut alone = Vec::new();
    for length in LENGTHS {
        let start = packed.inputs.len();
        let mut tokens = Vec::from_iter((start..=start + length).map(|i| (i * 37 % 397) as u32));
        packed.push(&tokens);
        packed.inputs[start] |= DOCUMENT_START;
        tokens.resize(SEQ_LEN + 1, MASKED);
        let mut own = Batch::default();
        own.push(&tokens);
        alone.push(own);
    }
    (packed, alone)
}

fn one_sequence(profile: &str) -> Case {
    let seq_len = format!("train.seq_len={SEQ_LEN}");
    case(1, 1, &[profile, &seq_len, "train.batch_sequences=1", "device.threads=2"])
}

#[test]
fn a_packed_document_has_the_losses_that_it_has_alone_bit_for_bit() {
    let (packed, alone) = packed_and_alone();
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        on_mesh(&one_sequence(profile), None, |trainer, _, _| {
            let mut want = Vec::new();
            for (batch, length) in alone.iter().zip(LENGTHS) {
                want.extend_from_slice(&trainer.losses(batch).unwrap()[..length]);
            }
            assert_eq!(trainer.losses(&packed).unwrap(), want, "{profile}");
        });
    }
}

#[test]
fn packed_documents_have_the_gradient_that_they_have_alone() {
    let (packed, alone) = packed_and_alone();
    let train = |batches: &[Batch]| {
        on_mesh(&one_sequence("numerics.profile=f32"), None, |trainer, _, _| {
            let read = |index: u64| Ok(batches[index as usize].clone());
            let count = batches.len() as u64;
            let step = |_| trainer.accumulated_step(count, &read, StopReasons::NONE).unwrap();
            let [first, second] = [0, 1].map(step);
            [first.grad_norm, first.loss - second.loss]
        })[0]
    };
    let got = train(&[packed]);
    let want = train(&alone);
    assert!(got.iter().zip(want).all(|(a, b)| (a / b - 1.0).abs() < 1e-5), "{got:?} {want:?}");
}

/// Every micro-batch in flight has its own boundaries, and spot checks send them to other ranks.
#[test]
fn a_run_with_document_masking_is_the_same_on_any_mesh() {
    let train = |ranks, stages, set| {
        let sets = ["numerics.profile=grid", "parallel.compare_every=1", set];
        on_mesh(&case(ranks, stages, &sets), None, |trainer, _, loader| {
            let mut batch = batch_of(trainer, loader);
            for (sequence, inputs) in trainer.sequences().zip(batch.inputs.chunks_mut(10)) {
                inputs[sequence % 10] |= DOCUMENT_START;
            }
            trainer.step(&batch, StopReasons::NONE).unwrap();
            trainer.state_hash().unwrap()
        })[0]
    };
    let want = train(1, 1, "train.micro_batch_sequences=2");
    assert_eq!(train(2, 2, "parallel.zero=3"), want);
    assert_eq!(train(1, 3, "model.recompute=true"), want);
}
