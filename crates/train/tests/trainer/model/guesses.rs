//! Guessed tokens save passes, waste little, and change no bit.

use std::collections::BTreeMap;
use std::sync::Arc;

use neuroshard_kernels::backend::cpu::Cpu;
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{
    CacheScope, DecodingBatch, DecodingRequest, DecodingWork, LogitBias, PackedModel, Sampling,
};

use super::prefix_cache::{Answer, complete_all, decode_alone, load};

/// Has `clients` complete `prompt`, with masks that allow only the tokens of `script`, and compares
/// their tokens and scores with those of decoding alone.
fn follow_script(
    cpu: &Cpu,
    model: &PackedModel,
    batch: &mut DecodingBatch<'_>,
    stop_tokens: &[u32],
    [prompt, script]: [&[u32]; 2],
    clients: usize,
) {
    let request = DecodingRequest {
        prompt: prompt.to_vec(),
        max_tokens: script.len(),
        logprobs: Some(2),
        ..DecodingRequest::default()
    };
    let mask = |output: &[u32]| {
        let bits = 1_u64 << script.get(output.len())?;
        Some(vec![bits as u32, (bits >> 32) as u32])
    };
    for client in 0..clients {
        let scope = CacheScope { client: client as u64, salt: client as u64 };
        batch.add(client, DecodingRequest { scope, ..request.clone() }).unwrap();
    }
    let mut answers = vec![Answer::default(); clients];
    while !batch.is_empty() {
        let masks = Vec::from_iter(answers.iter().map(|it| mask(&it.output).unwrap_or_default()));
        let masks = BTreeMap::from_iter(masks.iter().map(Vec::as_slice).enumerate());
        for (client, token) in batch.step_with_masks(&masks).unwrap() {
            answers[client].output.extend(token);
        }
        for (client, score) in batch.take_logprobs() {
            answers[client].scores.push(score);
        }
    }
    assert_eq!(answers, vec![decode_alone(cpu, model, &request, stop_tokens, mask); clients]);
}

/// The work of [`follow_script`] in a new batch.
fn measure(cpu: &Cpu, model: &PackedModel, texts: [&[u32]; 2], clients: usize) -> DecodingWork {
    let mut batch = DecodingBatch::new(cpu, model, &[], u64::MAX);
    follow_script(cpu, model, &mut batch, &[], texts, clients);
    batch.work()
}

/// Of three guesses, the first is right. Needs 16 positions.
pub fn check_wrong_guess(cpu: &Cpu, model: &PackedModel) {
    let work = measure(cpu, model, [&[1, 2, 3, 4, 5, 1, 2, 3], &[4, 5, 9, 1, 2, 3, 4, 5]], 1);
    assert_eq!(work, DecodingWork { passes: 7, tokens: 15 + 2 });
}

#[test]
fn without_guesses_the_work_does_not_depend_on_the_text() {
    let (cpu, model) = load(Profile::F32);
    let passes = [false, true].map(|no_guesses| {
        let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX);
        let request = DecodingRequest { prompt: vec![1; 9], max_tokens: 17, ..Default::default() };
        batch.add(0, DecodingRequest { no_guesses, ..request }).unwrap();
        while !batch.is_empty() {
            batch.step_with_masks(&BTreeMap::from([(0, &[2, 0][..])])).unwrap();
        }
        batch.work().passes
    });
    assert_eq!(passes, [3, 17]);
}

#[test]
fn a_quote_or_an_edit_takes_few_passes() {
    for precision in [Profile::F32, Profile::Grid] {
        let (cpu, model) = load(precision);
        let text = Vec::from_iter(0..40);
        // Four tokens take a pass each, and then each pass gives twice as many as the last.
        let work = measure(&cpu, &model, [&text, &text], 1);
        assert_eq!(work, DecodingWork { passes: 8, tokens: 79 });
        let mut edited = text.clone();
        edited[20] = 50;
        let work = measure(&cpu, &model, [&text, &edited], 1);
        assert_eq!(work, DecodingWork { passes: 14, tokens: 79 + 11 });
        check_wrong_guess(&cpu, &model);
    }
}

#[test]
fn a_sequence_guesses_less_after_failures_and_in_a_full_batch() {
    let (cpu, model) = load(Profile::F32);
    // The same four tokens never continue alike.
    let misleading = Vec::from_iter((10..50).flat_map(|token| [1, 2, 3, 4, token]));
    let work = measure(&cpu, &model, [&[0], &misleading], 1);
    assert_eq!(work, DecodingWork { passes: 200, tokens: 200 + 3 });
    let text = Vec::from_iter(0..40);
    let passes = [2, 4, 5].map(|clients| measure(&cpu, &model, [&text, &text], clients).passes);
    assert_eq!(passes, [9, 13, 40]);
}

#[test]
fn guesses_after_a_stop_token_do_not_enter_the_prefix_cache() {
    let (cpu, model) = load(Profile::Grid);
    let mut batch = DecodingBatch::new(&cpu, &model, &[20], u64::MAX).with_prefix_cache(u64::MAX);
    let text = Vec::from_iter(0..40);
    follow_script(&cpu, &model, &mut batch, &[20], [&text, &text], 1);
    let before = batch.work().tokens;
    let next_turn = [&text, &text[..20], &[55, 56]].concat();
    follow_script(&cpu, &model, &mut batch, &[20], [&next_turn, &[1]], 1);
    assert_eq!(batch.work().tokens - before, 2);
}

#[test]
fn sampling_with_penalties_draws_the_same_tokens() {
    let (cpu, model) = load(Profile::Grid);
    let mut batch = DecodingBatch::new(&cpu, &model, &[], u64::MAX);
    for seed in 0..8 {
        // A text of two tokens matches itself by chance. Its KV cache grows on the way.
        let request = DecodingRequest {
            prompt: [3, 4, 4].repeat(80),
            seed,
            sampling: Sampling { frequency_penalty: 0.1, top_p: 0.99, ..Sampling::default() },
            logit_bias: Arc::new(LogitBias::from([(3, 30.0), (4, 30.0)])),
            max_tokens: 40,
            logprobs: Some(2),
            ..DecodingRequest::default()
        };
        complete_all(&cpu, &model, &mut batch, &[request]);
    }
    let DecodingWork { passes, tokens } = batch.work();
    assert!(passes < 8 * 40, "no guess was kept");
    assert!(tokens > 8 * 279, "no guess was wrong");
}
