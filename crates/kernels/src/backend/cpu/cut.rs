//! Cuts. Rounding packs and unpacks each group, in loops that the compiler vectorizes.

use half::bf16;

use super::Cpu;
use super::activation::Activation;
use crate::ops::cut::{GROUP, HEADER_BYTES, Kernel, packed_bytes};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::{DType, View, ViewMut};

impl Kernel for Cpu {
    fn cut_round(&self, x: ViewMut<'_>) -> Result<(), OpError> {
        match x.dtype() {
            DType::Bf16 => self.round_groups::<bf16>(x),
            _ => self.round_groups::<f32>(x),
        }
    }

    fn cut_pack(&self, packed: &mut [u8], inp: View<'_>) -> Result<(), OpError> {
        pack(packed, inp)
    }

    fn cut_unpack(&self, out: ViewMut<'_>, packed: &[u8]) -> Result<(), OpError> {
        unpack(out, packed)
    }
}

impl Cpu {
    fn round_groups<E: Activation>(&self, x: ViewMut<'_>) -> Result<(), OpError> {
        let rows = x.shape()[0];
        let width = x.shape()[1].max(1);
        let x: &mut [E] = host_slice_mut("cut::round x", x)?;
        self.for_each(x.len(), x.chunks_mut(self.rows_per_task(rows, width) * width), |rows| {
            let mut buffer = [0; HEADER_BYTES + GROUP];
            for group in rows.chunks_mut(width).flat_map(|row| row.chunks_mut(GROUP)) {
                let packed = &mut buffer[..HEADER_BYTES + group.len()];
                pack_group(packed, group);
                unpack_group(group, packed);
            }
        });
        Ok(())
    }
}

/// [`Kernel::cut_pack`] on the calling thread, for all backends.
pub(in crate::backend) fn pack(packed: &mut [u8], inp: View<'_>) -> Result<(), OpError> {
    fn typed<E: Activation>(packed: &mut [u8], inp: View<'_>) -> Result<(), OpError> {
        let width = inp.shape()[1].max(1);
        let inp = host_slice::<E>("cut::pack inp", inp)?;
        for (packed, row) in packed.chunks_mut(packed_bytes(1, width)).zip(inp.chunks(width)) {
            let groups = packed.chunks_mut(HEADER_BYTES + GROUP).zip(row.chunks(GROUP));
            groups.for_each(|(packed, group)| pack_group(packed, group));
        }
        Ok(())
    }
    if inp.dtype() == DType::Bf16 { typed::<bf16>(packed, inp) } else { typed::<f32>(packed, inp) }
}

/// [`Kernel::cut_unpack`] on the calling thread, for all backends.
pub(in crate::backend) fn unpack(out: ViewMut<'_>, packed: &[u8]) -> Result<(), OpError> {
    fn typed<E: Activation>(out: ViewMut<'_>, packed: &[u8]) -> Result<(), OpError> {
        let width = out.shape()[1].max(1);
        let out = host_slice_mut::<E>("cut::unpack out", out)?;
        for (row, packed) in out.chunks_mut(width).zip(packed.chunks(packed_bytes(1, width))) {
            let groups = row.chunks_mut(GROUP).zip(packed.chunks(HEADER_BYTES + GROUP));
            groups.for_each(|(group, packed)| unpack_group(group, packed));
        }
        Ok(())
    }
    if out.dtype() == DType::Bf16 { typed::<bf16>(out, packed) } else { typed::<f32>(out, packed) }
}

fn pack_group<E: Activation>(packed: &mut [u8], group: &[E]) {
    // As integers, magnitudes have the same order, with NaN above infinity.
    let mut magnitudes = [0; GROUP];
    magnitudes.iter_mut().zip(group).for_each(|(bits, x)| *bits = x.value().abs().to_bits());
    let max = |magnitudes: &[u32; GROUP]| magnitudes.iter().fold(0, |max, bits| max.max(*bits));
    let largest = max(&magnitudes);
    let index = magnitudes.iter().position(|bits| *bits == largest).unwrap_or(0);
    magnitudes[index] = 0;
    let scale = bf16::nearest(f32::from_bits(max(&magnitudes)));
    let factor = if scale.value() < MIN_SCALE { 0.0 } else { MAX_CODE / scale.value() };
    let (header, codes) = packed.split_at_mut(HEADER_BYTES);
    for (code, x) in codes.iter_mut().zip(group) {
        *code = (x.value() * factor + ROUNDING_SHIFT).to_bits() as u8;
    }
    let [low, high] = bf16::nearest(group[index].value()).to_le_bytes();
    let [scale_low, scale_high] = scale.to_le_bytes();
    header.copy_from_slice(&[scale_low, scale_high, index as u8, high]);
    codes[index] = low;
}

fn unpack_group<E: Activation>(group: &mut [E], packed: &[u8]) {
    let (header, codes) = packed.split_at(HEADER_BYTES);
    let scale = bf16::from_le_bytes([header[0], header[1]]);
    let index = usize::from(header[2]);
    let largest = codes.get(index).map(|low| bf16::from_le_bytes([*low, header[3]]).value());
    let Some(largest) = largest.filter(|largest| largest.is_finite()) else {
        return group.fill(E::nearest(NAN));
    };
    for (x, code) in group.iter_mut().zip(codes) {
        *x = E::nearest(f32::from(*code as i8) / MAX_CODE * scale.value());
    }
    // A negative zero would not survive a second rounding.
    group[index] = E::nearest(largest + 0.0);
}

const MAX_CODE: f32 = 127.0;
/// 2^-100. With smaller scales all codes are zero, so that no product overflows or is subnormal.
const MIN_SCALE: f32 = f32::from_bits(27 << 23);
/// 1.5 · 2^23. Adding it leaves the nearest integer in the low bits, with ties to even.
const ROUNDING_SHIFT: f32 = 12_582_912.0;
/// The NaN that all devices keep when they round it to bf16.
const NAN: f32 = f32::from_bits(0x7fff_0000);
