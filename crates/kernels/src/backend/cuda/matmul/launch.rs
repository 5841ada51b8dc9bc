//! From the shape of a matmul and a GPU to its kernel.

use crate::backend::cuda::blocks::{self, Tile};
use crate::backend::cuda::device::CudaDevice;
use crate::backend::tuning::Launches;
use crate::ops::OperandFormat::{self, Grid, Plain};
use crate::ops::operand::Product;

/// All that the choice of a kernel may know about a matmul.
#[derive(Clone, Copy)]
pub(super) struct MatmulShape {
    pub product: Product,
    /// M, N and K.
    pub extents: [usize; 3],
    pub format: OperandFormat,
    /// Whether the rows of both operands consist of whole runs of 16 bytes.
    pub is_aligned: bool,
}

/// A kernel that computes a tile of outputs in each block.
pub(super) struct MatmulLaunch {
    pub kernel: &'static str,
    pub tile: Tile,
    pub loads: Loads,
}

/// How a kernel is given its operands.
pub(super) enum Loads {
    Pointers,
    TensorMaps,
}

pub(super) fn choose(shape: MatmulShape, gpu: &dyn CudaDevice, params: Launches) -> MatmulLaunch {
    macro_rules! kernel {
        ($suffix:literal, $tile:ident, $loads:ident) => {{
            let kernel = match shape.product {
                Product::Forward(_) => concat!("matmul_forward_", $suffix),
                Product::BackwardInput => concat!("matmul_backward_input_", $suffix),
                Product::BackwardWeight(_) => concat!("matmul_backward_weight_", $suffix),
            };
            MatmulLaunch { kernel, tile: blocks::$tile, loads: Loads::$loads }
        }};
    }
    // Rounded operands are padded, so only plain ones can be unaligned.
    if !shape.is_aligned {
        return kernel!("tc_any", MMA, Pointers);
    }
    // A tensor map cannot describe an empty matrix.
    if gpu.has_warp_groups() && params.matmul_wgmma != 0 && !shape.extents.contains(&0) {
        let is_narrow = params.matmul_wgmma_columns == blocks::NARROW_WGMMA.columns;
        return match (shape.format, is_narrow) {
            (Grid, true) => kernel!("narrow_grid_wgmma", NARROW_GRID_WGMMA, TensorMaps),
            (Grid, false) => kernel!("grid_wgmma", GRID_WGMMA, TensorMaps),
            (Plain, true) => kernel!("narrow_wgmma", NARROW_WGMMA, TensorMaps),
            (Plain, false) => kernel!("wgmma", WGMMA, TensorMaps),
        };
    }
    match (shape.format, params.matmul_mma_tile) {
        (Grid, 1) => kernel!("deep_grid", DEEP_GRID_MMA, Pointers),
        (Grid, 2) => kernel!("short_grid", SHORT_GRID_MMA, Pointers),
        (Grid, _) => kernel!("grid", GRID_MMA, Pointers),
        (Plain, 1) => kernel!("deep_tc", DEEP_MMA, Pointers),
        (Plain, 2) => kernel!("tall_tc", TALL_MMA, Pointers),
        (Plain, _) => kernel!("tc", MMA, Pointers),
    }
}
