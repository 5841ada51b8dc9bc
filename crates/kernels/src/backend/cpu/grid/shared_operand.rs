//! An operand of a matmul that all threads pack together, before they multiply.
//!
//! Normally each task packs what it needs. But the more tasks there are, the more often they repack
//! the same lines: on 64 threads that adds almost half to the work of a `125m` model's matmuls.

use std::ops::Range;

use half::bf16;

use super::layout::{OperandSide, PANEL, PackedGroup, PanelRow, packed_words, panel_depth};
use super::matmul::tiles;
use super::pack::GridOperand;
use crate::backend::cpu::Cpu;
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::scratch::Scratch;
use crate::ops::matmul::GRID_GROUP;

/// The groups of k follow each other, each with the panels of all lines.
#[derive(Clone, Copy)]
pub(super) struct SharedOperand<'a> {
    level: SimdLevel,
    words: &'a [PanelRow],
    lines: usize,
    side: OperandSide,
}

/// A left and a right operand, each if it is shared.
pub(super) type SharedOperands<'a> = [Option<SharedOperand<'a>>; 2];

impl<'a> SharedOperand<'a> {
    /// The packed `lines` of the group `k`. They begin at a multiple of a panel.
    pub fn group(self, lines: Range<usize>, k: &Range<usize>) -> PackedGroup<'a> {
        let panels = self.lines.div_ceil(PANEL);
        let first = k.start / GRID_GROUP * panels * panel_depth(self.level, GRID_GROUP);
        let depth = panel_depth(self.level, k.len());
        PackedGroup { words: &self.words[first..], lines: self.lines, depth, side: self.side }
            .part(lines)
    }
}

/// Packs those of the left and right `operands` that are worth it, and that fit into the memory for
/// this. Each comes with the number of tasks that read each of its lines.
pub(super) fn pack_shared<'a>(
    cpu: &Cpu,
    operands: [Option<(GridOperand<'_, bf16>, usize)>; 2],
    scratch: &'a mut Option<Scratch>,
) -> SharedOperands<'a> {
    let level = cpu.level();
    let chosen = choose(cpu, operands);
    let sizes = chosen.map(|operand| operand.map_or(0, words));
    let total = sizes[0] + sizes[1];
    if total == 0 {
        return [None; 2];
    }
    let all = scratch.insert(Scratch::take_shared(cpu, total)).elements();
    let sides = [OperandSide::Left, OperandSide::Right];
    let (left, right) = all.split_at_mut(sizes[0]);
    let mut tasks = Vec::new();
    for ((operand, side), mut rest) in chosen.into_iter().zip(sides).zip([left, right]) {
        let Some(operand) = operand else { continue };
        for k in tiles(0..operand.k, GRID_GROUP) {
            for lines in tiles(0..operand.lines, TASK_LINES) {
                let size = lines.len().next_multiple_of(PANEL) * panel_depth(level, k.len());
                let (to, others) = rest.split_at_mut(size);
                rest = others;
                tasks.push((operand.part(lines, k.clone()), side, to));
            }
        }
    }
    let per_task = cpu.rows_per_task(tasks.len(), TASK_LINES * GRID_GROUP);
    cpu.for_each(2 * total, tasks.chunks_mut(per_task), |tasks| {
        for (part, side, to) in tasks {
            part.pack(level, *side, to);
        }
    });
    let all = &*all;
    [0, 1].map(|i| {
        let (words, _) = all[i * sizes[0]..][..sizes[i]].as_chunks();
        chosen[i].map(|operand| SharedOperand {
            level,
            words,
            lines: operand.lines,
            side: sides[i],
        })
    })
}

/// The operands to share. The smaller one has the first claim on the memory.
fn choose<'a>(
    cpu: &Cpu,
    operands: [Option<(GridOperand<'a, bf16>, usize)>; 2],
) -> [Option<GridOperand<'a, bf16>>; 2] {
    // A few threads repack little, and what they pack is in their own caches.
    let has_many_threads = cpu.threads() >= cpu.launches.matmul_sharing_threads;
    let is_worthwhile = |&(operand, readers): &(GridOperand<'_, bf16>, usize)| {
        has_many_threads && readers > 1 && operand.lines * operand.k >= MIN_ELEMENTS
    };
    let mut chosen = operands.map(|it| it.filter(is_worthwhile).map(|(operand, _)| operand));
    let mut by_size = chosen.each_mut();
    by_size.sort_by_key(|operand| operand.map(words));
    let mut room = cpu.threads() * WORDS_PER_THREAD;
    for operand in by_size {
        *operand = operand.filter(|&it| words(it) <= room);
        room -= operand.map_or(0, words);
    }
    chosen
}

/// Enough words for all groups of `operand`.
fn words(operand: GridOperand<'_, bf16>) -> usize {
    tiles(0..operand.k, GRID_GROUP).map(|k| packed_words(operand.lines, k.len())).sum()
}

/// For a smaller operand, another parallel region costs more than it saves.
const MIN_ELEMENTS: usize = 64 << 10;
/// Bounds the shared memory, to 2 MiB for each thread.
const WORDS_PER_THREAD: usize = 512 << 10;
/// The least lines of a group that a task packs: whole panels.
const TASK_LINES: usize = 64;
