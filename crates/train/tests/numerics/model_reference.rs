//! The model against its f64 reference: logits, losses, and every weight's gradient.

use std::collections::BTreeMap;

use neuroshard_base::rng;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::{
    ActivationMode, Activations, Dims, KvCache, Lora, MicroBatch, NeuroLlm, NewTokens, PackedModel,
    Params, RopeScaling, TokenSet, Yarn,
};

use crate::gradients::Backward;
use crate::reference::compare::{assert_close, tolerance};
use crate::reference::neurollm::Matrix;
use crate::reference::{lora, neurollm};

/// A model's extents, its batch, and the reason for the case.
struct Case {
    name: &'static str,
    /// Width, layers, heads, kv_heads, head_dim, ffn, vocab.
    extents: [usize; 7],
    sequences: usize,
    seq_len: usize,
}

#[rustfmt::skip]
const CASES: &[Case] = &[
    Case { name: "one token", extents: [30, 2, 2, 2, 4, 22, 19], sequences: 3, seq_len: 1 },
    Case { name: "groups of one", extents: [40, 2, 2, 2, 32, 36, 37], sequences: 1, seq_len: 37 },
    Case { name: "groups of two", extents: [48, 2, 4, 2, 32, 52, 41], sequences: 3, seq_len: 11 },
    Case { name: "groups of three", extents: [96, 1, 3, 1, 64, 70, 61], sequences: 2, seq_len: 33 },
    Case { name: "nano's shape", extents: [42, 3, 6, 2, 32, 44, 67], sequences: 2, seq_len: 16 },
    Case { name: "two key tiles", extents: [30, 1, 3, 1, 32, 22, 23], sequences: 1, seq_len: 149 },
];

const QWENS: &[Case] = &[
    Case { name: QWEN2, extents: [30, 2, 4, 2, 6, 22, 19], sequences: 2, seq_len: 13 },
    // More than 64 heads of each kind: grid sums their norms' gradients in several groups.
    Case { name: QWEN3, extents: [30, 2, 6, 2, 32, 22, 19], sequences: 2, seq_len: 19 },
    Case { name: YARN, extents: [30, 1, 2, 1, 32, 22, 19], sequences: 1, seq_len: 19 },
];

const YARN: &str = "YaRN";
const QWEN2: &str = "a bias";
const QWEN3: &str = "QK-norm and RoPE scaling";

impl Case {
    fn dims(&self, tied: bool) -> Dims {
        let [width, layers, heads, kv_heads, head_dim, ffn, vocab] = self.extents;
        let norm_eps = 1e-5;
        let rope_base = 10_000.0;
        let qkv_bias = self.name == QWEN2;
        let qk_norm = self.name == QWEN3;
        let rope_scaling = qk_norm.then_some(RopeScaling::Llama3 {
            factor: 8.0,
            low_freq_factor: 1.0,
            high_freq_factor: 4.0,
            original_positions: 32,
        });
        let yarn = (self.name == YARN).then_some(RopeScaling::Yarn(Yarn::new(4.0, 512)));
        let rope_scaling = rope_scaling.or(yarn);
        Dims {
            width,
            layers,
            heads,
            kv_heads,
            head_dim,
            ffn,
            vocab,
            tied,
            norm_eps,
            rope_base,
            rope_scaling,
            qkv_bias,
            qk_norm,
            cut_every: 0,
            lora: None,
        }
    }

    fn rows(&self) -> usize {
        self.sequences * self.seq_len
    }

    fn tokens(&self, seed: u64) -> Vec<u32> {
        let address = rng::Address { seed, purpose: rng::Purpose::Test, step: 0, index: 0 };
        let vocab = self.extents[6] as u64;
        (0..self.rows() as u64).map(|i| address.with_index(i).below(vocab) as u32).collect()
    }
}

/// Larger weights than a fresh model's, so that every path carries a gradient; norms that vary.
fn weights(kernels: &Cpu, dims: &Dims) -> Params<Tensor> {
    let mut params = Params::random(kernels, dims, 11).unwrap();
    params.as_mut().map(|name, tensor| {
        for (i, x) in tensor.host_mut::<f32>().iter_mut().enumerate() {
            *x = if name.ends_with("_norm") {
                0.7 + ((i + usize::from(name.ends_with("k_norm"))) % 7) as f32 * 0.1
            } else if name.ends_with("_bias") {
                (i % 5) as f32 * 0.2 - 0.3
            } else if name.ends_with("lora_a") {
                *x
            } else if name.ends_with("lora_b") {
                ((i * i + name.len()) % 101) as f32 / 250.0 - 0.2
            } else {
                *x * 8.0
            };
        }
    });
    params
}

fn in_f64(params: &Params<Tensor>) -> Params<Matrix> {
    params.as_ref().map(|_, tensor: &Tensor| Matrix::of(tensor.host(), &tensor.shape()))
}

/// The targets, of which every third is ignored if they are `masked`, and how many count.
fn targets(case: &Case, masked: bool) -> (Vec<u32>, usize) {
    let mut targets = case.tokens(2);
    let mut ignored = 0;
    if masked {
        for target in targets.iter_mut().skip(1).step_by(3) {
            *target = IGNORE_INDEX;
            ignored += 1;
        }
    }
    (targets, case.rows() - ignored)
}

/// Tied models also have a loss mask.
fn check(
    case: &Case,
    tied: bool,
    precision: Profile,
    level: SimdLevel,
    activation_mode: ActivationMode,
) {
    let cpu = Cpu::new(level, 2).unwrap();
    let dims = case.dims(tied);
    let tokens = case.tokens(1);
    let (targets, counted) = targets(case, tied);
    let params = weights(&cpu, &dims);
    let exact = in_f64(&params);
    let trace = neurollm::forward(&dims, &exact, &tokens, case.seq_len);
    let want = neurollm::backward(&dims, &exact, (&tokens, &targets), case.seq_len, &trace);

    let model = NeuroLlm::new(&cpu, dims, precision, params, case.seq_len).unwrap();
    let mut acts =
        Activations::new(&cpu, &dims, precision, (case.sequences, case.seq_len), activation_mode)
            .unwrap();
    let mut grads = model.gradients(&cpu).unwrap();
    let batch = MicroBatch { tokens: &tokens, targets: &targets };
    let scale = 1.0 / counted as f32;
    model.forward_backward(&cpu, batch, scale, &mut acts, &mut grads).unwrap();
    grads.add_tied_head(&cpu).unwrap();

    let tolerance = tolerance(precision, &dims, case.rows());
    let what = |name: &str| {
        format!("{}, tied {tied}, {precision:?}, {level}, {activation_mode:?}: {name}", case.name)
    };
    let logits: Vec<f32> =
        tokens.chunks(case.seq_len).flat_map(|t| model.logits(&cpu, t).unwrap()).collect();
    assert_close(&what("logits"), &logits, &trace.logits.data, tolerance);
    let losses = neurollm::losses(&trace.logits, &targets);
    assert_close(&what("losses"), acts.losses().host(), &losses, tolerance);
    grads.params.as_ref().zip(want).map(|name, (got, want): (&Tensor, Matrix)| {
        assert_close(&what(name), got.host(), &want.data, tolerance);
    });
}

#[test]
fn f32_matches_the_reference() {
    for case in CASES {
        for (tied, level) in [(false, SimdLevel::PORTABLE), (true, SimdLevel::best())] {
            for activation_mode in [ActivationMode::Stored, ActivationMode::Recomputed] {
                check(case, tied, Profile::F32, level, activation_mode);
            }
        }
    }
}

#[test]
fn grid_matches_the_reference() {
    for case in CASES {
        for (tied, level) in [(false, SimdLevel::best()), (true, SimdLevel::PORTABLE)] {
            for activation_mode in [ActivationMode::Stored, ActivationMode::Recomputed] {
                check(case, tied, Profile::Grid, level, activation_mode);
            }
        }
    }
}

#[test]
fn qwens_match_the_reference() {
    for case in QWENS {
        for (tied, precision, activation_mode) in [
            (false, Profile::F32, ActivationMode::Stored),
            (true, Profile::F32, ActivationMode::Recomputed),
            (false, Profile::Grid, ActivationMode::Recomputed),
            (true, Profile::Grid, ActivationMode::Stored),
        ] {
            check(case, tied, precision, SimdLevel::best(), activation_mode);
        }
    }
}

#[test]
fn lora_matches_the_reference_and_decodes_the_same_bits() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let set = TokenSet::covering([2, 3, 4, 11, 18]);
    for (case, tied, precision, mode) in [
        (&QWENS[0], false, Profile::F32, ActivationMode::Stored),
        (&QWENS[1], true, Profile::F32, ActivationMode::Recomputed),
        (&CASES[1], false, Profile::Grid, ActivationMode::Recomputed),
        (&CASES[2], true, Profile::Grid, ActivationMode::Stored),
    ] {
        let lora = Some(Lora { rank: 3, alpha: 5.0, base: None, tokens: set });
        let dims = Dims { lora, ..case.dims(tied) };
        let tokens = case.tokens(1);
        let (targets, counted) = targets(case, tied);
        let params = weights(&cpu, &dims);
        let exact = in_f64(&params);
        let merged = lora::merge(&dims, exact.clone());
        let trace = neurollm::forward(&dims, &merged, &tokens, case.seq_len);
        let mut want =
            neurollm::backward(&dims, &merged, (&tokens, &targets), case.seq_len, &trace);
        for (grads, block) in want.blocks.iter_mut().zip(&exact.blocks) {
            grads.lora = lora::backward(&dims, &block.lora, grads.clone());
        }
        for table in want.lm_head.iter_mut().chain([&mut want.embedding]) {
            let row = |token: usize| table.data[token * dims.width..][..dims.width].to_vec();
            table.data = set.tokens().flat_map(row).collect();
        }

        let model = NeuroLlm::new(&cpu, dims, precision, params, case.seq_len).unwrap();
        let shape = (case.sequences, case.seq_len);
        let mut acts = Activations::new(&cpu, &dims, precision, shape, mode).unwrap();
        let mut grads = model.gradients(&cpu).unwrap();
        let batch = MicroBatch { tokens: &tokens, targets: &targets };
        model.forward_backward(&cpu, batch, 1.0 / counted as f32, &mut acts, &mut grads).unwrap();
        grads.add_tied_head(&cpu).unwrap();
        let tolerance = tolerance(precision, &dims, case.rows());
        let all = BTreeMap::from_iter(grads.params.zip(want).into_named());
        for (name, _) in dims.trainable_shapes() {
            let (got, want) = &all[&name];
            assert_close(&format!("{}: {name}", case.name), got.host(), &want.data, tolerance);
        }
        let logits = model.logits(&cpu, &tokens[..case.seq_len]).unwrap();
        assert_close(case.name, &logits, &trace.logits.data[..logits.len()], tolerance);
        assert_eq!(decode(&cpu, model, &tokens[..case.seq_len]), logits, "{}", case.name);
    }
}

/// The logits of a prefill and of one more token.
fn decode(cpu: &Cpu, model: NeuroLlm, tokens: &[u32]) -> Vec<f32> {
    let model = PackedModel::new(cpu, model).unwrap();
    let mut cache = KvCache::new(cpu, &model, tokens.len()).unwrap();
    let append = |tokens| {
        model.append_with_all_logits(cpu, NewTokens { sequence: &mut cache, tokens }).unwrap()
    };
    tokens.chunks(tokens.len() - 1).flat_map(append).collect()
}

/// Most weights and outputs change by far less than their last bit.
#[test]
fn a_small_lora_adapter_has_its_full_effect_in_grid() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let case = Case { sequences: 600, ..CASES[2] };
    let lora = Some(Lora { rank: 4, alpha: 0.01, base: None, tokens: TokenSet::default() });
    let effect = |precision| {
        let [with, without] = [lora, None].map(|lora| {
            let dims = Dims { lora, ..case.dims(false) };
            let model =
                NeuroLlm::new(&cpu, dims, precision, weights(&cpu, &dims), case.seq_len).unwrap();
            let logits = |tokens: &[u32]| model.logits(&cpu, tokens).unwrap();
            Vec::from_iter(case.tokens(1).chunks(case.seq_len).flat_map(logits))
        });
        Vec::from_iter(with.iter().zip(without).map(|(a, b)| f64::from(a - b)))
    };
    let [exact, rounded] = [Profile::F32, Profile::Grid].map(effect);
    let dot = |other: &[f64]| exact.iter().zip(other).map(|(a, b)| a * b).sum::<f64>();
    let kept = dot(&rounded) / dot(&exact);
    assert!((0.97..1.03).contains(&kept), "{kept}");
}

/// The reference's own backward: central differences of its loss, some weights of every tensor.
#[test]
fn reference_gradients_match_finite_differences() {
    let cpu = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    for (i, case) in CASES.iter().chain(QWENS).enumerate() {
        let tied = i % 2 == 1;
        let dims = case.dims(tied);
        let tokens = case.tokens(1);
        let (targets, counted) = targets(case, tied);
        let mut exact = in_f64(&weights(&cpu, &dims));
        let trace = neurollm::forward(&dims, &exact, &tokens, case.seq_len);
        let grads = neurollm::backward(&dims, &exact, (&tokens, &targets), case.seq_len, &trace);
        for (name, grad) in grads.into_named() {
            let size = grad.data.iter().fold(0.0f64, |max, g| max.max(g.abs()));
            for nth in [1, 3, 7] {
                let index = grad.data.len() * nth / 9;
                let mut shift = |h: f64| {
                    exact.as_mut().map(|at, weight: &mut Matrix| {
                        if at == name {
                            weight.data[index] += h;
                        }
                    });
                    let trace = neurollm::forward(&dims, &exact, &tokens, case.seq_len);
                    neurollm::losses(&trace.logits, &targets).iter().sum::<f64>()
                };
                let up = shift(H);
                let down = shift(-2.0 * H);
                shift(H);
                let got = grad.data[index];
                let want = (up - down) / (2.0 * H);
                let want = want / counted as f64;
                assert!(
                    (got - want).abs() <= 1e-6 * size + 1e-10,
                    "{}, tied {tied}, {name}[{index}]: {got:e} is not {want:e}",
                    case.name
                );
            }
        }
    }
}

/// Truncation takes a third derivative times `H²/6`, cancellation some `1e-15 / H`: both far below
/// a millionth of a gradient.
const H: f64 = 1e-5;
