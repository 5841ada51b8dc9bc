//! LoRA on any mesh. The base model is the seed's random one.

use half::bf16;
use neuroshard_train::checkpoint::TensorGroup;

use super::*;

const LORA: &[&str] = &["model.lora_rank=5", "model.lora_alpha=7"];

#[test]
fn adapters_are_independent_of_ranks_stages_and_micro_batches() {
    for model in [
        ["numerics.profile=grid", "model.tied=true", "model.qk_norm=true"],
        ["numerics.profile=f32", "model.tied=false", "model.qkv_bias=true"],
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

/// All weights of the model, flat, as inference loads them.
fn merged_weights(trainer: &Trainer) -> Vec<f32> {
    let plan = trainer.plan();
    let factor = |name: &str, values: &mut [f32]| {
        values.copy_from_slice(&read(trainer, TensorGroup::Weights, name));
        Ok::<_, Error>(())
    };
    let mut all = Vec::new();
    for (name, shape) in Params::shapes(&plan.dims).into_named() {
        let mut values = vec![0.0; shape.iter().product()];
        model::fill_initial_weight(&plan.dims, plan.initialization(), &name, 0, &mut values);
        model::merge_adapter(
            trainer.kernels(),
            &plan.dims,
            plan.precision,
            &name,
            &mut values,
            factor,
        )
        .unwrap();
        all.extend(values);
    }
    all
}

/// The chain rule in f64, from the gradient of the merged matrix. Returns the relative errors.
fn gradient_errors(lora: &Trainer, full: &Trainer, weight: &str) -> Vec<f64> {
    let dweight = read(full, TensorGroup::FirstMoments, &format!("blocks.1.{weight}"));
    let mut errors = Vec::new();
    for (matrix, factors) in model::adapted_matrices(&lora.plan().dims, weight) {
        let names = factors.map(|it| format!("blocks.1.{}", model::LORA_FACTORS[it]));
        let [a, b] = names.each_ref().map(|name| read(lora, TensorGroup::Weights, name));
        let [rows, columns] = matrix.shape();
        let mut da = vec![0.0; a.len()];
        let mut db = vec![0.0; b.len()];
        for (r, o) in (0..5).flat_map(|r| (0..rows).map(move |o| (r, o))) {
            for i in 0..columns {
                let scaled = 7.0 / 5.0 * f64::from(dweight[(matrix.rows.start + o) * columns + i]);
                da[r * columns + i] += scaled * f64::from(b[r * rows + o]);
                db[r * rows + o] += scaled * f64::from(a[r * columns + i]);
            }
        }
        for (name, want) in names.iter().zip([da, db]) {
            let got = read(lora, TensorGroup::FirstMoments, name);
            let error: f64 = want.iter().zip(got).map(|(a, b)| (a - f64::from(b)).powi(2)).sum();
            errors.push((error / want.iter().map(|x| x * x).sum::<f64>()).sqrt());
        }
    }
    errors
}

#[test]
fn loss_and_gradients_are_those_of_the_merged_model() {
    for (profile, tolerance) in [("f32", 1e-5), ("grid", 0.02)] {
        // The first moments are the gradients, and a step leaves the weights as they are.
        let sets = [
            &format!("numerics.profile={profile}")[..],
            "optim.betas=[0.0, 0.9]",
            "optim.clip=0",
            "optim.lr=1e-20",
            "optim.min_lr=0",
        ];
        let (config, full_plan, loader) = plan_of(&case(1, 1, &sets));
        let (_, lora_plan, _) = plan_of(&case(1, 1, &[LORA, &sets].concat()));
        let [mut full, mut lora] = [full_plan, lora_plan].map(|plan| {
            let mesh = Mesh::single(plan.parallel.shards);
            Trainer::new(backend::select(&config.device).unwrap(), &plan, &mesh, 0..3).unwrap()
        });
        let painted =
            (0..lora.plan().dims.trainable_parameters()).map(|i| (i * i % 101) as f32 / 1e3 - 0.05);
        lora.write_weights(&Vec::from_iter(painted)).unwrap();
        full.write_weights(&merged_weights(&lora)).unwrap();
        let batch = batch_of(&full, &loader);
        let losses =
            [&mut full, &mut lora].map(|it| it.step(&batch, StopReasons::NONE).unwrap().loss);
        assert_eq!(losses[0].to_bits(), losses[1].to_bits(), "{profile}");
        let errors = ["qkv", "attn_out", "ffn_in", "ffn_out"]
            .map(|it| gradient_errors(&lora, &full, it))
            .concat();
        assert!(
            errors.len() == 14 && errors.iter().all(|it| *it < tolerance),
            "{profile}: {errors:?}"
        );
    }
}

#[test]
fn ffa_lora_trains_only_b() {
    on_mesh(
        &case(1, 1, &[LORA, &["optim.lora_a_lr_factor=0"]].concat()),
        None,
        |trainer, _, loader| {
            let factors = |trainer: &Trainer| {
                ["blocks.0.v.lora_a", "blocks.0.v.lora_b"]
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
