//! Attention on tensor cores, in `bf16` and `grid`.

mod backward;
mod grid;
mod tensor_cores;

pub use grid::MAX_GRID_HEAD;
pub use tensor_cores::BF16_HEAD_DIMS;

use super::Cuda;
use crate::ops::attention::{Append, Backward, Decode, Forward, Kernel};
use crate::ops::{OpError, Precision};
use crate::tensor::DType;

impl Cuda {
    /// The same device with the `mma.sync` kernels of attention, which give the same bits. Those
    /// for warpgroups would upload a tensor map for each document in each layer.
    fn without_attention_wgmma(&self) -> Self {
        let mut cuda = self.clone();
        cuda.launches.attention_wgmma = 0;
        cuda
    }
}

impl Kernel for Cuda {
    fn attention_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        match args.precision {
            Precision::Bf16 => self.bf16_forward(args),
            Precision::Grid => grid::forward(self, args),
            precision @ Precision::F32 => {
                Err(OpError::Unsupported { what: "attention::forward", precision })
            }
        }
    }

    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        match args.precision {
            Precision::Bf16 => self.bf16_backward(args),
            Precision::Grid => grid::backward(self, args),
            precision @ Precision::F32 => {
                Err(OpError::Unsupported { what: "attention::backward", precision })
            }
        }
    }

    fn attention_forward_varlen(
        &self,
        args: Forward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        let cuda = self.without_attention_wgmma();
        args.each(lengths, |one| cuda.attention_forward(one))
    }

    fn attention_backward_varlen(
        &self,
        args: Backward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        let cuda = self.without_attention_wgmma();
        args.each(lengths, |one| cuda.attention_backward(one))
    }

    fn attention_append(&self, mut args: Append<'_>) -> Result<(), OpError> {
        let rows = args.cache.shape()[0];
        let width = args.cache.shape()[1];
        let row = args.qkv.shape()[1];
        let cache =
            self.tensor_address_mut("attention::append cache", &mut args.cache, DType::Bf16)?;
        let qkv = self.tensor_address("attention::append qkv", args.qkv, DType::Bf16)?;
        let call = self.kernel("attention::append", "attention_append_bf16");
        let call = call.grid([rows, 1, 1]).block([256, 1, 1]);
        call.pointer(cache).pointer(qkv).extent(width).extent(row).launch()
    }

    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError> {
        match args.precision {
            Precision::Bf16 => self.bf16_decode(args),
            Precision::Grid => grid::decode(self, args),
            precision @ Precision::F32 => {
                Err(OpError::Unsupported { what: "attention::decode", precision })
            }
        }
    }
}
