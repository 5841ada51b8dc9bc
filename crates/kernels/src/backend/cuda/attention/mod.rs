//! Attention: with plain FMAs in `f32` and `bf16`, on tensor cores in `tc` and `grid`.

mod backward;
mod grid;
mod plain;
mod tensor_cores;

pub use grid::MAX_GRID_HEAD;
pub use plain::MAX_HEAD;
pub use tensor_cores::TC_HEAD_DIMS;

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
            Precision::F32 | Precision::Bf16 => self.plain_forward(args),
            Precision::Grid => grid::forward(self, args),
            Precision::Tc(core) => {
                self.expect_core("attention::forward", core)?;
                self.tc_forward(args)
            }
        }
    }

    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        match args.precision {
            Precision::F32 | Precision::Bf16 => self.plain_backward(args),
            Precision::Grid => grid::backward(self, args),
            Precision::Tc(core) => {
                self.expect_core("attention::backward", core)?;
                self.tc_backward(args)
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
        let t = self.expect_activation("attention::append qkv", args.qkv.dtype())?;
        let rows = args.cache.shape()[0];
        let width = args.cache.shape()[1];
        let row = args.qkv.shape()[1];
        let cache = self.tensor_address_mut("attention::append cache", &mut args.cache, t)?;
        let qkv = self.tensor_address("attention::append qkv", args.qkv, t)?;
        let kernel = match t {
            DType::Bf16 => "attention_append_bf16",
            _ => "attention_append_f32",
        };
        let call = self.kernel("attention::append", kernel).grid([rows, 1, 1]).block([256, 1, 1]);
        call.pointer(cache).pointer(qkv).extent(width).extent(row).launch()
    }

    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError> {
        match args.precision {
            Precision::F32 | Precision::Bf16 => self.plain_decode(args),
            Precision::Grid => grid::decode(self, args),
            Precision::Tc(core) => {
                self.expect_core("attention::decode", core)?;
                self.tc_decode(args)
            }
        }
    }
}
