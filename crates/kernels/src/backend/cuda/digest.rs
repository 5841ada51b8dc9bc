//! BLAKE3 subtrees: one block per subtree, one thread per chunk. Checksums: one atomic per warp.

use super::Cuda;
use super::device::{Arg, DeviceAddress};
use crate::ops::OpError;
use crate::ops::digest::{Checksum, Kernel, Subtrees};
use crate::tensor::DType;

impl Kernel for Cuda {
    fn digest_subtrees(&self, args: Subtrees<'_>) -> Result<(), OpError> {
        let Subtrees { values, inp, key, offset } = args;
        if values.is_empty() {
            return Ok(());
        }
        let from = self.tensor_address("digest::subtrees inp", inp, inp.dtype())?;
        self.digest_at("digest::subtrees", from, values, key, offset)
    }

    fn digest_checksum(&self, args: Checksum<'_>) -> Result<(), OpError> {
        let Checksum { mut sum, inp, as_bf16 } = args;
        let sum = self.tensor_address_mut("digest::add_checksum sum", &mut sum, DType::U32)?;
        let from = self.tensor_address("digest::add_checksum inp", inp, inp.dtype())?;
        let kernel = match (inp.dtype(), as_bf16) {
            (DType::Bf16, _) => "digest_checksum_bf16",
            (_, true) => "digest_checksum_rounded",
            (_, false) => "digest_checksum_f32",
        };
        let blocks = inp.size_bytes().div_ceil(CHECKSUM_BYTES);
        let call = self.kernel("digest::add_checksum", kernel).grid([blocks, 1, 1]);
        call.block([128, 1, 1]).pointer(sum).pointer(from).count(inp.shape().len()).launch()
    }
}

impl Cuda {
    /// The chaining values of the subtrees that begin at `from`. `op` is for errors.
    pub(super) fn digest_at(
        &self,
        op: &'static str,
        from: DeviceAddress,
        values: &mut [[u8; 32]],
        key: &[u8; 32],
        offset: u64,
    ) -> Result<(), OpError> {
        let out: &mut [u8] = values.as_flattened_mut();
        self.with_scratch(op, out.len(), |at| {
            let blocks = out.len() / 32;
            let call = self.kernel(op, "digest_subtrees").grid([blocks, 1, 1]);
            let mut call = call.block([128, 1, 1]).pointer(at).pointer(from);
            for word in key.as_chunks::<8>().0 {
                call = call.arg(Arg::U64(u64::from_le_bytes(*word)));
            }
            call.arg(Arg::U64(offset / 1024)).launch()?;
            self.device.read(out, at).map_err(|error| self.op_error(op, error))
        })
    }
}

/// The input of one block, as in kernels/checks/digest.cu.
const CHECKSUM_BYTES: usize = 32768;
