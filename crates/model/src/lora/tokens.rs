//! The tokens whose rows an adapter trains, as with PEFT's `trainable_token_indices`.

use std::ops::Range;

use half::bf16;
use neuroshard_kernels::ops::Profile;
use serde::{Deserialize, Serialize};

use crate::{Dims, is_table};

/// A few runs of consecutive tokens, in ascending order. It is written as the first and the last
/// token of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<[u32; 2]>", into = "Vec<[u32; 2]>")]
pub struct TokenSet {
    /// An array, so that [`Dims`] can be copied.
    bounds: [[u32; 2]; MAX_RUNS],
    count: u8,
}

/// Consecutive tokens of a [`TokenSet`].
#[derive(Clone, Debug)]
pub struct TokenRun {
    /// Their rows in a table `(V, C)`.
    pub tokens: Range<usize>,
    /// Their rows in an adapter's tensor `(S, C)`.
    pub rows: Range<usize>,
}

impl TokenSet {
    /// The smallest set that has all `tokens`.
    pub fn covering(tokens: impl IntoIterator<Item = u32>) -> Self {
        Vec::from_iter(tokens.into_iter().map(|token| [token; 2])).into()
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The number of tokens (S).
    pub fn len(&self) -> usize {
        self.runs().last().map_or(0, |run| run.rows.end)
    }

    pub fn runs(self) -> impl Iterator<Item = TokenRun> {
        self.bounds.into_iter().take(self.count.into()).scan(0, |end, [first, last]| {
            let tokens = first as usize..last as usize + 1;
            let rows = *end..*end + tokens.len();
            *end = rows.end;
            Some(TokenRun { tokens, rows })
        })
    }

    /// All tokens, in the order of their rows.
    pub fn tokens(self) -> impl Iterator<Item = usize> {
        self.runs().flat_map(|run| run.tokens)
    }

    /// The row of `token` in an adapter's tensor, or S if it has none.
    pub fn row(&self, token: u32) -> u32 {
        let token = token as usize;
        let run = self.runs().find(|run| run.tokens.contains(&token));
        run.map_or_else(|| self.len(), |run| run.rows.start + token - run.tokens.start) as u32
    }
}

impl From<Vec<[u32; 2]>> for TokenSet {
    /// If there are too many runs, the narrowest gaps are filled. That leaves the model as it is,
    /// because the adapter's rows start at zero.
    fn from(mut given: Vec<[u32; 2]>) -> Self {
        for run in &mut given {
            run.sort_unstable();
        }
        given.sort_unstable();
        let Some(&[first, mut last]) = given.first() else { return Self::default() };
        let mut gaps = Vec::new();
        for [start, end] in given {
            if start.saturating_sub(last) > 1 {
                gaps.push([last, start]);
            }
            last = last.max(end);
        }
        gaps.sort_by_key(|[before, after]| std::cmp::Reverse(after - before));
        gaps.truncate(MAX_RUNS - 1);
        gaps.sort_unstable();
        let edges = [&[first], gaps.as_flattened(), &[last]].concat();
        let mut bounds = [[0; 2]; MAX_RUNS];
        bounds.as_flattened_mut()[..edges.len()].copy_from_slice(&edges);
        Self { bounds, count: gaps.len() as u8 + 1 }
    }
}

impl From<TokenSet> for Vec<[u32; 2]> {
    fn from(set: TokenSet) -> Self {
        set.bounds[..set.count.into()].to_vec()
    }
}

/// If the base model's weight `name` is a table `(V, C)`, adds the adapter's rows to its `values`,
/// as training in `precision` does. `read` supplies a tensor of the adapter by name.
///
/// # Errors
/// Those of `read`.
pub fn add_token_deltas<E>(
    dims: &Dims,
    precision: Profile,
    name: &str,
    values: &mut [f32],
    read: impl Fn(&str, &mut [f32]) -> Result<(), E>,
) -> Result<(), E> {
    let Some(set) = dims.lora_tokens().filter(|_| is_table(name)) else { return Ok(()) };
    let mut deltas = vec![0.0; set.len() * dims.width];
    read(name, &mut deltas)?;
    for (token, deltas) in set.tokens().zip(deltas.chunks(dims.width)) {
        for (value, delta) in values[token * dims.width..].iter_mut().zip(deltas) {
            *value += round_weight(precision, *delta);
        }
    }
    Ok(())
}

/// The rows of those `tokens` that are in `part`: whole rows of a table, from its element `first`.
pub fn select_rows(
    tokens: impl Iterator<Item = usize>,
    width: usize,
    first: usize,
    part: &[f32],
) -> Vec<f32> {
    let starts = tokens.filter_map(|token| (token * width).checked_sub(first));
    starts.filter_map(|start| part.get(start..start + width)).flatten().copied().collect()
}

/// An element of a matrix, as the passes of `precision` read it.
pub(super) fn round_weight(precision: Profile, value: f32) -> f32 {
    if precision.is_mixed_precision() { bf16::from_f32(value).to_f32() } else { value }
}

/// Special tokens lie together, at either end of a vocabulary.
const MAX_RUNS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_sorted_joined_and_bounded() {
        let set = TokenSet::from(vec![[9, 7], [2, 2], [8, 8], [10, 10]]);
        assert_eq!(Vec::from(set), [[2, 2], [7, 10]]);
        assert_eq!([2, 3, 7, 10, 11].map(|token| set.row(token)), [0, 5, 1, 4, 5]);
        let squares = TokenSet::covering((1..=10).map(|i| i * i));
        assert_eq!(Vec::from(squares)[..2], [[1, 9], [16, 16]]);
        assert_eq!(squares.len(), 9 + 7);
        assert_eq!(TokenSet::from(vec![[0, u32::MAX]]).len(), 1 << 32);
    }
}
