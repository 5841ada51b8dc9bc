//! LoRA on any mesh. The base model is the seed's random one.

use half::bf16;
use neuroshard_formats::checkpoint::TensorGroup;

use super::*;
use crate::flat_weights::FlatWeights;

const LORA: &[&str] =
    &["model.lora_rank=5", "model.lora_alpha=7", "model.lora_tokens=[[0,9],[20,20]]"];

#[test]
fn adapters_are_independent_of_ranks_stages_and_micro_batches() {
    for model in [
        ["numerics.profile=grid", "model.tied=true", "model.qk_norm=true"],
        ["numerics.profile=f32", "model.tied=false", "model.qkv_bias=true"],
        ["numerics.profile=grid", "model.tied=true", "model.lora_tokens=[]"],
    ] {
        let want = one_rank(&[LORA, &model].concat());
        for (ranks, stages, set) in [
            (2, 1, "parallel.zero=0"),
            (2, 3, "model.recompute=true"),
            (2, 1, "parallel.zero=2"),
            (2, 2, "parallel.zero=3"),
            (1, 1, "train.micro_batch_sequences=2"),
        ] {
            assert_same(&want, &case(ranks, stages, &[LORA, &model, &[set]].concat()));
        }
    }
}

fn read(trainer: &Trainer, group: TensorGroup, name: &str) -> Vec<f32> {
    let tensor = trainer.plan().dims.trainable_shapes().iter().position(|it| it.0 == name).unwrap();
    trainer.read_tensor(group, tensor, 0).unwrap().unwrap()
}

/// All weights of the model, flat, as an export has them.
fn merged_weights(trainer: &Trainer) -> Vec<f32> {
    let plan = trainer.plan();
    let factor = |name: &str, values: &mut [f32]| {
        values.copy_from_slice(&read(trainer, TensorGroup::Weights, name));
        Ok::<_, Error>(())
    };
    let base = plan.dims.without_lora();
    let mut all = Vec::new();
    for (name, shape) in Params::shapes(&base).into_named() {
        let mut values = vec![0.0; shape.iter().product()];
        model::fill_initial_weight(&base, plan.initialization(), &name, 0, &mut values);
        model::merge_adapter(
            &plan.dims,
            plan.precision,
            &name,
            &mut values,
            &mut model::MergeLoss::default(),
            factor,
        )
        .unwrap();
        all.extend(values);
    }
    all
}

#[test]
fn loss_and_token_gradients_are_those_of_the_merged_model() {
    for (tied, tables) in [(true, &["embedding"][..]), (false, &["embedding", "lm_head"])] {
        // The first moments are the gradients.
        let sets = [
            &format!("model.tied={tied}")[..],
            "numerics.profile=f32",
            "optim.betas=[0.0, 0.9]",
            "optim.clip=0",
        ];
        let (config, full_plan, loader) = plan_of(&case(1, 1, &sets));
        let (_, lora_plan, _) = plan_of(&case(1, 1, &[LORA, &sets].concat()));
        let dims = lora_plan.dims;
        let [mut full, mut lora] = [full_plan, lora_plan].map(|plan| {
            let mesh = Mesh::single(plan.parallel.shards);
            Trainer::new(backend::select(&config.device).unwrap(), &plan, &mesh, 0..3).unwrap()
        });
        let painted = (0..dims.trainable_parameters()).map(|i| (i * i % 101) as f32 / 1e3 - 0.05);
        lora.write_weights(&Vec::from_iter(painted)).unwrap();
        full.write_weights(&merged_weights(&lora)).unwrap();
        let batch = batch_of(&full, &loader);
        let losses =
            [&mut full, &mut lora].map(|it| it.step(&batch, StopReasons::NONE).unwrap().loss);
        assert!((losses[0] - losses[1]).abs() < 1e-6, "{losses:?}");
        lora.verify_state().unwrap();
        for table in tables {
            let [all, got] = [&full, &lora].map(|it| read(it, TensorGroup::FirstMoments, table));
            let want =
                model::select_rows(dims.lora_tokens().unwrap().tokens(), dims.width, 0, &all);
            let error: f32 = want.iter().zip(got).map(|(a, b)| (a - b).powi(2)).sum();
            assert!(error < 1e-10 * want.iter().map(|x| x * x).sum::<f32>(), "{table}: {error}");
        }
    }
}

#[test]
fn ffa_lora_trains_only_b() {
    on_mesh(
        &case(1, 1, &[LORA, &["optim.lora_a_lr_factor=0"]].concat()),
        None,
        |trainer, _, loader| {
            let factors = |trainer: &Trainer| {
                ["blocks.0.qkv.lora_a", "blocks.0.v.lora_b"]
                    .map(|it| read(trainer, TensorGroup::Weights, it))
            };
            let before = factors(trainer);
            for _ in 0..2 {
                trainer.step(&batch_of(trainer, loader), StopReasons::NONE).unwrap();
            }
            let after = factors(trainer);
            assert!(before[0] == after[0] && before[1] != after[1]);
        },
    );
}

#[test]
fn a_bit_flip_in_frozen_weights_is_detected() {
    on_mesh(&case(1, 1, LORA), None, |trainer, _, _| {
        trainer.verify_state().unwrap();
        let frozen = trainer.resident_tensors().into_iter().find(|it| it.0 == "blocks.2.ffn_out");
        let value = &mut frozen.unwrap().1.host_mut::<bf16>()[7];
        *value = bf16::from_bits(value.to_bits() ^ 1);
        assert!(matches!(trainer.verify_state(), Err(Error::Hardware(_))));
    });
}

#[test]
fn a_frozen_embedding_is_loaded_in_parts() {
    let sets = [LORA, &["model.vocab=24000", "numerics.profile=f32"]].concat();
    on_mesh(&case(1, 1, &sets), None, |trainer, _, _| {
        let elements = 24_000 * 48;
        let read = |_: &str, first: usize, values: &mut [f32]| {
            assert!(values.len() < elements);
            for (index, value) in values.iter_mut().enumerate() {
                *value = (first + index) as f32;
            }
            Ok::<_, Error>(())
        };
        trainer.load_base(read).unwrap();
        let frozen = trainer.resident_tensors().into_iter().rfind(|it| it.0 == "embedding");
        let values = frozen.unwrap().1.host_mut::<f32>();
        assert!(values.iter().copied().eq((0..elements).map(|index| index as f32)));
    });
}
