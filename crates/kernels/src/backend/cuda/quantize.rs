//! The passes of the codecs: one thread per partial sum, then one per byte of codes.

use super::Cuda;
use crate::ops::OpError;
use crate::ops::quantize::{Kernel, PARTIALS, PackCodes, Quantizer};
use crate::tensor::{DType, View};

impl Kernel for Cuda {
    fn quantize_group_sums(
        &self,
        sums: &mut [f64],
        inp: View<'_>,
        quantizer: Quantizer,
    ) -> Result<(), OpError> {
        const OP: &str = "quantize::group_sums";
        let count = inp.shape().len();
        let inp = self.tensor_address("quantize::group_sums inp", inp, DType::F32)?;
        let kernel = match quantizer {
            Quantizer::Sign => "quantize_group_sums_sign",
            Quantizer::Int2 => "quantize_group_sums_int2",
        };
        self.with_scratch(OP, size_of_val(sums), |at| {
            let call = self.kernel(OP, kernel).threads(sums.len() * PARTIALS, THREADS);
            call.pointer(at).pointer(inp).count(count).launch()?;
            let read = self.device.read(bytemuck::cast_slice_mut(sums), at);
            read.map_err(|error| self.op_error(OP, error))
        })
    }

    fn quantize_pack(&self, codes: &mut [u8], args: PackCodes<'_>) -> Result<(), OpError> {
        const OP: &str = "quantize::pack";
        let PackCodes { mut values, steps, quantizer } = args;
        let count = values.shape().len();
        let values = self.tensor_address_mut("quantize::pack values", &mut values, DType::F32)?;
        let kernel = match quantizer {
            Quantizer::Sign => "quantize_pack_sign",
            Quantizer::Int2 => "quantize_pack_int2",
        };
        let codes_bytes = codes.len().next_multiple_of(256);
        self.with_scratch(OP, codes_bytes + size_of_val(steps), |at| {
            let failed = |error| self.op_error(OP, error);
            let steps_at = at.plus(codes_bytes);
            self.device.write(steps_at, bytemuck::cast_slice(steps)).map_err(failed)?;
            let call = self.kernel(OP, kernel).threads(codes.len(), THREADS);
            call.pointer(at).pointer(values).pointer(steps_at).count(count).launch()?;
            self.device.read(codes, at).map_err(failed)
        })
    }
}

/// `THREADS` of kernels/codecs/quantize.cu.
const THREADS: usize = 128;
