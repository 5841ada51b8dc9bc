//! A grown model computes the same outputs as before, and all its new weights learn.

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{ActivationMode, Dims, GrownState, Growth, NeuroLlm, Params};

use super::{SEQUENCES, mean, model, qwens, step};

/// The f32 weights of [`model`].
fn weights(kernels: &dyn Kernels, dims: &Dims) -> Params<Tensor> {
    model(kernels, dims, Profile::F32).params
}

fn grown(growth: &Growth, state: GrownState, to: &Dims, old: &Params<Tensor>) -> Params<Tensor> {
    let old: Vec<_> = old.as_ref().into_named();
    Params::shapes(to).map(|name, shape| {
        let source = growth.source(name);
        let (_, tensor) = old.iter().find(|(known, _)| *known == source).unwrap();
        let mut new = Tensor::zeros(DType::F32, &shape);
        growth.fill(state, name, tensor.host(), new.host_mut());
        new
    })
}

fn small(tied: bool) -> Dims {
    Dims { width: 32, head_dim: 16, ..super::dims(tied) }
}

/// The kinds of growth, with their new dimensions.
fn targets(from: &Dims) -> Vec<(&'static str, Dims)> {
    let heads = from.heads;
    let kv_heads = from.kv_heads;
    vec![
        ("layers", Dims { layers: 5, ..*from }),
        ("twice the layers", Dims { layers: 6, ..*from }),
        ("feed-forward", Dims { ffn: 70, ..*from }),
        ("groups of heads", Dims { heads: 9, kv_heads: 3, ..*from }),
        ("larger groups", Dims { heads: 8, ..*from }),
        ("more keys for the same queries", Dims { kv_heads: heads, ..*from }),
        ("smaller and more groups", Dims { heads: 3 * heads, kv_heads: 9 * kv_heads, ..*from }),
        ("a head of its own", Dims { tied: false, ..*from }),
        (
            "width by 4",
            Dims {
                width: 4 * from.width,
                norm_eps: Growth::norm_eps(from, 4 * from.width),
                ..*from
            },
        ),
        (
            "everything but the vocabulary",
            Dims {
                width: 4 * from.width,
                norm_eps: Growth::norm_eps(from, 4 * from.width),
                layers: 7,
                heads: 12,
                kv_heads: 4,
                ffn: 100,
                ..*from
            },
        ),
    ]
}

#[test]
fn growth_preserves_losses_bitwise() {
    for tied in [false, true] {
        let from = small(tied);
        // All SIMD levels are bitwise identical, so only one has to cover every growth.
        keeps_losses(SimdLevel::best(), Profile::F32, &from, &targets(&from));
        // Only new layers leave the groups that `grid` rounds together unchanged.
        keeps_losses(SimdLevel::best(), Profile::Grid, &from, &targets(&from)[..2]);
    }
    let from = small(false);
    keeps_losses(SimdLevel::PORTABLE, Profile::F32, &from, &targets(&from)[9..]);
}

#[test]
fn qwen_growth_preserves_losses_bitwise() {
    // With this epsilon, a wider model's would change the outputs of QK-norm a lot.
    for from in qwens(Dims { layers: 1, norm_eps: 0.1, ..small(true) }) {
        let norm_eps = Growth::norm_eps(&from, 128);
        let larger = Dims { width: 128, norm_eps, layers: 2, heads: 9, kv_heads: 3, ..from };
        let targets = [("larger", larger), ("more keys", Dims { kv_heads: 6, ..from })];
        keeps_losses(SimdLevel::best(), Profile::F32, &from, &targets);
    }
}

fn keeps_losses(
    level: SimdLevel,
    precision: Profile,
    from: &Dims,
    targets: &[(&'static str, Dims)],
) {
    let cpu = Cpu::new(level, 1).unwrap();
    let want = step(&cpu, &model(&cpu, from, precision), 2, ActivationMode::Stored).0;
    for (what, to) in targets {
        let growth = Growth::new(*from, *to, 5).unwrap();
        let params = grown(&growth, GrownState::Weights, to, &weights(&cpu, from));
        let new = NeuroLlm::new(&cpu, *to, precision, params, 64).unwrap();
        let got = step(&cpu, &new, 2, ActivationMode::Stored).0;
        assert_eq!(got, want, "{what}, tied {}, {precision:?}, {level:?}", from.tied);
    }
}

#[test]
fn other_widths_and_new_tokens_change_little() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    for tied in [false, true] {
        let from = small(tied);
        let old = model(&cpu, &from, Profile::F32);
        let want = step(&cpu, &old, SEQUENCES, ActivationMode::Stored).0;
        let to = Dims { width: 48, norm_eps: Growth::norm_eps(&from, 48), ..from };
        let wider = Growth::new(from, to, 5).unwrap();
        let params = grown(&wider, GrownState::Weights, &to, &weights(&cpu, &from));
        let new = NeuroLlm::new(&cpu, to, Profile::F32, params, 64).unwrap();
        let got = step(&cpu, &new, SEQUENCES, ActivationMode::Stored).0;
        for (got, want) in got.iter().zip(&want) {
            assert!((got - want).abs() < 1e-4, "width, tied {tied}: {got} is not {want}");
        }
        // By Jensen's inequality, the mean row adds at most log(1 + new / old) to a loss.
        let to = Dims { vocab: 67, ..from };
        let growth = Growth::new(from, to, 5).unwrap();
        let params = grown(&growth, GrownState::Weights, &to, &weights(&cpu, &from));
        let new = NeuroLlm::new(&cpu, to, Profile::F32, params, 64).unwrap();
        let got = step(&cpu, &new, SEQUENCES, ActivationMode::Stored).0;
        let most = (67f32 / 61.0).ln() + 1e-5;
        for (got, want) in got.iter().zip(&want) {
            assert!((0.0..most).contains(&(got - want + 1e-6)), "{got} after {want}, tied {tied}");
        }
    }
}

/// Two steps of gradient descent: at first, only the weights that were zero have gradients.
#[test]
fn all_new_weights_learn() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    for tied in [false, true] {
        let from = small(tied);
        for (what, to) in targets(&from) {
            let growth = Growth::new(from, to, 5).unwrap();
            let params = grown(&growth, GrownState::Weights, &to, &weights(&cpu, &from));
            let mut new = NeuroLlm::new(&cpu, to, Profile::F32, params, 64).unwrap();
            let before = step(&cpu, &new, SEQUENCES, ActivationMode::Stored);
            let params = new.params.as_mut().zip(before.1.params.as_ref());
            params.map(|_, (weight, gradient)| {
                let elements = weight.host_mut::<f32>().iter_mut().zip(gradient.host::<f32>());
                for (x, g) in elements {
                    *x -= 1e-2 * g;
                }
            });
            let after = step(&cpu, &new, SEQUENCES, ActivationMode::Stored);
            assert!(mean(&after.0) < mean(&before.0), "{what}");
            after.1.params.map(|name, gradient| {
                let all = gradient.host::<f32>();
                let still = all.iter().filter(|&&g| g == 0.0).count();
                // Some tokens never occur in the batch.
                let may = if name == "embedding" { all.len() / 4 } else { 0 };
                assert!(still <= may, "{what}, tied {tied}: {still} of {} in {name}", all.len());
            });
        }
    }
}

#[test]
fn moments_stay_with_their_weights() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let from = small(false);
    let old = weights(&cpu, &from);
    let to = Dims { layers: 5, ffn: 60, ..from };
    let growth = Growth::new(from, to, 5).unwrap();
    let moments = grown(&growth, GrownState::Moments, &to, &old);
    let weights = grown(&growth, GrownState::Weights, &to, &old);
    let sources: Vec<_> = (0..to.layers).map(|layer| growth.source_layer(layer)).collect();
    assert_eq!(sources, [(0, false), (0, true), (1, false), (1, true), (2, false)]);
    weights.zip(moments).map(|name, (weight, moment)| {
        let pairs = weight.host::<f32>().iter().zip(moment.host::<f32>());
        let (kept, zero): (Vec<_>, Vec<_>) = pairs.partition(|(weight, moment)| weight == moment);
        assert!(zero.iter().all(|(_, moment)| **moment == 0.0), "{name}");
        assert!(growth.is_new(name) || !kept.is_empty(), "{name}");
        assert_eq!(
            zero.len() == weight.host::<f32>().len(),
            growth.is_new(name) && kept.is_empty()
        );
    });
}

#[test]
fn impossible_growths_are_rejected_with_their_keys() {
    let from = small(false);
    let cases = [
        (Dims { layers: 2, ..from }, "model.layers: 2 is less than 3"),
        (Dims { width: 64, ..from }, "model.norm_eps: it has to be"),
        (Dims { head_dim: 32, ..from }, "model.head_dim"),
        (Dims { tied: true, ..from }, "model.tied"),
        (qwens(from)[0], "model.qkv_bias: differs"),
        (qwens(from)[1], "model.qk_norm: differs"),
        (qwens(from)[1], "model.rope_factor: differs"),
        (Dims { heads: 8, kv_heads: 4, ..from }, "model.kv_heads: 4 groups of 2 query heads"),
        (Dims { heads: 7, ..from }, "model.kv_heads: 2 does not divide the 7"),
    ];
    for (to, why) in cases {
        let errors = Growth::new(from, to, 0).unwrap_err();
        assert!(errors.iter().any(|error| error.to_string().starts_with(why)), "{errors:?}");
    }
}
