//! Continues many texts at once. Each becomes what it would be alone.

use std::time::Duration;
use std::time::Instant;

use super::Failure;
use crate::model::DecodingBatch;
use crate::model::DecodingRequest;
use crate::model::PackedModel;
use crate::model::Sampling;
use crate::ops::Kernels;
use crate::parallel::available_bytes;

/// A text to continue.
#[derive(Clone, Copy, Debug)]
pub struct TextStart<'a> {
    /// At least one token.
    pub prompt: &'a [u32],
    /// Seed of the random numbers. Number i is at (seed, `Sampling`, step 0, index i).
    pub seed: u64,
}

/// How all texts are continued.
#[derive(Clone, Copy, Debug)]
pub struct GenerateOptions<'a> {
    /// The rule by which tokens are chosen.
    pub sampling: Sampling,
    /// The most new tokens of a text.
    pub count: usize,
    /// The tokens that end a text.
    pub stop_tokens: &'a [u32],
}

/// How fast tokens came, without the first ones, which also need the prompts.
#[derive(Clone, Copy, Debug, Default)]
pub struct GenerationSpeed {
    /// Tokens of all texts.
    pub tokens: usize,
    /// Their time.
    pub duration: Duration,
}

/// Continues one text. Calls `each` with every new token, and returns all of them.
pub fn continue_text(
    kernels: &dyn Kernels,
    model: &PackedModel,
    start: TextStart<'_>,
    options: GenerateOptions<'_>,
    mut each: impl FnMut(u32) -> Result<(), Failure>,
) -> Result<Vec<u32>, Failure> {
    let mut tokens = Vec::with_capacity(options.count);
    continue_texts(kernels, model, &[start], options, |_, token| {
        tokens.extend(token);
        token.map_or(Ok(()), &mut each)
    })?;
    Ok(tokens)
}

/// Continues all texts. Calls `each` with the index of a text and its next token, or `None` at its end.
///
/// As many texts as the memory allows grow at the same time, so that each weight is read once for all.
/// When one ends, the next one begins.
pub fn continue_texts(
    kernels: &dyn Kernels,
    model: &PackedModel,
    starts: &[TextStart<'_>],
    options: GenerateOptions<'_>,
    mut each: impl FnMut(usize, Option<u32>) -> Result<(), Failure>,
) -> Result<GenerationSpeed, Failure> {
    if options.count == 0 {
        (0..starts.len()).try_for_each(|text| each(text, None))?;
        return Ok(GenerationSpeed::default());
    }
    let free_bytes = match kernels.memory() {
        Some(memory) => memory.free_bytes,
        None => available_bytes().unwrap_or(u64::MAX),
    };
    let mut batch = DecodingBatch::new(kernels, model, options.stop_tokens, free_bytes);
    for (text, &TextStart { prompt, seed }) in starts.iter().enumerate() {
        let (prompt, sampling, max_tokens) = (prompt.to_vec(), options.sampling, options.count);
        batch.add(text, DecodingRequest { prompt, seed, sampling, max_tokens })?;
    }
    let (mut speed, mut begun) = (GenerationSpeed::default(), None);
    while !batch.is_empty() {
        let chosen = batch.step()?;
        match begun {
            Some(_) => speed.tokens += chosen.iter().filter(|(_, token)| token.is_some()).count(),
            None if chosen.is_empty() => (),
            None => begun = Some(Instant::now()),
        }
        for (text, token) in chosen {
            each(text, token)?;
        }
    }
    speed.duration = begun.map_or(Duration::ZERO, |begun: Instant| begun.elapsed());
    Ok(speed)
}
