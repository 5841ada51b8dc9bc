//! The thread blocks of the tiled kernels, from the tables that the kernels include themselves
//! (kernels/common/blocks.cuh).

use super::launch::Call;
use crate::tensor::DType;

/// A block that owns a tile of a matrix.
#[derive(Clone, Copy)]
pub(super) struct Tile {
    pub rows: usize,
    pub columns: usize,
    threads: usize,
    shared_bytes: usize,
}

/// A block of attention.
#[derive(Clone, Copy)]
pub(super) struct Heads {
    threads: usize,
    head_rows: usize,
    other_bytes: usize,
}

macro_rules! blocks {
    ($($kind:ident $arguments:tt;)*) => { $(blocks!(@$kind $arguments);)* };
    (@TILE ($name:ident, $rows:expr, $columns:expr, $threads:expr, $shared:expr)) => {
        pub(super) const $name: Tile =
            Tile { rows: $rows, columns: $columns, threads: $threads, shared_bytes: $shared };
    };
    (@HEADS ($name:ident, $threads:expr, $rows:expr, $other:expr)) => {
        pub(super) const $name: Heads =
            Heads { threads: $threads, head_rows: $rows, other_bytes: $other };
    };
}

include!(concat!(env!("OUT_DIR"), "/kernels/blocks.rs"));

impl Call<'_> {
    /// One block for each `tile` of a matrix with this shape.
    pub fn tiles(self, tile: Tile, [rows, columns]: [usize; 2]) -> Self {
        let count = rows.div_ceil(tile.rows) * columns.div_ceil(tile.columns);
        self.grid([count, 1, 1]).block([tile.threads, 1, 1]).shared(tile.shared_bytes)
    }

    /// Sets the threads and the shared memory of a `block` for heads of this size.
    pub fn heads(self, block: Heads, head_dim: usize) -> Self {
        let shared = block.head_rows * head_dim * DType::Bf16.size_bytes() + block.other_bytes;
        self.block([block.threads, 1, 1]).shared(shared)
    }
}
