//! Computes a saved answer again.
//!
//! All tokens are known, so the model reads them many at a time. The logits have the bits that they had when the
//! tokens came one by one (docs/ARITHMETIC.md, section 7).

use rayon::prelude::*;
use serde::Serialize;

use super::AnswerRecord;
use super::ChoiceRecord;
use super::Error;
use super::SavedAnswer;
use super::ServedModel;
use super::ShownChoice;
use super::Usage;
use super::answer_text::AnswerText;
use super::answer_text::FinishReason;
use crate::model::DecodingRequest;
use crate::model::KvCache;
use crate::model::NewTokens;
use crate::ops::run_in_pool;

/// Where an answer is not what the model says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum AnswerDifference {
    /// Another token. `None`: the answer ends here.
    Token {
        /// Index of the answer.
        choice: usize,
        /// Index of the token in the answer.
        position: usize,
        /// The one in the answer.
        claimed_token: Option<u32>,
        /// Its text.
        claimed: Option<String>,
        /// The one that the model chooses.
        computed_token: Option<u32>,
        /// Its text.
        computed: Option<String>,
    },
    /// The tokens are right, but the client was shown something else.
    Shown {
        /// The field of the response.
        field: String,
        /// What it has.
        claimed: String,
        /// What it should have.
        computed: String,
    },
}

/// Looks for the first difference between an answer and what `model` says. An error means that the answer cannot
/// be checked.
pub fn verify(
    answer: &SavedAnswer,
    model: &ServedModel,
) -> Result<Option<AnswerDifference>, Error> {
    if answer.record.model != model.hash {
        return Err(Error::OtherModel { claimed: answer.record.model, own: model.hash });
    }
    for (choice, shown) in answer.shown.iter().enumerate() {
        let computed = match compute(answer, choice, model)? {
            Ok(computed) => computed,
            Err(difference) => return Ok(Some(difference)),
        };
        for (field, claimed, computed) in [
            ("text", &shown.text, computed.text),
            ("finish_reason", &shown.finish_reason, computed.finish_reason),
        ] {
            if *claimed != computed {
                let (field, claimed) = (format!("choices[{choice}].{field}"), claimed.clone());
                return Ok(Some(AnswerDifference::Shown { field, claimed, computed }));
            }
        }
    }
    let usage = Usage::from_choices(&answer.record.choices);
    Ok(answer.usage.filter(|claimed| *claimed != usage).map(|claimed| AnswerDifference::Shown {
        field: "usage".into(),
        claimed: claimed.to_string(),
        computed: usage.to_string(),
    }))
}

/// What the client should have been shown, or the first token that differs.
fn compute(
    answer: &SavedAnswer,
    choice: usize,
    model: &ServedModel,
) -> Result<Result<ShownChoice, AnswerDifference>, Error> {
    let (record, codec) = (&answer.record, &model.codec);
    let ChoiceRecord { prompt_tokens: prompt, output_tokens: output, .. } = &record.choices[choice];
    let vocab = model.packed.vocab();
    if prompt.is_empty() || prompt.iter().any(|&token| token as usize >= vocab) {
        return Err(Error::Prompt { choice });
    }
    let mut text = AnswerText::new(codec, prompt, &record.stop)?;
    let mut shown = if record.echo { model.prompt_text(prompt)? } else { String::new() };
    let mut end = None;
    for (position, token) in choose_again(record, choice, model)?.into_iter().enumerate() {
        // An answer that has ended has no more tokens.
        let computed = (end.is_none() && !model.stop_tokens.contains(&token)).then_some(token);
        let claimed = output.get(position).copied();
        if claimed != computed {
            let text_of =
                |token: Option<u32>| token.map(|token| codec.decode(&[token])).transpose();
            return Ok(Err(AnswerDifference::Token {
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
        end = match stopped {
            true => Some(FinishReason::Stop),
            false => (position + 1 == record.max_tokens).then_some(FinishReason::Length),
        };
    }
    shown.push_str(&text.finish());
    let finish_reason = end.map_or("", FinishReason::name).to_owned();
    Ok(Ok(ShownChoice { text: shown, finish_reason }))
}

/// The token that the model chooses at each position of an answer, and after it.
fn choose_again(
    record: &AnswerRecord,
    choice: usize,
    model: &ServedModel,
) -> Result<Vec<u32>, Error> {
    let (kernels, vocab) = (model.kernels.as_ref(), model.packed.vocab());
    let ChoiceRecord { seed, prompt_tokens, output_tokens } = &record.choices[choice];
    // The model cannot read tokens that it does not have. The first one is a difference anyway.
    let known = output_tokens.iter().take_while(|&&token| (token as usize) < vocab);
    let tokens = prompt_tokens.iter().chain(known).copied().collect::<Vec<_>>();
    let (before, read) = tokens.split_at(prompt_tokens.len() - 1);
    let sequence = &mut KvCache::new(kernels, &model.packed, tokens.len())?;
    if !before.is_empty() {
        model.packed.append(kernels, &mut [NewTokens { sequence, tokens: before }])?;
    }
    let (sampling, max_tokens) = (record.sampling, record.max_tokens);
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

/// Rows whose logits are computed at a time. More are not faster, and take memory.
const ROWS: usize = 256;
