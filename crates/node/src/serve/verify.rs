//! Verifies a completion by replaying it.
//!
//! All tokens are known, so they are processed many at a time, as in prefill. The logits are
//! bitwise identical to those of token-by-token decoding (docs/reference/arithmetic.md, section 7).

use neuroshard_data::ToolCallFormat;
use neuroshard_kernels::ops::run_in_pool;
use neuroshard_train::model::{DecodingRequest, KvCache, NewTokens, TokenLogprobs};
use rayon::prelude::*;
use serde::Serialize;
use serde_json::Value;

use super::completion_text::{CompletionText, FinishReason, StopStrings};
use super::logprobs::LogprobsWriter;
use super::{Error, SavedCompletion, ServedModel, ShownChoice, Usage};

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
        /// The field of the response.
        field: String,
        /// Its value.
        claimed: String,
        /// The value that follows from the tokens.
        computed: String,
    },
}

/// Finds the first mismatch between a response and its replay on `model`. An error means that there
/// is no verdict.
pub fn verify(
    saved: &SavedCompletion,
    model: &ServedModel,
) -> Result<Option<CompletionMismatch>, Error> {
    if saved.receipt.model != model.hash {
        return Err(Error::OtherModel { claimed: saved.receipt.model, own: model.hash });
    }
    // With delimiters of its own choice, a server could hide any text.
    let format = saved.receipt.tool_call_format.as_ref();
    if format.is_some() && format != model.tool_call_format() {
        return Err(Error::ToolCallFormat);
    }
    let stop = StopStrings::new(&saved.receipt.stop);
    for (choice, (shown, request)) in saved.shown.iter().zip(saved.receipt.requests()).enumerate() {
        let computed = match compute(saved, choice, &request, stop.clone(), model)? {
            Ok(computed) => computed,
            Err(mismatch) => return Ok(Some(mismatch)),
        };
        if let Some(mismatch) = compare(choice, shown, &computed) {
            return Ok(Some(mismatch));
        }
    }
    let usage = Usage::from_choices(&saved.receipt.choices);
    Ok(saved.usage.filter(|claimed| *claimed != usage).map(|claimed| CompletionMismatch::Shown {
        field: "usage".into(),
        claimed: claimed.to_string(),
        computed: usage.to_string(),
    }))
}

/// The first field of a choice that differs.
fn compare(choice: usize, shown: &ShownChoice, own: &ShownChoice) -> Option<CompletionMismatch> {
    let mismatch = |field: &str, claimed: &str, computed: &str| {
        (claimed != computed).then(|| CompletionMismatch::Shown {
            field: format!("choices[{choice}].{field}"),
            claimed: claimed.into(),
            computed: computed.into(),
        })
    };
    let logprobs = |name: &String| {
        let lists = [shown, own].map(|it| it.logprobs.get(name).map_or(&[][..], Vec::as_slice));
        let [claimed, computed] = lists;
        let i =
            (0..claimed.len().max(computed.len())).find(|&i| claimed.get(i) != computed.get(i))?;
        let text = |list: &[Value]| list.get(i).map_or("nothing".into(), Value::to_string);
        mismatch(&format!("logprobs.{}[{i}]", name.escape_debug()), &text(claimed), &text(computed))
    };
    let calls = |choice: &ShownChoice| format!("{:?}", choice.tool_calls);
    mismatch("text", &shown.text, &own.text)
        .or_else(|| mismatch("tool_calls", &calls(shown), &calls(own)))
        .or_else(|| mismatch("finish_reason", &shown.finish_reason, &own.finish_reason))
        .or_else(|| own.logprobs.keys().chain(shown.logprobs.keys()).find_map(logprobs))
}

/// What the client should have been shown, or the first token that differs.
fn compute(
    saved: &SavedCompletion,
    choice: usize,
    request: &DecodingRequest,
    stop: StopStrings,
    model: &ServedModel,
) -> Result<Result<ShownChoice, CompletionMismatch>, Error> {
    let receipt = &saved.receipt;
    let codec = &model.codec;
    let prompt = &request.prompt;
    let output = &receipt.choices[choice].output_tokens;
    if !is_valid_prompt(prompt, model.packed.vocab()) {
        return Err(Error::Prompt { choice });
    }
    let mut text = CompletionText::new(codec, prompt, stop)?;
    let mut shown = if receipt.echo { model.prompt_text(prompt)? } else { String::new() };
    let mut end = (request.max_tokens == 0).then_some(FinishReason::Length);
    let Replay { tokens, mut logprobs } = replay(request, output, model)?;
    for (position, token) in tokens.into_iter().enumerate() {
        if end.is_some() {
            // The server never sampled this token.
            logprobs.pop();
        }
        // A finished completion has no more tokens.
        let computed = (end.is_none() && !model.stop_tokens.contains(&token)).then_some(token);
        let claimed = output.get(position).copied();
        if claimed != computed {
            let text_of =
                |token: Option<u32>| token.map(|token| codec.decode(&[token])).transpose();
            return Ok(Err(CompletionMismatch::Token {
                choice,
                position,
                claimed_token: claimed,
                claimed: text_of(claimed)?,
                computed_token: computed,
                computed: text_of(computed)?,
            }));
        }
        let Some(token) = claimed else {
            end = end.or(Some(FinishReason::Stop));
            continue;
        };
        let (new, stopped) = text.push(codec, token)?;
        shown.push_str(&new);
        end = if stopped {
            Some(FinishReason::Stop)
        } else {
            (position + 1 == request.max_tokens).then_some(FinishReason::Length)
        };
    }
    shown.push_str(&text.finish());
    let mut computed = show(shown, end, receipt.tool_call_format.as_ref());
    if request.logprobs.is_some() {
        let endpoint = saved.shown[choice].endpoint();
        let mut writer = LogprobsWriter::new(model, endpoint, prompt, receipt.echo);
        computed.add_logprobs(&writer.write(codec, &logprobs)?)?;
    }
    Ok(Ok(computed))
}

/// What a client is shown of a completion with this text, but for the scores.
fn show(text: String, end: Option<FinishReason>, format: Option<&ToolCallFormat>) -> ShownChoice {
    let (text, calls) = match format {
        Some(format) => format.parse(&text),
        None => (text, Vec::new()),
    };
    let finish_reason = end.map_or("", |end| end.with_calls(&calls).name()).to_owned();
    let tool_calls = calls.into_iter().map(|call| [call.name, call.arguments.to_text()]).collect();
    ShownChoice { text, tool_calls, finish_reason, ..ShownChoice::default() }
}

fn is_valid_prompt(prompt: &[u32], vocab: usize) -> bool {
    !prompt.is_empty() && prompt.iter().all(|&token| (token as usize) < vocab)
}

/// What the model computes for a given completion.
struct Replay {
    /// The token that it samples at each position of the completion, and after it.
    tokens: Vec<u32>,
    /// The requested scores: of the prompt, then of `tokens`.
    logprobs: Vec<TokenLogprobs>,
}

fn replay(request: &DecodingRequest, output: &[u32], model: &ServedModel) -> Result<Replay, Error> {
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
    let mut replay = Replay { tokens: Vec::new(), logprobs: Vec::new() };
    for tokens in tokens[first..].chunks(ROWS) {
        let next = sequence.position() + 1;
        let logits =
            model.packed.append_with_all_logits(kernels, NewTokens { sequence, tokens })?;
        let compute = |(row, logits): (usize, &[f32])| {
            if let Some((&token, top)) = prompt.get(next + row).zip(request.prompt_logprobs) {
                return (None, Some(TokenLogprobs::from_logits(logits, token, top)));
            }
            let (token, logprobs) = request.choose(logits, &output[..next + row - prompt.len()]);
            (Some(token), logprobs)
        };
        let rows = || logits.par_chunks(vocab).enumerate().map(compute).collect::<Vec<_>>();
        for (token, logprobs) in run_in_pool(kernels, rows) {
            replay.tokens.extend(token);
            replay.logprobs.extend(logprobs);
        }
    }
    Ok(replay)
}

/// Rows of logits per forward pass. More would take memory without being faster.
const ROWS: usize = 256;
