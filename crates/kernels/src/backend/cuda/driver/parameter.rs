//! The arguments of a launch, as the driver reads them.

use std::ffi::c_void;

use cudarc::driver::sys;

use super::calls;
use super::context::Context;
use crate::backend::cuda::device::{Arg, CudaError, Matrix};

/// Space for any argument. The largest is a tensor map, which must be aligned to 64 bytes.
#[repr(C, align(64))]
pub(super) struct Parameter([u64; 16]);

impl Parameter {
    pub fn new(context: &Context, arg: &Arg) -> Result<Self, CudaError> {
        let mut value = Self([0; 16]);
        match arg {
            Arg::TensorMap(matrix) => encode_tensor_map(context, matrix, &mut value)?,
            _ => value.0[0] = arg.word(),
        }
        Ok(value)
    }
}

/// Describes bf16 matrices to Hopper's tensor memory accelerator, with boxes of 64 by 64 elements
/// swizzled by 128 bytes. Elements outside of a matrix are zeros.
fn encode_tensor_map(
    context: &Context,
    matrix: &Matrix,
    map: &mut Parameter,
) -> Result<(), CudaError> {
    let [columns, rows, count] = [matrix.columns, matrix.rows, matrix.count].map(|x| x as u64);
    let extents = [columns, rows, count];
    let strides = [columns * 2, rows * columns * 2];
    let boxes = [64u32, 64, 1];
    let steps = [1u32; 3];
    // SAFETY: `map` has the size and alignment of a `CUtensorMap`. The arrays have as many elements
    // as a map of three dimensions needs. The address is only stored.
    let made = unsafe {
        calls::cuTensorMapEncodeTiled(
            (&raw mut *map).cast(),
            sys::CUtensorMapDataType::CU_TENSOR_MAP_DATA_TYPE_BFLOAT16,
            3,
            matrix.address.0 as *mut c_void,
            extents.as_ptr(),
            strides.as_ptr(),
            boxes.as_ptr(),
            steps.as_ptr(),
            sys::CUtensorMapInterleave::CU_TENSOR_MAP_INTERLEAVE_NONE,
            sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_128B,
            sys::CUtensorMapL2promotion::CU_TENSOR_MAP_L2_PROMOTION_L2_256B,
            sys::CUtensorMapFloatOOBfill::CU_TENSOR_MAP_FLOAT_OOB_FILL_NONE,
        )
    };
    made.map_err(|e| context.error("cuTensorMapEncodeTiled", e))
}
