//! Any set of fusions gives the bits of none.

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{
    ActivationMode, ActivationSpec, Activations, Config, Dims, Fusions, Lora, MicroBatch, NeuroLlm,
    Params, TokenSet,
};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;

use crate::gradients::Backward;

const VOCAB: usize = 300;

/// The bits of the losses and of all gradients, after two micro-batches.
fn results(cpu: &Cpu, model: &NeuroLlm, spec: &ActivationSpec) -> Vec<(String, Vec<u32>)> {
    let mut acts = Activations::from_spec(cpu, model.dims(), spec).unwrap();
    let mut grads = model.gradients(cpu).unwrap();
    for micro in 0..2 {
        let token = |row: usize| ((row * row + 7 * micro) % VOCAB) as u32;
        let tokens = Vec::from_iter((0..=spec.sequences * spec.seq_len).map(token));
        let batch = MicroBatch { tokens: &tokens[..tokens.len() - 1], targets: &tokens[1..] };
        model.forward_backward(cpu, batch, 0.01, &mut acts, &mut grads).unwrap();
    }
    let mut all = grads.params.as_ref().into_named();
    all.push(("losses".into(), acts.losses()));
    all.retain(|(_, tensor)| !tensor.shape().is_empty());
    let bits = |values: &[f32]| values.iter().map(|value| value.to_bits()).collect();
    all.into_iter().map(|(name, tensor)| (name, bits(tensor.host()))).collect()
}

fn models() -> impl Strategy<Value = Dims> {
    let usual = Config::default().dims().unwrap();
    let small = Dims { heads: 2, kv_heads: 1, head_dim: 4, ffn: 12, vocab: VOCAB, ..usual };
    let options = (1..4usize, select(&[22, 32]), 0..3usize, any::<[bool; 4]>());
    options.prop_map(move |(layers, width, cut_every, [tied, qkv_bias, qk_norm, has_lora])| {
        let lora = Lora { rank: 2, alpha: 4.0, base: None, tokens: TokenSet::default() };
        let lora = has_lora.then_some(lora);
        Dims { layers, width, cut_every, tied, qkv_bias, qk_norm, lora, ..small }
    })
}

fn fusions() -> impl Strategy<Value = Fusions> {
    let all = Vec::from_iter(Fusions::all().iter());
    let count = all.len();
    subsequence(all, 1..=count).prop_map(Fusions::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_set_of_fusions_gives_the_bits_of_none(
        dims in models(),
        fusions in fusions(),
        precision in select(&[Profile::Grid, Profile::F32]),
        activation_mode in select(&[ActivationMode::Stored, ActivationMode::Recomputed]),
        // Sequences that end within a group of rows, and with one.
        (sequences, seq_len) in select(&[(1, 9), (3, 20), (1, 300), (2, 256)]),
    ) {
        let cpu = Cpu::serial(SimdLevel::best(), 1);
        let params = Params::random(&cpu, &dims, 7).unwrap();
        let model = NeuroLlm::new(&cpu, dims, precision, params, seq_len).unwrap();
        let layers = 0..dims.layers;
        let spec =
            ActivationSpec { sequences, seq_len, layers, activation_mode, precision, fusions };
        let unfused = ActivationSpec { fusions: Fusions::default(), ..spec.clone() };
        let expected = results(&cpu, &model, &unfused);
        for (found, expected) in results(&cpu, &model, &spec).iter().zip(&expected) {
            prop_assert!(found == expected, "{}", found.0);
        }
    }
}
