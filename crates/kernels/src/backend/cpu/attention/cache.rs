//! The KV caches of a decoding call, and decoding in `f32`, whose cache is a plain matrix.

use std::ops::Range;

use super::forward::{AttentionParams, Outputs};
use super::schedule::HeadGroup;
use crate::backend::cpu::Cpu;
use crate::ops::attention::{CachedSequence, Decode};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::Element;

/// The new tokens of one sequence. There is at least one.
pub(in crate::backend::cpu) struct NewRows<'a, E> {
    /// The sequence's cache for the current layer.
    pub cache: &'a mut [E],
    /// Their rows in `qkv` and in the output.
    pub rows: Range<usize>,
    pub positions: Range<usize>,
}

/// The `sequences` that have new tokens, each with its cache for `layer`.
pub(in crate::backend::cpu) fn new_rows<E: Element>(
    sequences: Vec<CachedSequence<'_>>,
    layer: usize,
) -> Result<Vec<NewRows<'_, E>>, OpError> {
    let mut all = Vec::with_capacity(sequences.len());
    let mut row = 0;
    for CachedSequence { caches, positions } in sequences {
        let cache = host_slice_mut("attention::decode cache", caches[layer].view_mut())?;
        let rows = row..row + positions.len();
        row = rows.end;
        if !rows.is_empty() {
            all.push(NewRows { cache, rows, positions });
        }
    }
    Ok(all)
}

pub(super) fn decode_f32(cpu: &Cpu, args: Decode<'_>) -> Result<(), OpError> {
    let all = args.extents(args.qkv.shape()[0]);
    let width = all.heads * all.head_dim;
    let key_stride = all.qkv_width() - width;
    let mut outs = host_slice_mut::<f32>("attention::decode out", args.out)?;
    let qkv = host_slice::<f32>("attention::decode qkv", args.qkv)?;
    let mut singles = Vec::new();
    for NewRows { cache, rows, positions } in new_rows::<f32>(args.sequences, args.layer)? {
        let qkv = &qkv[rows.start * all.qkv_width()..rows.end * all.qkv_width()];
        let new = cache[positions.start * key_stride..].chunks_exact_mut(key_stride);
        for (to, from) in new.zip(qkv.chunks_exact(all.qkv_width())) {
            to.copy_from_slice(&from[width..]);
        }
        let (out, others) = outs.split_at_mut(rows.len() * width);
        outs = others;
        let e = all.single(rows.len());
        let first_position = positions.start;
        let params = AttentionParams { extents: e, first_position, key_stride, level: cpu.level() };
        if rows.len() == 1 {
            singles.push((params, qkv, &*cache, Outputs::new(out, &mut [], e)));
        } else {
            let mut lse = vec![0.0; e.heads * e.seq_len];
            let groups = HeadGroup::of_sequence(e, 0..e.seq_len, first_position);
            params.run(cpu, groups, qkv, cache, &Outputs::new(out, &mut lse, e));
        }
    }
    cpu.parallel_for(singles.len() * all.kv_heads, &|i| {
        let (params, query, cache, outputs) = &singles[i / all.kv_heads];
        params.single_query(query, cache, &cache[key_stride / 2..], i % all.kv_heads, outputs);
    });
    Ok(())
}
