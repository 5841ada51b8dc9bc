//! The GEMM micro-kernel in isolation, to measure its peak throughput.

use half::bf16;

use super::kernel::{Chains, Left, Right};
use super::pack::{Head, LeftMut};
use crate::backend::cpu::level::SimdLevel;
use crate::ops::TensorCore;

/// Packed factors for [`ROWS`] by `2·LEN` chains of length [`DEPTH`].
pub(in crate::backend::cpu) struct Burst {
    level: SimdLevel,
    core: TensorCore,
    left: (Vec<f32>, Vec<u32>, Vec<u32>),
    right: (Vec<f32>, Vec<u32>, u32),
    out: Vec<f32>,
}

impl Burst {
    /// Fills the operands with values of typical activation magnitude.
    pub fn new(level: SimdLevel, core: TensorCore) -> Self {
        let width = 2 * level.lanes();
        let number = |i: usize| bf16::from_f32((i * 7919 % 1021) as f32 / 510.5 - 0.999);
        let numbers: Vec<bf16> = (0..DEPTH * width.max(ROWS)).map(number).collect();
        let of = |rows| Head { data: &numbers, stride: DEPTH, rows, width: DEPTH };
        let mut left = (vec![0.0; ROWS * DEPTH], vec![0; ROWS * DEPTH], vec![0; ROWS]);
        let data = &mut left.0;
        let fields = &mut left.1;
        let largest = &mut left.2;
        of(ROWS).left(level, LeftMut { data, fields, stride: DEPTH, largest });
        let mut right = (vec![0.0; DEPTH * width], vec![0; DEPTH * width / 2], 0);
        right.2 = of(width).panel_transposed(level, &mut right.0, &mut right.1);
        Self { level, core, left, right, out: vec![0.0; ROWS * width] }
    }

    /// Runs all chains from 0. Returns their FLOPs.
    pub fn run(&mut self) -> usize {
        let width = 2 * self.level.lanes();
        let left = &self.left;
        let right = &self.right;
        let left = Left { data: &left.0, fields: &left.1, stride: DEPTH, largest: &left.2 };
        let right = Right { data: &right.0, fields: &right.1, largest: right.2 };
        let chains = Chains { core: self.core, left, right, k: DEPTH, load: false };
        chains.run(self.level, &mut self.out, width);
        2 * ROWS * DEPTH * width
    }
}

const ROWS: usize = 24;
const DEPTH: usize = 128;
