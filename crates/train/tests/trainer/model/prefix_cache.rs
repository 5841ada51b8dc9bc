//! The prefix cache saves work within its memory, and changes no bit.

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{
    CacheScope, DecodingBatch, DecodingRequest, KvCache, NeuroLlm, NewTokens, PackedModel, Params,
    TokenLogprobs,
};

use super::dims;

pub fn load(precision: Profile) -> (Cpu, PackedModel) {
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
        scope: CacheScope { client: scope, salt: scope },
        ..DecodingRequest::default()
    }
}

/// What a batch returns for one request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    pub output: Vec<u32>,
    pub scores: Vec<TokenLogprobs>,
}

/// Decodes token by token, with no batch and nothing shared. `mask` gets the output so far.
pub fn decode_alone(
    cpu: &Cpu,
    model: &PackedModel,
    request: &DecodingRequest,
    stop_tokens: &[u32],
    mask: impl Fn(&[u32]) -> Option<Vec<u32>>,
) -> Answer {
    let prompt = &request.prompt;
    let sequence = &mut KvCache::new(cpu, model, prompt.len() + request.max_tokens).unwrap();
    let all = model.append_with_all_logits(cpu, NewTokens { sequence, tokens: prompt }).unwrap();
    let mut answer = Answer::default();
    if let Some(top) = request.prompt_logprobs {
        let rows = all.chunks(model.vocab()).zip(&prompt[1..]);
        answer.scores.extend(rows.map(|(row, &token)| TokenLogprobs::from_logits(row, token, top)));
    }
    let mut logits = all[all.len() - model.vocab()..].to_vec();
    while answer.output.len() < request.max_tokens {
        let mask = mask(&answer.output);
        let (token, score) = request.choose(&logits, &answer.output, stop_tokens, mask.as_deref());
        answer.scores.extend(score);
        if stop_tokens.contains(&token) {
            break;
        }
        answer.output.push(token);
        logits = model.append(cpu, &mut [NewTokens { sequence, tokens: &[token] }]).unwrap();
    }
    answer
}

/// Completes `requests` together, and compares each token and score with those of
/// [`decode_alone`]. Returns each one's number of cached tokens, and its prompt and completion.
pub fn complete_all(
    cpu: &Cpu,
    model: &PackedModel,
    batch: &mut DecodingBatch<'_>,
    requests: &[DecodingRequest],
) -> Vec<(usize, Vec<u32>)> {
    for (number, request) in requests.iter().enumerate() {
        batch.add(number, request.clone()).unwrap();
    }
    let mut answers = vec![Answer::default(); requests.len()];
    let mut results = Vec::from_iter(requests.iter().map(|it| (0, it.prompt.clone())));
    while !batch.is_empty() {
        for (number, token) in batch.step().unwrap() {
            answers[number].output.extend(token);
            results[number].1.extend(token);
        }
        for (number, score) in batch.take_logprobs() {
            answers[number].scores.push(score);
        }
        for &(number, cached) in batch.cache_hits() {
            results[number].0 += cached;
        }
    }
    for (request, answer) in requests.iter().zip(answers) {
        assert_eq!(answer, decode_alone(cpu, model, request, &[], |_| None));
    }
    results
}

fn complete(
    cpu: &Cpu,
    model: &PackedModel,
    batch: &mut DecodingBatch<'_>,
    request: &DecodingRequest,
) -> (usize, Vec<u32>) {
    complete_all(cpu, model, batch, std::slice::from_ref(request)).remove(0)
}

/// A request for one token after `context` tokens and an ending of four.
fn choice(context: u32, ending: u32, top: Option<usize>, scope: u64) -> DecodingRequest {
    let prompt = Vec::from_iter((0..context).map(|i| i * i % 61).chain([ending; 4]));
    DecodingRequest { max_tokens: 1, prompt_logprobs: top, ..request(&prompt, scope) }
}

/// A second turn, an edited one, the same from another client, and scored. Needs 14 positions.
pub fn check_turns(cpu: &Cpu, model: &PackedModel) {
    let mut batch = DecodingBatch::new(cpu, model, &[], u64::MAX).with_prefix_cache(u64::MAX);
    let mut ask = |prompt: &[u32], scope| complete(cpu, model, &mut batch, &request(prompt, scope));
    let (_, first) = ask(&[1, 2, 3, 4, 5], 0);
    assert_eq!(ask(&[&first[..], &[6, 7, 8]].concat(), 0).0, 7);
    let edited = [&first[..], &[9, 7]].concat();
    assert_eq!([0, 1, 1].map(|scope| ask(&edited, scope).0), [8, 0, 9]);
    let scored = DecodingRequest { prompt_logprobs: Some(2), ..request(&edited, 2) };
    assert_eq!([(); 2].map(|()| complete(cpu, model, &mut batch, &scored).0), [0, 9]);
}

#[test]
fn later_turns_reuse_earlier_ones_bit_for_bit() {
    for precision in [Profile::F32, Profile::Grid] {
        let (cpu, model) = load(precision);
        check_turns(&cpu, &model);
    }
}

#[test]
fn long_caches_grow_and_branch() {
    for precision in [Profile::F32, Profile::Grid] {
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
    let (cpu, model) = load(Profile::F32);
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
    let (cpu, model) = load(Profile::F32);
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
fn a_context_is_computed_once_for_each_client() {
    for precision in [Profile::F32, Profile::Grid] {
        let (cpu, model) = load(precision);
        // It takes more than one pass, and ends within a block of the KV cache.
        let context = 270;
        for (top, shared) in [(None, 270), (Some(2), 269)] {
            // No finished sequence is kept, and the first one ends with its prefill.
            let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX);
            let requests = [(1, 0), (2, 0), (3, 0), (1, 1)]
                .map(|(ending, client)| choice(context, ending, top, client));
            let results = complete_all(&cpu, &model, &mut batch, &requests);
            let cached = Vec::from_iter(results.iter().map(|(cached, _)| *cached));
            assert_eq!(cached, [0, shared, shared, 0]);
            assert_eq!(batch.work().tokens, 4 * 274 - 2 * shared);
        }
    }
}

#[test]
fn a_request_never_waits_for_the_prefix_of_another_client() {
    let (cpu, model) = load(Profile::F32);
    for (client, started) in [(0, 1), (1, 2)] {
        let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX);
        batch.add(0, choice(290, 1, None, 0)).unwrap();
        batch.add(1, choice(290, 1, None, client)).unwrap();
        batch.step().unwrap();
        assert_eq!(batch.cache_hits().len(), started);
        // Nor for one that has been cancelled.
        batch.retain(|number| number == 1);
        let steps = [(); 2].map(|()| batch.step().unwrap());
        assert_eq!(steps.concat().last(), Some(&(1, None)));
    }
}

#[test]
fn finished_sequences_share_the_scores_that_they_have() {
    let (cpu, model) = load(Profile::Grid);
    let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX).with_prefix_cache(u64::MAX);
    let mut ask = |request| complete(&cpu, &model, &mut batch, &request);
    assert_eq!(ask(choice(20, 1, None, 0)).0, 0);
    assert_eq!(ask(choice(20, 1, Some(2), 0)).0, 0, "it has no scores");
    assert_eq!(ask(choice(20, 1, None, 0)).0, 23);
    assert_eq!(ask(DecodingRequest { max_tokens: 0, ..choice(20, 2, Some(2), 0) }).0, 19);
    assert_eq!(ask(choice(20, 3, Some(1), 0)).0, 0, "other alternatives");
    assert_eq!(ask(choice(20, 3, Some(2), 1)).0, 0, "another client");
    let (cached, text) = ask(DecodingRequest { max_tokens: 5, ..choice(20, 1, Some(2), 0) });
    assert_eq!(cached, 23);
    let continued = DecodingRequest { prompt: text, ..choice(20, 1, Some(2), 0) };
    assert_eq!(ask(continued).0, 23, "only the prompt was scored");
}

/// A client that fills the batch, its memory or its prefill does not delay another, whatever salts
/// it uses. What it loses to that one is computed again, with the same tokens and scores.
#[test]
fn a_full_batch_makes_room_for_another_client() {
    let (cpu, model) = load(Profile::Grid);
    let size_bytes = |tokens| KvCache::size_bytes(&model, tokens);
    // Without places; without memory; and without memory while long prompts are being scored.
    for (count, context, cache_bytes, prefix_bytes) in [
        (34, 2, u64::MAX, u64::MAX),
        (3, 2, 3 * size_bytes(18), 0),
        (3, 90, 3 * size_bytes(106), 0),
    ] {
        let large = (0..count).map(|salt| DecodingRequest {
            seed: salt,
            max_tokens: 12,
            scope: CacheScope { client: 0, salt },
            ..choice(context, 1, Some(2), 0)
        });
        let requests = Vec::from_iter(large.chain([choice(context.min(40), 2, None, 1)]));
        let last = requests.len() - 1;
        let mut batch =
            DecodingBatch::new(&cpu, &model, &[], cache_bytes).with_prefix_cache(prefix_bytes);
        let mut answers = vec![Answer::default(); requests.len()];
        let mut started = 0;
        for step in 0.. {
            let new = match step {
                0 => 0..last,
                2 => last..last + 1,
                _ if batch.is_empty() => break,
                _ => 0..0,
            };
            for number in new {
                batch.add(number, requests[number].clone()).unwrap();
            }
            for (number, token) in batch.step().unwrap() {
                answers[number].output.extend(token);
            }
            for (number, score) in batch.take_logprobs() {
                answers[number].scores.push(score);
            }
            started += batch.cache_hits().len();
            assert_eq!(answers[last].output.len(), usize::from(step >= 2), "{count}, {context}");
        }
        assert_eq!(started, requests.len());
        for (request, answer) in requests.iter().zip(answers) {
            assert_eq!(answer, decode_alone(&cpu, &model, request, &[], |_| None));
        }
    }
}
