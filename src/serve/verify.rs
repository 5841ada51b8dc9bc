//! Verifies a completion by replaying it.
//!
//! All tokens are known, so they are processed many at a time, as in prefill. The logits are
//! bitwise identical to those of token-by-token decoding (docs/ARITHMETIC.md, section 7).

use rayon::prelude::*;
use serde::Serialize;

use super::completion_text::{CompletionText, FinishReason};
use super::{
    ChoiceReceipt, CompletionReceipt, Error, SavedCompletion, ServedModel, ShownChoice, Usage,
};
use crate::model::{DecodingRequest, KvCache, NewTokens};
use crate::ops::run_in_pool;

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
    for (choice, shown) in saved.shown.iter().enumerate() {
        let computed = match compute(saved, choice, model)? {
            Ok(computed) => computed,
            Err(mismatch) => return Ok(Some(mismatch)),
        };
        for (field, claimed, computed) in [
            ("text", &shown.text, computed.text),
            ("finish_reason", &shown.finish_reason, computed.finish_reason),
        ] {
            if *claimed != computed {
                let (field, claimed) = (format!("choices[{choice}].{field}"), claimed.clone());
                return Ok(Some(CompletionMismatch::Shown { field, claimed, computed }));
            }
        }
    }
    let usage = Usage::from_choices(&saved.receipt.choices);
    Ok(saved.usage.filter(|claimed| *claimed != usage).map(|claimed| CompletionMismatch::Shown {
        field: "usage".into(),
        claimed: claimed.to_string(),
        computed: usage.to_string(),
    }))
}

/// What the client should have been shown, or the first token that differs.
fn compute(
    saved: &SavedCompletion,
    choice: usize,
    model: &ServedModel,
) -> Result<Result<ShownChoice, CompletionMismatch>, Error> {
    let (receipt, codec) = (&saved.receipt, &model.codec);
    let ChoiceReceipt { prompt_tokens: prompt, output_tokens: output, .. } =
        &receipt.choices[choice];
    let vocab = model.packed.vocab();
    if prompt.is_empty() || prompt.iter().any(|&token| token as usize >= vocab) {
        return Err(Error::Prompt { choice });
    }
    let mut text = CompletionText::new(codec, prompt, &receipt.stop)?;
    let mut shown = if receipt.echo { model.prompt_text(prompt)? } else { String::new() };
    let mut end = None;
    for (position, token) in resample(receipt, choice, model)?.into_iter().enumerate() {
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
            (position + 1 == receipt.max_tokens).then_some(FinishReason::Length)
        };
    }
    shown.push_str(&text.finish());
    let finish_reason = end.map_or("", FinishReason::name).to_owned();
    Ok(Ok(ShownChoice { text: shown, finish_reason }))
}

/// The token that the model samples at each position of a completion, and after it.
fn resample(
    receipt: &CompletionReceipt,
    choice: usize,
    model: &ServedModel,
) -> Result<Vec<u32>, Error> {
    let (kernels, vocab) = (model.kernels.as_ref(), model.packed.vocab());
    let ChoiceReceipt { seed, prompt_tokens, output_tokens } = &receipt.choices[choice];
    // The model cannot process tokens outside its vocabulary; the first is a mismatch anyway.
    let known = output_tokens.iter().take_while(|&&token| (token as usize) < vocab);
    let tokens = prompt_tokens.iter().chain(known).copied().collect::<Vec<_>>();
    let (before, read) = tokens.split_at(prompt_tokens.len() - 1);
    let sequence = &mut KvCache::new(kernels, &model.packed, tokens.len())?;
    if !before.is_empty() {
        model.packed.append(kernels, &mut [NewTokens { sequence, tokens: before }])?;
    }
    let (sampling, max_tokens) = (receipt.sampling, receipt.max_tokens);
    let request = DecodingRequest { prompt: Vec::new(), seed: *seed, sampling, max_tokens };
    let mut chosen = Vec::with_capacity(read.len());
    for tokens in read.chunks(ROWS) {
        let new = NewTokens { sequence, tokens };
        let logits = model.packed.append_with_all_logits(kernels, new)?;
        let choose = |(i, logits)| request.choose(logits, chosen.len() + i);
        let new = run_in_pool(kernels, || {
            logits.par_chunks(vocab).enumerate().map(choose).collect::<Vec<_>>()
        });
        chosen.extend(new);
    }
    Ok(chosen)
}

/// Rows of logits per forward pass. More would take memory without being faster.
const ROWS: usize = 256;
