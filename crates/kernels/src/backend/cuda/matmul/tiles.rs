//! The kernels that multiply, by their tiles. The launch parameters choose among them.

use crate::backend::tuning::Launches;
use crate::ops::Profile;

/// The kernels with one tile and one depth of the pipeline.
#[derive(Clone, Copy)]
pub(super) struct TileKernels {
    /// For each [`Layout`](super::Layout).
    pub names: [&'static str; 3],
    /// The rows and columns of outputs that a block computes.
    pub tile: [usize; 2],
    pub threads: usize,
    pub shared_bytes: usize,
}

macro_rules! names {
    ($suffix:literal) => {
        [
            concat!("matmul_forward_", $suffix),
            concat!("matmul_backward_input_", $suffix),
            concat!("matmul_backward_weight_", $suffix),
        ]
    };
}

impl TileKernels {
    /// Those of kernels/matmul/matmul_tc.cu, for rows that consist of whole runs of 16 bytes.
    pub fn mma(launches: Launches, precision: Profile) -> Self {
        match (precision, launches.matmul_mma_tile) {
            (Profile::Grid, 1) => Self::with_stages(names!("deep_grid"), 128, 256, 4),
            (Profile::Grid, 2) => Self::with_stages(names!("short_grid"), 64, 128, 4),
            (Profile::Grid, _) => Self::with_stages(names!("grid"), 128, 256, 3),
            (_, 1) => Self::with_stages(names!("deep_tc"), 128, 128, 4),
            (_, 2) => Self::with_stages(names!("tall_tc"), 256, 256, 3),
            (_, _) => Self::with_stages(names!("tc"), 128, 128, 3),
        }
    }

    /// Those of kernels/matmul/matmul_tc.cu for any rows, in `bf16`.
    pub fn unaligned() -> Self {
        Self::with_stages(names!("tc_any"), 128, 128, 3)
    }

    /// A stage has 32 elements of k for each row and each column of the tile.
    fn with_stages(names: [&'static str; 3], rows: usize, threads: usize, stages: usize) -> Self {
        Self { names, tile: [rows, 128], threads, shared_bytes: stages * (rows + 128) * 32 * 2 }
    }

    /// Those of kernels/matmul/matmul_wgmma.cu.
    pub fn wgmma(launches: Launches, precision: Profile) -> Self {
        let columns = launches.matmul_wgmma_columns;
        // The stages, or the two rings of `grid`, in slots of 128 by 64 elements.
        let (names, slots) = match (precision, columns) {
            (Profile::Grid, 128) => (names!("narrow_grid_wgmma"), 8 + 6),
            (Profile::Grid, _) => (names!("grid_wgmma"), 8 + 6),
            (_, 128) => (names!("narrow_wgmma"), 12),
            (_, _) => (names!("wgmma"), 12),
        };
        // With space to align to 1,024 bytes.
        let shared_bytes = slots * 128 * 64 * 2 + 1024;
        Self { names, tile: [128, columns], threads: 384, shared_bytes }
    }
}
