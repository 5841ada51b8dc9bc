//! The prefix cache saves work within its memory, and changes no bit.

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Precision;
use neuroshard_model::{
    CacheScope, DecodingBatch, DecodingRequest, KvCache, NeuroLlm, NewTokens, PackedModel, Params,
};

use super::dims;

fn load(precision: Precision) -> (Cpu, PackedModel) {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let params = Params::random(&cpu, &dims(true), 7).unwrap();
    let model = NeuroLlm::new(&cpu, dims(true), precision, params, 300).unwrap();
    let model = PackedModel::new(&cpu, model).unwrap();
    (cpu, model)
}

fn request(prompt: &[u32], scope: u64) -> DecodingRequest {
    DecodingRequest {
        prompt: prompt.to_vec(),
        max_tokens: 3,
        logprobs: Some(5),
        scope: CacheScope(scope),
        ..DecodingRequest::default()
    }
}

/// Completes `request`, and compares each token and score with those of a plain prefill. Returns
/// the number of cached tokens, and the prompt with its completion.
fn complete(
    cpu: &Cpu,
    model: &PackedModel,
    batch: &mut DecodingBatch<'_>,
    request: &DecodingRequest,
) -> (usize, Vec<u32>) {
    batch.add(0, request.clone()).unwrap();
    let mut text = request.prompt.clone();
    let mut scores = Vec::new();
    let mut cached = 0;
    while !batch.is_empty() {
        text.extend(batch.step().unwrap().into_iter().filter_map(|(_, token)| token));
        scores.extend(batch.take_logprobs());
        cached += batch.cache_hits().first().map_or(0, |hit| hit.1);
    }
    let sequence = &mut KvCache::new(cpu, model, text.len()).unwrap();
    let logits = model.append_with_all_logits(cpu, NewTokens { sequence, tokens: &text }).unwrap();
    let output = &text[request.prompt.len()..];
    let rows = logits.chunks(model.vocab()).skip(request.prompt.len() - 1);
    assert_eq!(scores.len(), request.max_tokens);
    for (i, (row, (_, score))) in rows.zip(scores).enumerate() {
        assert_eq!(request.choose(row, &output[..i], &[], None), (output[i], Some(score)));
    }
    (cached, text)
}

/// A second turn, an edited one, and the same from another client. Needs 14 positions.
pub fn check_turns(cpu: &Cpu, model: &PackedModel) {
    let mut batch = DecodingBatch::new(cpu, model, &[], u64::MAX).with_prefix_cache(u64::MAX);
    let mut ask = |prompt: &[u32], scope| complete(cpu, model, &mut batch, &request(prompt, scope));
    let (_, first) = ask(&[1, 2, 3, 4, 5], 0);
    assert_eq!(ask(&[&first[..], &[6, 7, 8]].concat(), 0).0, 7);
    let edited = [&first[..], &[9, 7]].concat();
    assert_eq!([0, 1, 1].map(|scope| ask(&edited, scope).0), [8, 0, 9]);
}

#[test]
fn later_turns_reuse_earlier_ones_bit_for_bit() {
    for precision in [Precision::F32, Precision::Grid] {
        let (cpu, model) = load(precision);
        check_turns(&cpu, &model);
    }
}

#[test]
fn long_caches_grow_and_branch() {
    for precision in [Precision::F32, Precision::Grid] {
        let (cpu, model) = load(precision);
        let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX).with_prefix_cache(u64::MAX);
        let mut ask = |prompt: &[u32]| complete(&cpu, &model, &mut batch, &request(prompt, 0));
        let (_, text) = ask(&Vec::from_iter((0..255).map(|i| i * i % 61)));
        assert_eq!(ask(&[&text[..77], &[2; 9]].concat()).0, 77);
        assert_eq!(ask(&text).0, 257);
    }
}

#[test]
fn the_least_recently_used_entry_yields_to_either_limit() {
    let (cpu, model) = load(Precision::F32);
    let two = 2 * KvCache::size_bytes(&model, 8);
    for (all_bytes, prefix_bytes) in [(u64::MAX, two), (two, u64::MAX)] {
        let mut batch =
            DecodingBatch::new(&cpu, &model, &[], all_bytes).with_prefix_cache(prefix_bytes);
        let mut ask = |prompt: &[u32]| complete(&cpu, &model, &mut batch, &request(prompt, 0)).0;
        assert_eq!([1, 2, 1, 3, 1, 2].map(|token| ask(&[token; 5])), [0, 0, 4, 0, 4, 0]);
    }
}

#[test]
fn clients_take_turns() {
    let (cpu, model) = load(Precision::F32);
    // There is room for one request at a time.
    let mut batch = DecodingBatch::new(&cpu, &model, &[], KvCache::size_bytes(&model, 8));
    for (number, client) in [0, 0, 0, 0, 1, 1, 2, 3].into_iter().enumerate() {
        batch.add(number, request(&[1; 5], client)).unwrap();
    }
    batch.retain(|number| number != 6);
    let mut finished = Vec::new();
    while !batch.is_empty() {
        let ends = batch.step().unwrap().into_iter().filter(|(_, token)| token.is_none());
        finished.extend(ends.map(|(number, _)| number));
    }
    assert_eq!(finished, [0, 4, 7, 1, 5, 2, 3]);
}

#[test]
fn simultaneous_clients_do_not_share_a_prefill() {
    let (cpu, model) = load(Precision::F32);
    for (scope, finished) in [(0, 2), (1, 1)] {
        let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX);
        batch.add(0, request(&[1; 200], 0)).unwrap();
        batch.add(1, request(&[1; 200], scope)).unwrap();
        // A step has room for one such prompt.
        assert_eq!(batch.step().unwrap().len(), finished);
    }
}
