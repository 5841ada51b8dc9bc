//! Decoding: appends the new tokens to their caches, and attends to those.

use half::bf16;

use super::cache::CacheLayout;
use super::single_query::{self, SingleQuery};
use super::{expect_head, forward, nth};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::attention::cache::{NewRows, new_rows};
use crate::backend::cpu::grid::matmul::tiles;
use crate::ops::attention::{CACHE_BLOCK, Decode, Extents};
use crate::ops::{OpError, host_slice, host_slice_mut};

pub fn decode(cpu: &Cpu, args: Decode<'_>) -> Result<(), OpError> {
    let e = expect_head("attention::decode extents", args.extents(args.qkv.shape()[0]))?;
    let out = host_slice_mut::<bf16>("attention::decode out", args.out)?;
    let qkv = host_slice::<bf16>("attention::decode qkv", args.qkv)?;
    let mut sequences = new_rows::<bf16>(args.sequences, args.layer)?;
    append(cpu, e, qkv, &mut sequences);
    let (singles, prefills): (Vec<_>, Vec<_>) = sequences.iter().partition(|it| it.rows.len() == 1);
    if e.heads == 0 {
        return Ok(());
    }
    if !prefills.is_empty() {
        forward::prefill(cpu, e, qkv, &prefills, out);
    }
    let layout = CacheLayout::new(e);
    let group_width = e.heads / e.kv_heads * e.head_dim;
    let mut out_rows = Vec::from_iter(out.chunks_mut(e.heads * e.head_dim));
    let mut queries = Vec::new();
    for sequence in singles {
        let row = sequence.rows.start;
        let outputs = std::mem::take(&mut out_rows[row]).chunks_mut(group_width);
        for (kv_head, out) in outputs.enumerate() {
            let query = SingleQuery {
                queries: &qkv[row * e.qkv_width()..][nth(kv_head, group_width)],
                cache: layout.head(bytemuck::cast_slice(sequence.cache), kv_head),
                keys: sequence.positions.end,
                log2_scale: e.log2_scale(),
            };
            queries.push((query, out));
        }
    }
    single_query::run(cpu, queries);
    Ok(())
}

/// Rounds the keys and values in `qkv` into the caches. A task has one block of a cache.
fn append(cpu: &Cpu, e: Extents, qkv: &[bf16], sequences: &mut [NewRows<'_, bf16>]) {
    let level = cpu.level();
    let layout = CacheLayout::new(e);
    let mut tasks = Vec::new();
    for NewRows { cache, rows, positions } in sequences {
        let blocks = bytemuck::cast_slice_mut(cache).chunks_mut(layout.block_rows);
        let blocks = blocks.skip(positions.start / CACHE_BLOCK);
        for (part, block) in tiles(positions.clone(), CACHE_BLOCK).zip(blocks) {
            tasks.push((rows.start + part.start - positions.start, part, block));
        }
    }
    cpu.for_each(qkv.len(), tasks.into_iter(), |(first_row, positions, block)| {
        for (row, position) in (first_row..).zip(positions) {
            let keys_and_values = &qkv[nth(row, e.qkv_width())][e.heads * e.head_dim..];
            layout.append(level, block, position % CACHE_BLOCK, keys_and_values);
        }
    });
}
