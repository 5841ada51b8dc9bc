//! The passes of the codecs, as scalar code. A GPU's self-test compares with these. Updates in host
//! memory do not come here: their codec does both passes while a chunk is in the cache.

use super::Cpu;
use crate::ops::quantize::{Kernel, PARTIALS, PackCodes, Quantizer};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::View;

impl Kernel for Cpu {
    fn quantize_group_sums(
        &self,
        sums: &mut [f64],
        inp: View<'_>,
        quantizer: Quantizer,
    ) -> Result<(), OpError> {
        let inp: &[f32] = host_slice("quantize::group_sums inp", inp)?;
        for (sum, group) in sums.iter_mut().zip(inp.chunks(quantizer.group())) {
            let mut partials = [0.0; PARTIALS];
            for (i, x) in group.iter().enumerate() {
                let x = if x.is_subnormal() { 0.0 } else { f64::from(x.abs()) };
                partials[i % PARTIALS] += if quantizer == Quantizer::Sign { x } else { x * x };
            }
            *sum = partials.iter().sum();
        }
        Ok(())
    }

    fn quantize_pack(&self, codes: &mut [u8], args: PackCodes<'_>) -> Result<(), OpError> {
        let PackCodes { values, steps, quantizer } = args;
        let values: &mut [f32] = host_slice_mut("quantize::pack values", values)?;
        let per_byte = quantizer.codes_per_byte();
        let bits = 8 / per_byte;
        for (index, (byte, own)) in codes.iter_mut().zip(values.chunks_mut(per_byte)).enumerate() {
            let step = steps[index * per_byte / quantizer.group()];
            *byte = 0;
            if step == 0.0 {
                continue;
            }
            for (i, x) in own.iter_mut().enumerate() {
                let is_negative = *x <= -f32::MIN_POSITIVE;
                let is_large = quantizer == Quantizer::Int2 && x.abs() > 2.0 * step;
                let magnitude = if is_large { 3.0 * step } else { step };
                *x -= if is_negative { -magnitude } else { magnitude };
                *byte |= (u8::from(is_negative) << (bits - 1) | u8::from(is_large)) << (i * bits);
            }
        }
        Ok(())
    }
}
