//! Attention on tensor cores, in `bf16` and `grid`.

mod backward;
mod decode;
mod grid;
mod tensor_cores;
mod tiles;

pub use grid::{MAX_GRID_HEAD, backward_scratch, forward_scratch};
pub use tensor_cores::BF16_HEAD_DIMS;
use tiles::Tiles;

use super::Cuda;
use crate::ops::attention::{Backward, Decode, Forward, Kernel};
use crate::ops::{DeviceType, OpError, OperandFormat, Profile};

impl Kernel for Cuda {
    fn attention_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        forward(self, Tiles::of_sequences(args.extents), args)
    }

    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        backward(self, Tiles::of_sequences(args.extents), args)
    }

    fn attention_forward_varlen(
        &self,
        args: Forward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        self.with_document_tiles("attention::forward", lengths, |it| forward(self, it, args))
    }

    fn attention_backward_varlen(
        &self,
        args: Backward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        self.with_document_tiles("attention::backward", lengths, |it| backward(self, it, args))
    }

    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError> {
        decode::decode(self, args)
    }
}

fn forward(cuda: &Cuda, tiles: Tiles, args: Forward<'_>) -> Result<(), OpError> {
    match operand_format("attention::forward", args.precision)? {
        OperandFormat::Plain => cuda.bf16_forward(tiles, args),
        OperandFormat::Grid => grid::forward(cuda, tiles, args),
    }
}

fn backward(cuda: &Cuda, tiles: Tiles, args: Backward<'_>) -> Result<(), OpError> {
    match operand_format("attention::backward", args.precision)? {
        OperandFormat::Plain => cuda.bf16_backward(tiles, args),
        OperandFormat::Grid => grid::backward(cuda, tiles, args),
    }
}

/// That of `precision`, if GPUs compute it.
fn operand_format(what: &'static str, precision: Profile) -> Result<OperandFormat, OpError> {
    let format = precision.runs_on(DeviceType::Gpu).then(|| precision.operand_format());
    format.ok_or(OpError::Unsupported { what, precision })
}
