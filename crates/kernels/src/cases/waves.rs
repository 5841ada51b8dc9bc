//! Cases whose matmuls, attention and rounding take several *waves*: a GPU cannot hold all their
//! blocks at once. Blocks then compete for memory, and start in the shared memory that others have
//! left behind. A small case has neither, and so hides races.
//!
//! A CPU must repeat them, so each case is large only in what gives its kernels blocks.

use super::{Case, Selection, matmul};
use crate::ops::Profile;
use crate::ops::matmul::{AccumulatorInit, GRID_GROUP};

/// How often the blocks of a launch fill the GPU, at least.
pub const WAVES: usize = 3;

/// The cases of `op` in `precision`, for a GPU with this many multiprocessors.
pub fn cases(op: &str, precision: Profile, multiprocessors: usize) -> Vec<Case> {
    let slots = WAVES * multiprocessors;
    match op {
        "matmul" if precision.rounds_operands() => {
            products(precision, slots).into_iter().chain(roundings(slots)).collect()
        }
        "matmul" => products(precision, slots),
        "attention" => attention(precision, slots),
        _ => Vec::new(),
    }
}

/// A multiprocessor holds tiles of at most 128 by 256 outputs together.
fn products(precision: Profile, slots: usize) -> Vec<Case> {
    let rows = 128 * slots.div_ceil(COLUMNS.div_ceil(256)) + 8;
    type Layout = fn([usize; 3], Profile) -> Case;
    let layouts: [(Layout, _); 3] = [
        (matmul::forward_case, [rows, DEPTH, COLUMNS]),
        (matmul::backward_input_case, [rows, COLUMNS, DEPTH]),
        (weight_gradient, [DEPTH, COLUMNS, rows]),
    ];
    let with_reference = layouts
        .map(|(case, shape)| case(shape, precision).with_reference(|| case(shape, Profile::F32)));
    with_reference.into()
}

fn weight_gradient(shape: [usize; 3], precision: Profile) -> Case {
    matmul::backward_weight_case(shape, precision, AccumulatorInit::Zero)
}

/// One large operand and thin others. A multiprocessor holds at most two squares of it.
fn roundings(slots: usize) -> Vec<Case> {
    let rows = GRID_GROUP * (2 * slots).div_ceil(COLUMNS.div_ceil(GRID_GROUP)) + 8;
    vec![
        matmul::linear_case([rows, COLUMNS, 8], false),
        matmul::linear_case([rows, 8, COLUMNS], false),
        weight_gradient([rows, COLUMNS, 8], Profile::Grid),
    ]
}

/// Each sequence has three tiles. A multiprocessor holds the keys of one, or the queries of two.
fn attention(precision: Profile, slots: usize) -> Vec<Case> {
    let shapes = [64, 128].map(|head_dim| vec![slots.div_ceil(3), 266, 2, 1, head_dim]).into();
    super::attention::cases(&Selection { shapes, ..Selection::ragged(vec![precision]) })
}

/// No multiple of a tile.
const COLUMNS: usize = 1000;
/// Three groups of the grid, and more than the stages of any pipeline.
const DEPTH: usize = 520;
