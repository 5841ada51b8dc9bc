//! The log-likelihoods of choices, with each context computed once.
//!
//! The contexts of a batch are prefilled together. Then the first choices of all of them follow,
//! then the second ones, and so on. Each KV cache is cut back to its context in between, so none is
//! copied. A result is bitwise independent of the batch.

use neuroshard_data::Continuations;
use neuroshard_kernels::ops::{Kernels, run_in_pool};
use rayon::prelude::*;

use super::decoder::{Piece, decode};
use super::logprobs::{likeliest, log_softmax};
use crate::{KvCache, ModelError, NewTokens, PackedModel};

/// How a model rates one choice.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ChoiceScore {
    /// In nats.
    pub log_likelihood: f64,
    /// Its tokens that are not the likeliest at their place.
    pub misses: u32,
}

impl ChoiceScore {
    fn add(self, next: &Self) -> Self {
        let log_likelihood = self.log_likelihood + next.log_likelihood;
        Self { log_likelihood, misses: self.misses + next.misses }
    }
}

/// The score of each token, as a function of it.
fn rate(logits: &[f32]) -> impl Fn(u32) -> ChoiceScore {
    let logprob = log_softmax(logits);
    let best = likeliest(logits);
    move |token| ChoiceScore { log_likelihood: logprob(token), misses: u32::from(token != best) }
}

/// What is left to score of one choice.
struct OpenChoice<'a> {
    sequence: &'a mut KvCache,
    /// The first is only an input: it has been scored.
    tokens: &'a [u32],
    sum: &'a mut ChoiceScore,
}

impl PackedModel {
    /// The score of each choice of all `groups`. `progress` gets the number of groups that are
    /// done.
    pub fn score_choices(
        &self,
        kernels: &dyn Kernels,
        groups: &[Continuations],
        progress: &mut dyn FnMut(usize),
    ) -> Result<Vec<ChoiceScore>, ModelError> {
        let mut all = Vec::new();
        let mut done = 0;
        while done < groups.len() {
            let mut tokens = 0;
            let fits = |group: &&Continuations| {
                tokens += group.inputs();
                tokens <= MAX_CACHED_TOKENS
            };
            let count = groups[done..].iter().take(MAX_GROUPS).take_while(fits).count().max(1);
            all.extend(self.score_batch(kernels, &groups[done..][..count])?.concat());
            done += count;
            progress(done);
        }
        Ok(all)
    }

    fn score_batch(
        &self,
        kernels: &dyn Kernels,
        groups: &[Continuations],
    ) -> Result<Vec<Vec<ChoiceScore>>, ModelError> {
        let caches = groups.iter().map(|group| KvCache::new(kernels, self, group.inputs()));
        let mut caches = caches.collect::<Result<Vec<_>, _>>()?;
        let contexts = caches.iter_mut().zip(groups);
        let contexts = contexts.map(|(sequence, it)| NewTokens { sequence, tokens: &it.context });
        let logits = self.append(kernels, &mut Vec::from_iter(contexts))?;
        let first_tokens = |(logits, group): (&[f32], &Continuations)| -> Vec<ChoiceScore> {
            group.choices.iter().map(|choice| choice[0]).map(rate(logits)).collect()
        };
        let mut sums: Vec<_> = run_in_pool(kernels, || {
            logits.par_chunks(self.vocab()).zip(groups).map(first_tokens).collect()
        });
        for index in 0..groups.iter().map(|group| group.choices.len()).max().unwrap_or(0) {
            let mut open = Vec::new();
            for ((sequence, group), sums) in caches.iter_mut().zip(groups).zip(&mut sums) {
                if let Some(tokens) = group.choices.get(index) {
                    sequence.truncate(group.context.len());
                    open.push(OpenChoice { sequence, tokens, sum: &mut sums[index] });
                }
            }
            while open.iter().any(|choice| choice.tokens.len() > 1) {
                self.score_next_tokens(kernels, &mut open)?;
            }
        }
        Ok(sums)
    }

    /// Scores as many tokens as one pass takes.
    fn score_next_tokens(
        &self,
        kernels: &dyn Kernels,
        open: &mut [OpenChoice<'_>],
    ) -> Result<(), ModelError> {
        let mut pieces = Vec::new();
        let mut targets: Vec<u32> = Vec::new();
        let mut sums = Vec::new();
        for choice in open {
            let tokens = choice.tokens;
            let count = (tokens.len() - 1).min(MAX_SCORED_ROWS - targets.len());
            if count > 0 {
                let rows = targets.len()..targets.len() + count;
                targets.extend(&tokens[1..=count]);
                choice.tokens = &tokens[count..];
                sums.push((&mut *choice.sum, rows.clone()));
                let sequence = &mut *choice.sequence;
                pieces.push(Piece {
                    sequence,
                    tokens: &tokens[..count],
                    wanted: rows.clone(),
                    rows,
                });
            }
        }
        let logits = decode(kernels, self, &mut pieces)?;
        let logprobs: Vec<_> = run_in_pool(kernels, || {
            let rows = logits.par_chunks(self.vocab()).zip(&targets);
            rows.map(|(logits, &target)| rate(logits)(target)).collect()
        });
        for (sum, rows) in sums {
            *sum = logprobs[rows].iter().fold(*sum, ChoiceScore::add);
        }
        Ok(())
    }
}

/// Enough to fill a pass with choices of a few tokens.
const MAX_GROUPS: usize = 64;
/// Their keys and values take 0.5 GB in a Llama of 8B parameters.
const MAX_CACHED_TOKENS: usize = 4096;
/// With a vocabulary of 150,000, their logits take 150 MB.
const MAX_SCORED_ROWS: usize = 256;
