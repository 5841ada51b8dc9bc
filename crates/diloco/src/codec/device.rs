//! Encodes slabs in the memory of a device, with the bytes and residuals of [`encode_slab`].

use neuroshard_kernels::ops::quantize::{self, PackCodes, Quantizer};
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::ViewMut;

use super::{BLOCK, CHUNK, Codec, Packing, check_finite, encode_slab, int2, sign};

/// The blocks of the slab `values`, which is f32 and in the memory of `kernels`. Each value becomes
/// its residual. `None` if one is not finite; then none changes.
pub fn encode_tensor(
    kernels: &dyn Kernels,
    codec: &dyn Codec,
    mut values: ViewMut<'_>,
) -> Result<Option<Vec<u8>>, OpError> {
    if let Some(values) = values.reborrow().host() {
        return Ok(encode_on_host(codec, values));
    }
    match codec.packing() {
        Some(Packing::Int2) => encode_on_device(kernels, codec, Quantizer::Int2, values),
        Some(Packing::Sign) => encode_on_device(kernels, codec, Quantizer::Sign, values),
        // These blocks are as large as the values, so a kernel would save little.
        None => {
            let mut host = elementwise::to_host(kernels, values.as_view())?;
            let blocks = encode_on_host(codec, host.host_mut());
            elementwise::copy(kernels, values, host.view())?;
            Ok(blocks)
        }
    }
}

fn encode_on_host(codec: &dyn Codec, values: &mut [f32]) -> Option<Vec<u8>> {
    check_finite(values, 0).ok()?;
    let mut blocks = Vec::new();
    encode_slab(codec, values, &mut blocks);
    Some(blocks)
}

/// The device passes over the elements twice. In between, the host chooses the step sizes.
fn encode_on_device(
    kernels: &dyn Kernels,
    codec: &dyn Codec,
    quantizer: Quantizer,
    values: ViewMut<'_>,
) -> Result<Option<Vec<u8>>, OpError> {
    let len = values.shape().len();
    let sums = quantize::group_sums(kernels, values.as_view(), quantizer)?;
    if !sums.iter().all(|sum| sum.is_finite()) {
        return Ok(None);
    }
    let mut blocks = Vec::with_capacity(codec.max_bytes(len) + 4 * len.div_ceil(BLOCK));
    let mut steps = vec![0.0; sums.len()];
    let mut code_offsets = Vec::new();
    let groups = CHUNK / quantizer.group();
    let per_byte = quantizer.codes_per_byte();
    for (chunk, (sums, steps)) in sums.chunks(groups).zip(steps.chunks_mut(groups)).enumerate() {
        let left = len - chunk * CHUNK;
        if (chunk * CHUNK).is_multiple_of(BLOCK) {
            blocks.extend((codec.max_bytes(left.min(BLOCK)) as u32).to_le_bytes());
        }
        let elements = left.min(CHUNK);
        match quantizer {
            Quantizer::Int2 => {
                int2::encode_steps(int2::STEP_PER_RMS, sums, elements, steps, &mut blocks)
            }
            Quantizer::Sign => steps[0] = sign::encode_step(sums[0], elements, &mut blocks),
        }
        code_offsets.push(blocks.len());
        blocks.resize(blocks.len() + elements.div_ceil(per_byte), 0);
    }
    let codes = quantize::pack(kernels, PackCodes { values, steps: &steps, quantizer })?;
    for (offset, codes) in code_offsets.into_iter().zip(codes.chunks(CHUNK / per_byte)) {
        blocks[offset..][..codes.len()].copy_from_slice(codes);
    }
    Ok(Some(blocks))
}

const _: () = assert!(Quantizer::Int2.group() == int2::RUN && Quantizer::Sign.group() == CHUNK);
