//! The model: gradients against finite differences, and results that must stay bitwise identical.

mod growth;
mod guesses;
mod pipeline;
mod prefix_cache;

use neuroshard_base::rng;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::{
    ActivationMode, Activations, BlockParams, DecodingBatch, DecodingRequest, Dims, KvCache,
    MicroBatch, ModelError, NeuroLlm, NewTokens, PackedModel, Params, RopeScaling, Sampling,
    WeightSizes, is_block_matrix, is_vector,
};

use crate::gradients::{Backward, Gradients};

/// Coprime dimensions, three query heads per key/value head.
fn dims(tied: bool) -> Dims {
    Dims {
        width: 30,
        layers: 3,
        heads: 6,
        kv_heads: 2,
        head_dim: 4,
        ffn: 44,
        vocab: 61,
        tied,
        norm_eps: 1e-5,
        rope_base: 10_000.0,
        rope_scaling: None,
        qkv_bias: false,
        qk_norm: false,
        cut_every: 0,
        lora: None,
    }
}

/// A Qwen 2 and a Qwen 3 with RoPE scaling, otherwise like `dims`.
fn qwens(dims: Dims) -> [Dims; 2] {
    let rope_scaling = Some(RopeScaling::Linear { factor: 3.0 });
    [Dims { qkv_bias: true, ..dims }, Dims { qk_norm: true, rope_scaling, ..dims }]
}

fn model(kernels: &dyn Kernels, dims: &Dims, precision: Profile) -> NeuroLlm {
    let mut params = Params::random(kernels, dims, 7).unwrap();
    // Larger weights than a fresh model's, so that every path carries a gradient; norms that vary.
    params.as_mut().map(|name, tensor| {
        for (i, x) in tensor.host_mut::<f32>().iter_mut().enumerate() {
            *x = if name.ends_with("_norm") {
                1.0 + (i % 7) as f32 * 0.1
            } else if name.ends_with("_bias") {
                (i % 5) as f32 * 0.2 - 0.3
            } else {
                *x * 8.0
            };
        }
    });
    NeuroLlm::new(kernels, *dims, precision, params, 64).unwrap()
}

const SEQUENCES: usize = 4;
const SEQ_LEN: usize = 34;

fn tokens(shift: u64) -> Vec<u32> {
    let address = rng::Address { seed: 3, purpose: rng::Purpose::Test, step: 0, index: 0 };
    let token = |i| address.with_index(i + shift).below(61) as u32;
    (0..(SEQUENCES * SEQ_LEN) as u64).map(token).collect()
}

/// Losses and gradients of one step whose batch is cut into `micro` sequences at a time.
fn step(
    kernels: &dyn Kernels,
    model: &NeuroLlm,
    micro: usize,
    activation_mode: ActivationMode,
) -> (Vec<f32>, Gradients) {
    let inputs = tokens(0);
    let targets = tokens(1);
    let mut acts = Activations::new(
        kernels,
        model.dims(),
        model.precision(),
        (micro, SEQ_LEN),
        activation_mode,
    )
    .unwrap();
    let mut grads = model.gradients(kernels).unwrap();
    let mut losses = Vec::new();
    let scale = 1.0 / inputs.len() as f32;
    for (tokens, targets) in inputs.chunks(micro * SEQ_LEN).zip(targets.chunks(micro * SEQ_LEN)) {
        let batch = MicroBatch { tokens, targets };
        model.forward_backward(kernels, batch, scale, &mut acts, &mut grads).unwrap();
        losses.extend_from_slice(acts.losses().host::<f32>());
    }
    grads.add_tied_head(kernels).unwrap();
    (losses, grads)
}

fn mean(losses: &[f32]) -> f64 {
    losses.iter().map(|&x| f64::from(x)).sum::<f64>() / losses.len() as f64
}

fn assert_same(what: &str, a: &(Vec<f32>, Gradients), b: &(Vec<f32>, Gradients)) {
    let bits = |x: &[f32]| x.iter().map(|x| x.to_bits()).collect::<Vec<_>>();
    assert_eq!(bits(&a.0), bits(&b.0), "losses, {what}");
    a.1.params.as_ref().zip(b.1.params.as_ref()).map(|name, (a, b): (&Tensor, &Tensor)| {
        assert_eq!(bits(a.host()), bits(b.host()), "gradient of {name}, {what}");
    });
}

#[test]
fn gradients_match_finite_differences() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    for tied in [false, true] {
        let mut model = model(&cpu, &dims(tied), Profile::F32);
        let (_, grads) = step(&cpu, &model, SEQUENCES, ActivationMode::Stored);
        for (name, grad) in grads.params.as_ref().into_named() {
            // Along the gradient itself, the difference is largest relative to rounding errors.
            let square: f64 = grad.host::<f32>().iter().map(|&g| f64::from(g).powi(2)).sum();
            let h = 2e-3 / square.sqrt();
            let mut shifted = |h: f64| {
                model.params.as_mut().map(|at, tensor| {
                    if at == name {
                        for (x, g) in tensor.host_mut::<f32>().iter_mut().zip(grad.host::<f32>()) {
                            *x += (h * f64::from(*g)) as f32;
                        }
                    }
                });
                mean(&step(&cpu, &model, SEQUENCES, ActivationMode::Stored).0)
            };
            let up = shifted(h);
            let down = shifted(-2.0 * h);
            shifted(h);
            let got = square;
            let want = (up - down) / (2.0 * h);
            assert!((got / want - 1.0).abs() < 2e-2, "{name}, tied {tied}: {got} is not {want}");
        }
    }
}

#[test]
fn results_are_independent_of_micro_batch_recompute_level_and_threads() {
    for precision in [Profile::F32, Profile::Grid] {
        for tied in [false, true] {
            let cpu = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
            let whole = model(&cpu, &dims(tied), precision);
            let want = step(&cpu, &whole, SEQUENCES, ActivationMode::Stored);
            for level in SimdLevel::available() {
                for threads in [1, 2, 3, 8] {
                    let cpu = Cpu::new(level, threads).unwrap();
                    let micro = [1, 2, 4][threads % 3];
                    let activation_mode =
                        [ActivationMode::Stored, ActivationMode::Recomputed][threads % 2];
                    let model = model(&cpu, &dims(tied), precision);
                    let what =
                        format!("{level}, {threads} threads, {micro} at once, {activation_mode:?}");
                    assert_same(&what, &step(&cpu, &model, micro, activation_mode), &want);
                }
            }
        }
    }
}

#[test]
fn qwens_are_bitwise_identical_in_micro_batches_recomputed_and_decoded() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    for dims in qwens(Dims { layers: 2, ..dims(true) }) {
        for precision in [Profile::F32, Profile::Grid] {
            let model = model(&cpu, &dims, precision);
            let want = step(&cpu, &model, SEQUENCES, ActivationMode::Stored);
            let got = step(&cpu, &model, 1, ActivationMode::Recomputed);
            assert_same(&format!("{precision:?}, {dims:?}"), &got, &want);
            decodes_as_the_whole(&cpu, model);
        }
    }
}

#[test]
fn optional_weights_start_neutral_and_leave_others_unchanged() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let initial = |dims: &Dims| {
        let params = Params::random(&cpu, dims, 7).unwrap();
        params.map(|_, tensor| tensor.host::<f32>().to_vec()).into_named()
    };
    let llama = initial(&dims(false));
    for (qwen, neutral) in qwens(dims(false)).iter().zip([0.0, 1.0]) {
        let (shared, own): (Vec<_>, Vec<_>) =
            initial(qwen).into_iter().partition(|weight| llama.contains(weight));
        assert!(shared == llama && !own.is_empty());
        for (name, values) in own {
            assert!(values.iter().all(|&x| x == neutral), "{name}");
            assert!(is_vector(&name) && !is_block_matrix(&name), "{name}");
        }
    }
}

#[test]
fn evaluation_gives_the_losses_of_training() {
    for precision in [Profile::F32, Profile::Grid] {
        evaluates_as_it_trains(precision);
    }
}

fn evaluates_as_it_trains(precision: Profile) {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let model = model(&cpu, &dims(false), precision);
    let (want, _) = step(&cpu, &model, SEQUENCES, ActivationMode::Stored);
    let mut acts = Activations::new(
        &cpu,
        model.dims(),
        model.precision(),
        (SEQUENCES, SEQ_LEN),
        ActivationMode::ForwardOnly,
    )
    .unwrap();
    let targets = tokens(1);
    let tokens = tokens(0);
    model.losses(&cpu, MicroBatch { tokens: &tokens, targets: &targets }, &mut acts).unwrap();
    assert_eq!(acts.losses().host::<f32>(), want);
}

#[test]
fn cached_logits_match_the_full_forward_pass() {
    for precision in [Profile::F32, Profile::Grid] {
        let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
        for tied in [false, true] {
            decodes_as_the_whole(&cpu, model(&cpu, &dims(tied), precision));
        }
    }
}

fn decodes_as_the_whole(cpu: &Cpu, model: NeuroLlm) {
    let precision = model.precision();
    let tokens = &tokens(0)[..40];
    let whole = model.logits(cpu, tokens).unwrap();
    let model = PackedModel::new(cpu, model).unwrap();
    for pieces in [vec![1; 40], vec![40], vec![7, 1, 1, 20, 11]] {
        let mut sequence = KvCache::new(cpu, &model, 64).unwrap();
        let mut at = 0;
        for piece in pieces {
            let new = NewTokens { sequence: &mut sequence, tokens: &tokens[at..at + piece] };
            let logits = model.append(cpu, &mut [new]).unwrap();
            at += piece;
            let want = &whole[(at - 1) * 61..at * 61];
            assert_eq!(bits(&logits), bits(want), "after {at} tokens, {precision:?}");
        }
    }
    let mut sequence = KvCache::new(cpu, &model, 64).unwrap();
    for part in [0..3, 3..40] {
        let new = NewTokens { sequence: &mut sequence, tokens: &tokens[part.clone()] };
        let logits = model.append_with_all_logits(cpu, new).unwrap();
        let want = &whole[part.start * 61..part.end * 61];
        assert_eq!(bits(&logits), bits(want), "{part:?}, {precision:?}");
    }
}

/// Sequences join and leave the batch, wait for memory, and have long prompts.
#[test]
fn batched_generation_matches_single_sequences() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let params = Params::random(&cpu, &dims(true), 7).unwrap();
    let model = NeuroLlm::new(&cpu, dims(true), Profile::F32, params, 700).unwrap();
    let model = PackedModel::new(&cpu, model).unwrap();
    let request = |text: usize| DecodingRequest {
        // Texts 0 and 1 have the same prompt, and text 4 a longer one than a step computes.
        prompt: tokens(text as u64 / 2).into_iter().cycle().take([3, 600][text / 4 % 2]).collect(),
        seed: text as u64,
        sampling: Sampling { top_p: 0.9, frequency_penalty: 0.5, ..Sampling::default() },
        max_tokens: 20 + text / 2,
        prompt_logprobs: (text % 3 == 1).then_some(1),
        ..DecodingRequest::default()
    };
    let run = |steps: &[&[usize]], leaves: Option<usize>, cache_bytes: u64| {
        let mut batch = DecodingBatch::new(&cpu, &model, &[5], cache_bytes);
        let mut texts = vec![Vec::new(); 8];
        let mut step = 0;
        while step < steps.len() || !batch.is_empty() {
            for &text in steps.get(step).copied().unwrap_or_default() {
                batch.add(text, request(text)).unwrap();
            }
            step += 1;
            for (text, token) in batch.step().unwrap() {
                texts[text].push(token);
            }
            batch.retain(|text| Some(text) != leaves || texts[text].len() < 4);
        }
        texts
    };
    let alone = (0..8).map(|text| run(&[&[text]], None, u64::MAX).swap_remove(text));
    let alone = alone.collect::<Vec<_>>();
    assert!(alone.iter().all(|text| text.last() == Some(&None)));
    let steps: &[&[usize]] = &[&[0, 1, 2], &[4], &[], &[3, 5, 6], &[7]];
    assert_eq!(run(steps, None, u64::MAX), alone);
    let most = KvCache::size_bytes(&model, 700);
    assert_eq!(run(steps, None, most), alone);
    let mut left = run(steps, Some(1), u64::MAX);
    assert_eq!(left[1], alone[1][..4]);
    left[1].clone_from(&alone[1]);
    assert_eq!(left, alone);
    let refused = DecodingBatch::new(&cpu, &model, &[], 1000).add(0, request(0));
    assert!(matches!(refused, Err(ModelError::TooLittleMemory { tokens: 23, .. })));
}

fn bits(x: &[f32]) -> Vec<u32> {
    x.iter().map(|x| x.to_bits()).collect()
}

#[test]
fn continuous_batching_matches_single_sequence_logits() {
    for precision in [Profile::F32, Profile::Grid] {
        let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
        let alone = model(&cpu, &dims(true), precision);
        let whole = |text: usize| alone.logits(&cpu, &tokens(text as u64)[..40]).unwrap();
        let want = (0..TEXTS).map(whole).collect::<Vec<_>>();
        for (level, threads) in SimdLevel::available().into_iter().zip([1, 3, 2, 1]) {
            let cpu = Cpu::new(level, threads).unwrap();
            let model = PackedModel::new(&cpu, model(&cpu, &dims(true), precision)).unwrap();
            come_and_go(&cpu, &model, &want);
        }
    }
}

const TEXTS: usize = 11;

/// Sequence `i` begins in turn `i / 3`, takes some tokens in each turn, misses some turns, and ends
/// when it is full.
fn come_and_go(cpu: &Cpu, model: &PackedModel, want: &[Vec<f32>]) {
    let texts: Vec<_> = (0..TEXTS).map(|text| tokens(text as u64)).collect();
    let mut sequences = Vec::new();
    for turn in 0..18 {
        for text in (sequences.len()..TEXTS).take(3).filter(|_| turn % 2 == 0) {
            sequences.push(Some(KvCache::new(cpu, model, 20 + 2 * text).unwrap()));
        }
        let mut ends = Vec::new();
        let mut new = Vec::new();
        for (text, slot) in sequences.iter_mut().enumerate() {
            let at = slot.as_ref().map_or(0, KvCache::position);
            let count = [1, 1, 1, 7, 19][(text * turn) % 5].min(20 + 2 * text - at);
            if count == 0 {
                *slot = None;
            }
            let Some(sequence) = slot.as_mut().filter(|_| (text + turn) % 5 > 0) else { continue };
            ends.push((text, at + count));
            new.push(NewTokens { sequence, tokens: &texts[text][at..at + count] });
        }
        let logits = model.append(cpu, &mut new).unwrap();
        assert_eq!(logits.len(), ends.len() * 61);
        for ((text, end), logits) in ends.into_iter().zip(logits.chunks(61)) {
            let want = &want[text][(end - 1) * 61..end * 61];
            assert_eq!(bits(logits), bits(want), "text {text} after {end} tokens, turn {turn}");
        }
    }
    assert!(sequences.iter().filter(|sequence| sequence.is_none()).count() > TEXTS / 2);
}

#[test]
fn duplicated_sequence_continues_like_the_original() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    for precision in [Profile::F32, Profile::Grid] {
        let model = PackedModel::new(&cpu, model(&cpu, &dims(false), precision)).unwrap();
        let mut first = KvCache::new(&cpu, &model, 9).unwrap();
        let text = &tokens(0)[..9];
        let grow = |sequence: &mut KvCache, tokens: &[u32]| {
            model.append(&cpu, &mut [NewTokens { sequence, tokens }])
        };
        grow(&mut first, &text[..6]).unwrap();
        let mut second = first.duplicate(&cpu).unwrap();
        let want = grow(&mut first, &text[6..]).unwrap();
        grow(&mut second, &text[6..8]).unwrap();
        assert_eq!(bits(&grow(&mut second, &text[8..]).unwrap()), bits(&want));
        // A rejected call changes nothing.
        assert!(matches!(
            grow(&mut second, &[1]),
            Err(ModelError::TooLong { tokens: 10, room: 9 })
        ));
        assert!(matches!(grow(&mut second, &[]), Err(ModelError::NoTokens)));
        assert_eq!(second.position(), 9);
        assert!(KvCache::new(&cpu, &model, 65).is_err());
    }
}

/// Prompts with more tokens than are computed at a time.
#[test]
fn long_prompts_are_chunked() {
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let params = Params::random(&cpu, &dims(true), 7).unwrap();
    let long = NeuroLlm::new(&cpu, dims(true), Profile::F32, params, 2500).unwrap();
    let texts = [2500, 3, 1030, 1].map(|count| tokens(0).into_iter().cycle().take(count).collect());
    let want: Vec<_> =
        texts.iter().map(|text: &Vec<u32>| long.logits(&cpu, text).unwrap()).collect();
    let model = PackedModel::new(&cpu, long).unwrap();
    let mut sequences = texts.each_ref().map(|_| KvCache::new(&cpu, &model, 2500).unwrap());
    let new = sequences.iter_mut().zip(&texts);
    let mut new: Vec<_> = new.map(|(sequence, tokens)| NewTokens { sequence, tokens }).collect();
    let logits = model.append(&cpu, &mut new).unwrap();
    for (got, want) in logits.chunks(61).zip(&want) {
        assert_eq!(bits(got), bits(&want[want.len() - 61..]));
    }
}

#[test]
fn parameters_are_counted_exactly() {
    for dims in [dims(false), dims(true)].into_iter().chain(qwens(dims(false))) {
        let shapes = Params::shapes(&dims).into_named();
        let count: usize = shapes.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum();
        assert_eq!(count as u64, dims.parameters());
        let block = BlockParams::shapes(&dims);
        let mut sizes = WeightSizes::new(&dims).block.into_iter();
        let same = |name, shape: Vec<usize>| {
            (sizes.next() == Some(shape.iter().product::<usize>() as u128))
                .then_some(())
                .ok_or(name)
        };
        block.try_map(same).unwrap();
        assert_eq!(sizes.next(), None);
    }
}
