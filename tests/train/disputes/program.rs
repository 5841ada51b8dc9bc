//! The program computes what the trainer computes, and a judge can recompute any tile of it.

use neuroshard_data::{Manifest, document_lengths};
use neuroshard_kernels::tensor::DType;

use super::*;

pub fn assert_equals_trainer(span: &Span, ranks: Ranks, case: &str) {
    let program = span.program();
    let hashes =
        span.interpret(&program, program.stages(), &mut |_, _| (), |_, it| Ok(it)).unwrap();
    assert_eq!(hashes, answered(span.play(&span.transcript, ranks)), "{case} on {ranks:?}");
    assert_eq!(hashes.last(), Some(&program.final_hash(program.claim())), "{case}");
}

#[test]
fn every_stage_equals_the_trainer_on_any_ranks() {
    for (v, variant) in VARIANTS.into_iter().enumerate() {
        for (l, layout) in LAYOUTS.into_iter().enumerate() {
            let span = Span::new(&[RAGGED, variant].concat(), (v + l) as u64 % 2, 2);
            assert_equals_trainer(&span, layout, &format!("{variant:?}"));
        }
    }
}

#[test]
fn uneven_shard_trees_and_skipped_steps_equal_the_trainer() {
    let shards = ["train.batch_sequences=7", "train.micro_batch_sequences=1", "parallel.shards=7"];
    let spikes = [
        "train.guard_deviations=0.01",
        "train.guard_after=1",
        "outer.inner_steps=4",
        "optim.lr=0.5",
    ];
    for sets in [&shards[..], &spikes] {
        let span = Span::new(&[RAGGED, sets].concat(), 0, 2);
        assert_equals_trainer(&span, LAYOUTS[0], &format!("{sets:?}"));
    }
}

/// The trainer's LM head has chunks of 256 and 44 rows, and the program one of 300.
#[test]
fn several_grid_groups_and_attention_tiles_equal_the_trainer() {
    let sets = [
        "model.layers=1",
        "model.width=8",
        "model.ffn=260",
        "model.vocab=16400",
        "train.seq_len=300",
        "train.micro_batch_sequences=2",
        "parallel.shards=1",
        "outer.inner_steps=1",
    ];
    let span = Span::new(&[RAGGED, VARIANTS[0], FEW_HEADS, &sets].concat(), 0, 1);
    assert_equals_trainer(&span, LAYOUTS[0], "grid");
}

#[test]
fn cuts_equal_the_trainer_and_have_a_judge() {
    for layout in [0, 2, 3] {
        let span = Span::new(&[RAGGED, CUTS, FEW_HEADS].concat(), 0, 1);
        assert_equals_trainer(&span, LAYOUTS[layout], "cuts");
        let mut tiles = 0;
        let judged = span.interpret(&span.program(), 1, &mut |_, _| (), |mut interpreter, _| {
            let report = &mut |name: &str, _, _| tiles += usize::from(name.contains("the cut"));
            interpreter.judge_stage(&span.genesis, 1, 1, report)
        });
        // Two micro-batches, forward and backward, of three tiles each.
        assert!(judged.is_ok() && tiles == 12, "{layout}: {tiles} tiles, {judged:?}");
    }
}

#[test]
fn packed_chats_equal_the_trainer_and_have_a_judge() {
    let temp = tempfile::tempdir().unwrap();
    let dir = prepare_chats(temp.path());
    let hash = format!("federation.dataset='{}'", Manifest::load(&dir).unwrap().dataset_hash());
    let data = [&*hash, &format!("data.dir={}", dir.display()), "model.vocab=512"];
    let smaller = ["train.batch_sequences=4", "outer.inner_steps=1"];
    for ranks in [LAYOUTS[1], LAYOUTS[2]] {
        let span = Span::new(&[RAGGED, &smaller, &data].concat(), 0, 1);
        let batch = span.loader.batch(1).unwrap();
        assert!(batch.unmasked_targets() < 40 && document_lengths(&batch.inputs, 10).len() > 4);
        assert_equals_trainer(&span, ranks, "chats");
        let judged = span.interpret(&span.program(), 1, &mut |_, _| (), |mut interpreter, _| {
            interpreter.judge_stage(&span.genesis, 1, 1, &mut |_, _, _| ())
        });
        judged.unwrap();
    }
}

/// The author claims a result for training that ends in a NaN.
#[test]
fn a_span_that_diverges_equals_the_trainer() {
    let mut span = Span::new(&[RAGGED, &["outer.inner_steps=5"]].concat(), 0, 1);
    span.transcript.rounds[0].plan.schedule.lr = Some(LearningRate::new(1e30));
    let program = span.program();
    let hashes =
        span.interpret(&program, program.stages(), &mut |_, _| (), |_, it| Ok(it)).unwrap();
    assert_eq!(hashes[4], hashes[5], "the state must not change");
    // A challenger with the trainer agrees with all but the last of the author's hashes.
    let mut transcript = span.transcript.clone();
    let mut claimed = hashes.clone();
    *claimed.last_mut().unwrap() = program.final_hash(program.claim());
    span.answer(&mut transcript, claimed);
    let last = Action::Select(hashes.len() as u32 - 1);
    assert_eq!(span.play(&transcript, LAYOUTS[0]), MoveOutcome::Played(last, Vec::new()));
    super::games::convict(&span, span.transcript.clone(), LAYOUTS[0], &mut |transcript| {
        span.bluff(transcript)
    });
}

/// A fraud proof refers to an operation by its position, so the order is part of the protocol.
#[test]
fn the_order_of_operations_in_a_step_is_frozen() {
    let digest = |variant: &[&str]| {
        let span = Span::small(&[variant, CUTS].concat(), 0);
        let mut hasher = blake3::Hasher::new();
        let inspect = &mut |id: OperationId, output: &mut Tensor| {
            hasher.update(&(id.operation as u64).to_le_bytes());
            // Records are left out: they depend on the hash of the genesis file.
            if matches!(output.dtype(), DType::F32 | DType::Bf16) {
                hasher.update(output.view().host_bytes().unwrap());
            }
        };
        span.interpret(&span.program(), 2, inspect, |_, _| Ok(())).unwrap();
        hasher.finalize().to_hex()[..16].to_owned()
    };
    let digests = [VARIANTS[0], VARIANTS[1], VARIANTS[2]].map(digest);
    assert_eq!(digests, ["a9b4173853891409", "37e7053f6fc10ba1", "5c693281acf27f1f"]);
}

/// A value without a judge would let the author cheat in it.
#[test]
fn every_tile_of_every_operation_of_a_round_has_a_judge() {
    for variant in VARIANTS {
        let one_step = ["outer.inner_steps=2", "train.batch_sequences=4", "outer.overlap_steps=0"];
        let span = Span::new(&[RAGGED, variant, &one_step].concat(), 0, 2);
        let program = span.program();
        // The stages of the second round have every kind of cell but those of the start.
        let second = span.transcript.rounds[0].plan.steps as usize + 2;
        for stage in [0, second, program.stages() - 1] {
            let mut tiles = 0;
            let judged = span.interpret(&program, stage, &mut |_, _| (), |mut interpreter, _| {
                interpreter.judge_stage(&span.genesis, stage, 1, &mut |_, _, _| tiles += 1)
            });
            assert!(judged.is_ok() && tiles > 0, "{variant:?} {stage}: {judged:?}");
        }
    }
}

#[test]
#[ignore = "measurement: takes minutes, for docs/evidence/benchmarks.md"]
fn the_largest_proofs_at_125m() {
    let sets = ["model.preset=125m", "train.seq_len=2048", "train.batch_sequences=1"];
    let sets = [&sets[..], &["outer.inner_steps=1", "optim.kind=muon"]].concat();
    let span = Span::new(&sets, 1, 1);
    let program = span.program();
    let mut worst = std::collections::BTreeMap::new();
    let mut report = |name: &str, bytes: usize, time: std::time::Duration| {
        let (most, longest) = worst.entry(name.to_owned()).or_insert((bytes, time));
        *most = bytes.max(*most);
        *longest = time.max(*longest);
    };
    let judged = span.interpret(&program, 0, &mut |_, _| (), |mut interpreter, _| {
        (0..3).try_for_each(|stage| {
            interpreter.judge_stage(&span.genesis, stage, usize::MAX, &mut report)
        })
    });
    judged.unwrap();
    worst
        .iter()
        .for_each(|(name, (bytes, time))| println!("{bytes:>10} bytes {time:>10.1?}  {name}"));
}
