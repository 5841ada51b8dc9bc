//! Weights that are rounded and packed once, for inference.
//!
//! The groups of k follow each other, each with the panels of all output columns. The steps make
//! a weight 0.8% larger than in bf16.

use std::ops::Range;

use super::layout::OperandSide::Right;
use super::layout::{PANEL, PackedGroup, panel_depth};
use super::matmul::{rows_of, tiles};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::level::SimdLevel;
use crate::ops::OpError;
use crate::ops::matmul::GRID_GROUP;
use crate::tensor::View;

/// All groups of a weight.
#[derive(Clone, Copy)]
pub(super) struct PackedGroups<'a> {
    pub words: &'a [f32],
    pub lines: usize,
}

/// The words of a packed weight `(O, I)`.
pub fn size(level: SimdLevel, [o, i]: [usize; 2]) -> usize {
    let depth: usize = tiles(0..i, GRID_GROUP).map(|k| panel_depth(level, k.len())).sum();
    o.next_multiple_of(PANEL) * depth
}

/// Packs `weight (O, I)` into `words`, which have at least its [`size`].
pub fn pack(cpu: &Cpu, weight: View<'_>, mut words: &mut [f32]) -> Result<(), OpError> {
    let level = cpu.level();
    let weight = rows_of("matmul::pack weight", weight)?;
    let mut tasks = Vec::new();
    for k in tiles(0..weight.k, GRID_GROUP) {
        for lines in tiles(0..weight.lines, TASK_LINES) {
            let (to, rest) = words.split_at_mut(size(level, [lines.len(), k.len()]));
            words = rest;
            tasks.push((weight.part(lines, k.clone()), to));
        }
    }
    cpu.for_each(weight.lines * weight.k, tasks.into_iter(), |(part, to)| {
        part.pack(level, Right, to);
    });
    Ok(())
}

impl<'a> PackedGroups<'a> {
    /// The group with the elements `k`.
    pub fn group(self, level: SimdLevel, k: Range<usize>) -> PackedGroup<'a> {
        let first = k.start / GRID_GROUP * size(level, [self.lines, GRID_GROUP]);
        let (words, _) = self.words[first..].as_chunks();
        PackedGroup { words, lines: self.lines, depth: panel_depth(level, k.len()), side: Right }
    }
}

/// Lines of a group that a task packs: whole panels.
const TASK_LINES: usize = 256;
