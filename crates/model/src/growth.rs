//! Function-preserving growth: expands a trained model into a larger one with the same outputs.
//!
//! New parts start as no-ops: their projections into the residual stream are zero (Chen et al.
//! 2016, Net2Net, arXiv:1511.05641; Wang et al. 2024, LEMON, arXiv:2310.07999). All their other
//! weights are non-zero, so that the zeros receive gradients.
//!
//! | what grows | how |
//! |---|---|
//! | layers | a copy of the preceding layer, with `attn_out` and `ffn_out` zeroed |
//! | feed-forward | random rows in `ffn_in`, zero columns in `ffn_out` |
//! | heads | random rows in `qkv`, zero columns in `attn_out` |
//! | key/value heads for the same queries | copies |
//! | width | zero embedding columns, zero `attn_out` and `ffn_out` rows, random other columns |
//! | vocabulary | in the head, a new token has the mean of all rows |
//!
//! New heads have zero biases. With QK-norm, the queries and keys of a wider model are scaled down
//! to match its `norm_eps`.

use std::convert::Infallible;
use std::ops::Range;

use neuroshard_base::rng;
use neuroshard_base::validation::ValidationErrors;
use rayon::prelude::*;

use super::config::Dims;
use super::params::{INIT_STD, Params, is_norm, is_vector};

/// A growth step: a pure function of the old weights, both shapes and the seed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Growth {
    from: Dims,
    to: Dims,
    seed: u64,
}

/// What is carried into the larger model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrownState {
    /// The weights themselves.
    Weights,
    /// Optimizer moments, which are zero for new weights.
    Moments,
}

impl Growth {
    /// The growth from `from` to `to`, or every reason why it is impossible.
    pub fn new(from: Dims, to: Dims, seed: u64) -> Result<Self, ValidationErrors> {
        let mut errors = to.validate().err().unwrap_or_default();
        let sizes = [
            ("width", from.width, to.width),
            ("layers", from.layers, to.layers),
            ("heads", from.heads, to.heads),
            ("kv_heads", from.kv_heads, to.kv_heads),
            ("ffn", from.ffn, to.ffn),
            ("vocab", from.vocab, to.vocab),
        ];
        for (key, then, now) in sizes {
            if now < then {
                errors.push(
                    format!("model.{key}"),
                    format!("{now} is less than {then}; a model only grows"),
                );
            }
        }
        let kept = [
            ("head_dim", from.head_dim as f64, to.head_dim as f64),
            ("rope_base", from.rope_base, to.rope_base),
            ("norm_eps", f64::from(Self::norm_eps(&from, to.width)), f64::from(to.norm_eps)),
        ];
        for (key, then, now) in kept {
            if now != then {
                errors.push(
                    format!("model.{key}"),
                    format!("it has to be {then} after the growth, not {now}"),
                );
            }
        }
        let options = [
            ("rope_factor", from.rope_scaling == to.rope_scaling),
            ("qkv_bias", from.qkv_bias == to.qkv_bias),
            ("qk_norm", from.qk_norm == to.qk_norm),
        ];
        for (key, _) in options.iter().filter(|(_, is_kept)| !is_kept) {
            let reason = "differs from the trained model's, whose outputs a growth has to preserve";
            errors.push(format!("model.{key}"), format!("{reason}; leave it out"));
        }
        if to.tied && !from.tied {
            errors.push("model.tied", "two tables cannot become one");
        }
        if errors.is_empty() && !Heads::new(&from, &to).is_possible(&from, &to) {
            errors.push(
                "model.kv_heads",
                format!(
                    "{} groups of {} query heads cannot hold the {} groups of {}; keep \
                 heads / kv_heads, or take a multiple of kv_heads",
                    to.kv_heads,
                    to.heads / to.kv_heads,
                    from.kv_heads,
                    from.heads / from.kv_heads
                ),
            );
        }
        errors.into_result().map(|()| Self { from, to, seed })
    }

    /// The growth after `step` steps of a run, if any. Each has its own random stream.
    pub fn at_step(from: Dims, to: Dims, seed: u64, step: u64) -> Option<Self> {
        let purpose = rng::Purpose::Growth;
        // No tensor uses this step, so the new weights never reuse these bits.
        let seed = rng::Address { seed, purpose, step: u64::MAX, index: step }.bits64();
        Self::new(from, to, seed).ok()
    }

    /// The `norm_eps` that preserves the norms at `width`, where the new zero coordinates lower the
    /// mean square. The logits stay bitwise identical only if the width grows by a power of 4.
    pub fn norm_eps(from: &Dims, width: usize) -> f32 {
        (f64::from(from.norm_eps) * from.width as f64 / width as f64) as f32
    }

    /// The source layer in the smaller model, and whether this layer is a copy of it.
    pub fn source_layer(&self, layer: usize) -> (usize, bool) {
        let source = |layer: usize| layer * self.from.layers / self.to.layers;
        (source(layer), layer > 0 && source(layer - 1) == source(layer))
    }

    /// The weight of the smaller model from which the weight `name` is made.
    pub fn source(&self, name: &str) -> String {
        match block_weight(name) {
            Some((layer, weight)) => format!("blocks.{}.{weight}", self.source_layer(layer).0),
            None if name == "lm_head" && self.from.tied => "embedding".into(),
            None => name.into(),
        }
    }

    /// Whether the weight `name` belongs to a new layer.
    pub fn is_new(&self, name: &str) -> bool {
        block_weight(name).is_some_and(|(layer, _)| self.source_layer(layer).1)
    }

    /// Computes the weight `name` of the larger model, or its moments, from those of its
    /// [`Self::source`] in `old`.
    ///
    /// # Panics
    /// If a slice and its weight differ in length.
    pub fn fill(&self, state: GrownState, name: &str, old: &[f32], new: &mut [f32]) {
        let (rows, columns) = self.axes(name);
        assert_eq!(old.len(), rows.old_len() * columns.old_len(), "elements of {name} before");
        assert_eq!(new.len(), rows.0.len() * columns.0.len(), "elements of {name}");
        let read = |range: Range<usize>, out: &mut [f32]| {
            out.copy_from_slice(&old[range]);
            Ok::<_, Infallible>(())
        };
        let Ok(()) = self.fill_range(state, name, 0, new, read);
    }

    /// Like [`Self::fill`], for the elements from `first` on. `read_old` copies a range of the
    /// source, so that neither tensor has to be in memory.
    pub fn fill_range<E>(
        &self,
        state: GrownState,
        name: &str,
        first: usize,
        new: &mut [f32],
        mut read_old: impl FnMut(Range<usize>, &mut [f32]) -> Result<(), E>,
    ) -> Result<(), E> {
        let weight = block_weight(name).map_or(name, |(_, weight)| weight);
        // A copied layer starts with zero output projections and zero moments.
        if new.is_empty() || self.is_new(name) && (state == GrownState::Moments || writes(weight)) {
            new.fill(0.0);
            return Ok(());
        }
        let (rows, columns) = self.axes(name);
        let is_weight = state == GrownState::Weights;
        let width = columns.0.len();
        let old_width = columns.old_len();
        let wanted = first / width..(first + new.len()).div_ceil(width);
        let sources = &rows.0[wanted.clone()];
        let mut lines = vec![0.0; wanted.len() * width];
        let scale_of = |row| if is_weight { self.scale(weight, row) } else { 1.0 };
        if is_weight && is_norm(name) {
            lines.fill(scale_of(0) as f32);
        } else if is_weight && !writes(weight) && !is_vector(name) {
            // Otherwise new tokens would take most of the probability mass from the old ones.
            let is_head = weight == "lm_head" || weight == "embedding" && self.to.tied;
            let mean = (is_head && sources.contains(&None))
                .then(|| mean_row(rows.old_len(), old_width, &mut read_old));
            self.fill_new(name, wanted.start, sources, mean.transpose()?, &mut lines);
        }
        let mut old = vec![0.0; old_width];
        for ((line, source), new_row) in lines.chunks_mut(width).zip(sources).zip(wanted) {
            let Some(row) = *source else { continue };
            let scale = scale_of(new_row);
            read_old(row * old_width..(row + 1) * old_width, &mut old)?;
            for (new, column) in line.iter_mut().zip(&columns.0) {
                if let Some(column) = *column {
                    *new = (f64::from(old[column]) * scale) as f32;
                }
            }
        }
        new.copy_from_slice(&lines[first % width..][..new.len()]);
        Ok(())
    }

    /// The factor of the old values in `row` of `weight`. It offsets the lower mean square of a
    /// wider residual stream, and the lower `norm_eps` that QK-norm gets with it.
    fn scale(&self, weight: &str, row: usize) -> f64 {
        let Self { from, to, .. } = self;
        let is_scaled = match weight {
            "qkv" => to.qk_norm && row < (to.heads + to.kv_heads) * to.head_dim,
            "q_norm" | "k_norm" => false,
            _ => is_norm(weight),
        };
        if is_scaled { (from.width as f64 / to.width as f64).sqrt() } else { 1.0 }
    }

    /// Where the rows and the columns of the weight `name` come from.
    fn axes(&self, name: &str) -> (Axis, Axis) {
        let Self { from, to, .. } = self;
        let width = Axis::longer(from.width, to.width);
        let heads = Heads::new(from, to);
        match block_weight(name).map_or(name, |(_, weight)| weight) {
            "qkv" => (heads.qkv_rows(from, to), width),
            "qkv_bias" => (Axis::longer(1, 1), heads.qkv_rows(from, to)),
            "q_norm" | "k_norm" => (Axis::longer(1, 1), Axis::longer(to.head_dim, to.head_dim)),
            "attn_out" => (width, heads.queries(from, to).times(to.head_dim)),
            "ffn_in" => (Axis::longer(from.ffn, to.ffn).twice(from.ffn), width),
            "ffn_out" => (width, Axis::longer(from.ffn, to.ffn)),
            name if is_norm(name) => (Axis::longer(1, 1), width),
            _ => (Axis::longer(from.vocab, to.vocab), width),
        }
    }

    /// Initial values for the new elements of a table, or of a weight that reads the residual
    /// stream. `new` has the rows from `first_row` on, and new rows begin with `mean` if given.
    fn fill_new(
        &self,
        name: &str,
        first_row: usize,
        sources: &[Option<usize>],
        mean: Option<Vec<f32>>,
        new: &mut [f32],
    ) {
        let width = self.from.width;
        let columns = self.to.width;
        let names = Params::shapes(&self.to).into_named();
        let step = names.iter().position(|(known, _)| known == name).unwrap_or(0) as u64;
        let first = rng::Address { seed: self.seed, purpose: rng::Purpose::Growth, step, index: 0 };
        let lines = new.par_chunks_mut(columns).zip(sources).enumerate();
        lines.for_each(|(index, (line, row))| {
            let begin = match (row, &mean) {
                (None, Some(mean)) => {
                    line[..width].copy_from_slice(mean);
                    width
                }
                (None, None) => 0,
                (Some(_), _) => width,
            };
            // The new coordinates of the residual stream are zero.
            let end = if name == "embedding" { width } else { columns };
            if begin < end {
                let first = first.with_index(((first_row + index) * columns + begin) as u64);
                rng::fill_normal(first, INIT_STD, &mut line[begin..end]);
            }
        });
    }
}

/// Whether a weight writes into the residual stream.
fn writes(weight: &str) -> bool {
    ["attn_out", "ffn_out"].contains(&weight)
}

/// `blocks.3.qkv` is `(3, "qkv")`.
fn block_weight(name: &str) -> Option<(usize, &str)> {
    let (layer, weight) = name.strip_prefix("blocks.")?.split_once('.')?;
    Some((layer.parse().ok()?, weight))
}

/// The mean of `rows` rows of `width` elements, each a chain of additions in f64.
fn mean_row<E>(
    rows: usize,
    width: usize,
    mut read: impl FnMut(Range<usize>, &mut [f32]) -> Result<(), E>,
) -> Result<Vec<f32>, E> {
    let mut sums = vec![0.0; width];
    let mut row = vec![0.0; width];
    for index in 0..rows {
        read(index * width..(index + 1) * width, &mut row)?;
        for (x, sum) in row.iter().zip(&mut sums) {
            *sum += f64::from(*x);
        }
    }
    Ok(sums.iter().map(|sum| (sum / rows as f64) as f32).collect())
}

/// For each new row or column, the old one that initializes it.
struct Axis(Vec<Option<usize>>);

impl Axis {
    /// New elements are at the end.
    fn longer(then: usize, now: usize) -> Self {
        Self((0..now).map(|i| (i < then).then_some(i)).collect())
    }

    /// Each element is a block of `len`.
    fn times(self, len: usize) -> Self {
        let block = |source: Option<usize>| (0..len).map(move |i| source.map(|s| s * len + i));
        Self(self.0.into_iter().flat_map(block).collect())
    }

    /// Repeats the mapping for a second part that began at `offset`.
    fn twice(self, offset: usize) -> Self {
        let second = self.0.iter().map(|source| source.map(|s| s + offset));
        Self(self.0.iter().copied().chain(second).collect())
    }

    fn old_len(&self) -> usize {
        self.0.iter().flatten().max().map_or(0, |last| last + 1)
    }
}

/// How the heads are divided. A key/value head has a group of query heads.
struct Heads {
    /// Query heads per group, before and after.
    groups: (usize, usize),
    /// The number of new key/value heads copied from each old one.
    copies: usize,
}

impl Heads {
    fn new(from: &Dims, to: &Dims) -> Self {
        let groups = (from.heads / from.kv_heads, to.heads / to.kv_heads);
        Self { groups, copies: (groups.0 / groups.1).max(1) }
    }

    /// Whether each old query head keeps its key head.
    fn is_possible(&self, from: &Dims, to: &Dims) -> bool {
        let (then, now) = self.groups;
        (now >= then || then.is_multiple_of(now)) && to.kv_heads >= from.kv_heads * self.copies
    }

    /// The old query head of each new one.
    fn queries(&self, from: &Dims, to: &Dims) -> Axis {
        let (then, now) = self.groups;
        let source = |head: usize| {
            let group = head / now;
            let place = head % now;
            let place = group % self.copies * now + place;
            // With larger groups, the new heads are at the end of each.
            let old = (place < then).then_some(group / self.copies * then + place);
            old.filter(|&old| old < from.heads)
        };
        Axis((0..to.heads).map(source).collect())
    }

    fn qkv_rows(&self, from: &Dims, to: &Dims) -> Axis {
        let key = |head: usize| Some(head / self.copies).filter(|&old| old < from.kv_heads);
        let keys = Axis((0..to.kv_heads).map(key).collect()).twice(from.kv_heads);
        let keys = keys.0.into_iter().map(|key| key.map(|key| from.heads + key));
        Axis(self.queries(from, to).0.into_iter().chain(keys).collect()).times(to.head_dim)
    }
}
