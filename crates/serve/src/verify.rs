//! Verifies a completion by replaying it.
//!
//! Invariant: a response verifies only if it equals, as JSON, what the server's own writer makes of
//! the replayed tokens. No text, call, score or chunk boundary is read from the response, so a
//! client sees what an honest server would have shown it. The writer takes only the receipt, the
//! metadata that `saved_completion` reads, and the order in which the choices of a stream advance.
//! The one exception is the null fields that SDKs add or drop when they save a whole response.
//!
//! All tokens are known, so they are processed many at a time, as in prefill. The logits are
//! bitwise identical to those of token-by-token decoding (docs/internals/arithmetic.md, section 7).

use std::collections::VecDeque;
use std::sync::Arc;

use neuroshard_kernels::ops::run_in_pool;
use neuroshard_model::{DecodingRequest, KvCache, NewTokens, TokenLogprobs};
use rayon::prelude::*;
use serde::Serialize;
use serde_json::Value;

use super::engine::{ChoiceProgress, CompletionEvent};
use super::grammar::GrammarState;
use super::response::CompletionResponse;
use super::{Error, SavedCompletion, ServedModel};

/// Where a completion differs from its replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum CompletionMismatch {
    /// A different token. `None` is the end of the completion.
    Token {
        /// Index of the choice.
        choice: usize,
        /// Index of the token in the completion.
        position: usize,
        /// The token in the receipt.
        claimed_token: Option<u32>,
        /// Its text.
        claimed: Option<String>,
        /// The token that the model samples.
        computed_token: Option<u32>,
        /// Its text.
        computed: Option<String>,
    },
    /// The tokens are right, but the client was shown something else.
    Shown {
        /// The path of the field, such as `choices[0].text` or `events[2].id`.
        field: String,
        /// Its value as JSON, or `nothing`.
        claimed: String,
        /// The value that follows from the tokens.
        computed: String,
    },
}

/// Finds the first mismatch between a response and its replay on `model`. An error means that there
/// is no verdict.
pub fn verify(
    saved: &SavedCompletion,
    model: &Arc<ServedModel>,
) -> Result<Option<CompletionMismatch>, Error> {
    if saved.receipt.model != model.hash {
        return Err(Error::OtherModel { claimed: saved.receipt.model, own: model.hash });
    }
    let request = saved.request();
    // With delimiters of its own choice, a server could hide any text.
    if saved.receipt.output_format != model.output_format(request.endpoint, &saved.receipt.output) {
        return Err(Error::OutputFormat);
    }
    let grammar = GrammarState::compile(&saved.receipt, model)?;
    let mut choices = Vec::new();
    for (choice, decoding) in saved.receipt.requests().enumerate() {
        if !is_valid_prompt(&decoding.prompt, model.packed.vocab()) {
            return Err(Error::Prompt { choice });
        }
        let mut progress = ChoiceProgress::new(model, choice, &decoding, &request)?;
        // A response shows only the sum.
        progress.cached_tokens = if choice == 0 { saved.cached_tokens() } else { 0 };
        match replay_events(saved, choice, &decoding, grammar.clone(), progress, model)? {
            Ok(events) => choices.push(events),
            Err(mismatch) => return Ok(Some(mismatch)),
        }
    }
    let mut response =
        CompletionResponse::new(model.clone(), request, saved.metadata(), None, None)?;
    if saved.is_stream {
        return compare_stream(&saved.parts, response, &mut choices);
    }
    for event in choices.into_iter().flatten() {
        response.add(event);
    }
    let whole = response.whole();
    Ok(compare("", saved.parts.first(), Some(&whole)))
}

/// Writes the events of all `choices` as a stream, up to its first difference from `saved`.
fn compare_stream(
    saved: &[Value],
    mut response: CompletionResponse,
    choices: &mut [VecDeque<CompletionEvent>],
) -> Result<Option<CompletionMismatch>, Error> {
    let compare_at =
        |at: usize, own: Option<&Value>| compare(&format!("events[{at}]"), saved.get(at), own);
    let mut unopened = 0..choices.len();
    let mut at = 0;
    loop {
        let parts: Vec<Value> = if let Some(choice) = unopened.next() {
            response.opening(choice).into_iter().collect()
        } else if let Some(event) = next_event(choices, saved.get(at)) {
            response.advance(event)
        } else {
            return Ok(compare_at(at, None));
        };
        for part in &parts {
            if let Some(mismatch) = compare_at(at, Some(part)) {
                return Ok(Some(mismatch));
            }
            at += 1;
        }
    }
}

/// The next event of the choice that `chunk` names, or else of any that has not ended.
fn next_event(
    choices: &mut [VecDeque<CompletionEvent>],
    chunk: Option<&Value>,
) -> Option<CompletionEvent> {
    let index = chunk.and_then(|chunk| chunk["choices"][0]["index"].as_u64());
    let named = index.and_then(|index| choices.get_mut(index as usize)?.pop_front());
    named.or_else(|| choices.iter_mut().find_map(VecDeque::pop_front))
}

/// The first difference at or below `path`.
fn compare(path: &str, saved: Option<&Value>, own: Option<&Value>) -> Option<CompletionMismatch> {
    match (saved, own) {
        _ if saved == own => None,
        (Some(Value::Object(saved)), Some(Value::Object(own))) => {
            let added = saved.iter().filter(|(name, value)| {
                !own.contains_key(name.as_str()) && !is_added_by_sdk(path, name, value)
            });
            let kept = own.iter().filter(|(name, value)| {
                saved.contains_key(name.as_str()) || !value.is_null() || path.starts_with("events")
            });
            kept.chain(added).find_map(|(name, _)| {
                let path = format!("{path}.{}", name.escape_debug());
                compare(&path, saved.get(name), own.get(name))
            })
        }
        (Some(Value::Array(saved)), Some(Value::Array(own))) => {
            let mut indices = 0..saved.len().max(own.len());
            indices.find_map(|i| compare(&format!("{path}[{i}]"), saved.get(i), own.get(i)))
        }
        // JavaScript saves 1.0 as 1.
        (Some(saved), Some(own)) if own.is_f64() && saved.as_f64() == own.as_f64() => None,
        _ => {
            let [claimed, computed] =
                [saved, own].map(|it| it.map_or("nothing".to_owned(), Value::to_string));
            let field = path.trim_start_matches('.').to_owned();
            Some(CompletionMismatch::Shown { field, claimed, computed })
        }
    }
}

/// SDKs add null fields when they save a whole response. Such a field must not pass for a token in
/// `logprobs`, for another format's text, or for a real field in Go, which ignores case.
fn is_added_by_sdk(path: &str, name: &str, value: &Value) -> bool {
    value.is_null()
        && !path.starts_with("events")
        && !path.contains(".logprobs.")
        && !["text", "message", "delta"].contains(&name)
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// The events that the engine sends for a choice, or the first token that differs.
fn replay_events(
    saved: &SavedCompletion,
    choice: usize,
    request: &DecodingRequest,
    grammar: Option<GrammarState>,
    mut progress: ChoiceProgress,
    model: &ServedModel,
) -> Result<Result<VecDeque<CompletionEvent>, CompletionMismatch>, Error> {
    let tokenizer = &model.tokenizer;
    let output = &saved.receipt.choices[choice].output_tokens;
    let Replay { prompt_logprobs, samples } = replay(request, grammar, output, model)?;
    progress.logprobs = prompt_logprobs;
    let mut events = VecDeque::<CompletionEvent>::new();
    for (position, (token, logprobs)) in samples.into_iter().enumerate() {
        let has_ended = events.back().is_some_and(|event| event.finish.is_some());
        let is_sampled = !has_ended && position < request.max_tokens;
        let computed = (is_sampled && !model.stop_tokens.contains(&token)).then_some(token);
        let claimed = output.get(position).copied();
        if claimed != computed {
            let text_of =
                |token: Option<u32>| token.map(|token| tokenizer.decode(&[token])).transpose();
            return Ok(Err(CompletionMismatch::Token {
                choice,
                position,
                claimed_token: claimed,
                claimed: text_of(claimed)?,
                computed_token: computed,
                computed: text_of(computed)?,
            }));
        }
        if !has_ended {
            progress.logprobs.extend(logprobs.filter(|_| is_sampled));
            events.push_back(progress.advance(model, computed)?);
        }
    }
    Ok(Ok(events))
}

fn is_valid_prompt(prompt: &[u32], vocab: usize) -> bool {
    !prompt.is_empty() && prompt.iter().all(|&token| (token as usize) < vocab)
}

/// What the model computes for a given completion.
struct Replay {
    /// The scores of the prompt, if they were requested.
    prompt_logprobs: Vec<TokenLogprobs>,
    /// The token that it samples at each position of the completion and after it, with its scores.
    samples: Vec<(u32, Option<TokenLogprobs>)>,
}

fn replay(
    request: &DecodingRequest,
    mut grammar: Option<GrammarState>,
    output: &[u32],
    model: &ServedModel,
) -> Result<Replay, Error> {
    let kernels = model.kernels.as_ref();
    let vocab = model.packed.vocab();
    let prompt = &request.prompt;
    // The model cannot process tokens outside its vocabulary; the first is a mismatch anyway.
    let known = output.iter().take_while(|&&token| (token as usize) < vocab);
    let tokens = prompt.iter().chain(known).copied().collect::<Vec<_>>();
    let first = if request.prompt_logprobs.is_some() { 0 } else { prompt.len() - 1 };
    let sequence = &mut KvCache::new(kernels, &model.packed, tokens.len())?;
    if first > 0 {
        model.packed.append(kernels, &mut [NewTokens { sequence, tokens: &tokens[..first] }])?;
    }
    let mut replay = Replay { prompt_logprobs: Vec::new(), samples: Vec::new() };
    for tokens in tokens[first..].chunks(ROWS) {
        let next = sequence.position() + 1;
        let logits =
            model.packed.append_with_all_logits(kernels, NewTokens { sequence, tokens })?;
        let mut masks = Vec::new();
        for (length, &token) in (next..).zip(tokens) {
            if length > prompt.len() {
                // A token that cannot be sampled is a mismatch, so later masks do not matter.
                grammar.take_if(|it| !it.allows(token) || model.stop_tokens.contains(&token));
                if let Some(grammar) = &mut grammar {
                    grammar.advance(token)?;
                }
            }
            masks.push(grammar.as_ref().map(|it| it.mask().to_vec()));
        }
        let compute = |(row, logits): (usize, &[f32])| {
            if let Some((&token, top)) = prompt.get(next + row).zip(request.prompt_logprobs) {
                return (None, Some(TokenLogprobs::from_logits(logits, token, top)));
            }
            let before = &output[..next + row - prompt.len()];
            let mask = masks[row].as_deref();
            let (token, logprobs) = request.choose(logits, before, &model.stop_tokens, mask);
            (Some(token), logprobs)
        };
        let rows = || logits.par_chunks(vocab).enumerate().map(compute).collect::<Vec<_>>();
        for (token, logprobs) in run_in_pool(kernels, rows) {
            match token {
                Some(token) => replay.samples.push((token, logprobs)),
                None => replay.prompt_logprobs.extend(logprobs),
            }
        }
    }
    Ok(replay)
}

/// Rows of logits per forward pass. More would take memory without being faster.
const ROWS: usize = 256;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_null_fields_of_a_whole_response_may_be_dropped() {
        let own = json!({ "content": "a", "refusal": null });
        let is_equal = |path: &str, saved: Value| compare(path, Some(&saved), Some(&own)).is_none();
        assert!(is_equal("", json!({ "content": "a" })));
        assert!(!is_equal("events[0]", json!({ "content": "a" })));
        assert!(!is_equal("", json!({ "refusal": null })));
        assert!(!is_equal("", json!({ "content": "a", "refusal": "b" })));
    }
}
