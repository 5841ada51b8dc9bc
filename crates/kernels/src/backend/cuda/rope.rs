//! Rotary position embedding: one warp per row.

use super::Cuda;
use super::launch::WARP;
use crate::ops::OpError;
use crate::ops::rope::{Direction, Kernel, Rotate};
use crate::tensor::DType;

impl Kernel for Cuda {
    fn rope_rotate(&self, mut args: Rotate<'_>) -> Result<(), OpError> {
        let rows = args.x.shape()[0];
        let width = args.x.shape()[1];
        let half = args.cos.shape()[1];
        self.kernel("rope::rotate", "rope_rotate_bf16")
            .warps(rows, self.launches.rope_threads / WARP)
            .pointer(self.tensor_address_mut("rope::rotate x", &mut args.x, DType::Bf16)?)
            .pointer(self.tensor_address("rope::rotate cos", args.cos, DType::F32)?)
            .pointer(self.tensor_address("rope::rotate sin", args.sin, DType::F32)?)
            .extent(rows)
            .extent(args.heads)
            .extent(half)
            .extent(width)
            .extent(args.seq_len)
            .extent(args.first_position)
            .f32(if args.direction == Direction::Forward { 1.0 } else { -1.0 })
            .launch()
    }
}
