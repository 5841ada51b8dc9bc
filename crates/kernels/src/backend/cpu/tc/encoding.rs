//! Per-operand metadata that the kernel needs besides the f32 values, written once by the producer.

#[cfg(target_arch = "x86_64")]
use super::amx;
use super::lanes::TensorCoreLanes;
use crate::backend::cpu::level::SimdLevel;
use crate::ops::TensorCore;

/// The content of the `fields` of a factor.
#[derive(Clone, Copy)]
pub(super) enum Encoding {
    /// The exponent fields, for the tensor cores of GPUs.
    Exponents,
    /// The numbers as pairs of bf16, for the tiles of this level. They take the first half of the
    /// words of a row.
    #[cfg(target_arch = "x86_64")]
    Tiles(SimdLevel),
    /// Nothing, for FMAs.
    Empty,
}

impl Encoding {
    /// What the kernel for `core` reads at `level`.
    pub fn new(core: TensorCore, level: SimdLevel) -> Self {
        match level {
            _ if core.fraction_bits().is_some() => Self::Exponents,
            // A panel must be as wide as two tiles.
            #[cfg(target_arch = "x86_64")]
            _ if amx::has_tiles(level) && level.lanes() == 16 => Self::Tiles(level),
            _ => Self::Empty,
        }
    }

    /// Encodes one row of a left factor, or a piece of it. Returns the largest exponent field, if
    /// these are needed.
    ///
    /// # Safety
    /// `V`'s instruction set is available; both have `count` elements, a multiple of
    /// [`TensorCore::step`].
    #[inline(always)]
    pub unsafe fn row<V: TensorCoreLanes>(
        self,
        data: *const f32,
        fields: *mut u32,
        count: usize,
    ) -> u32 {
        match self {
            // SAFETY: by this function's contract.
            Self::Exponents => return unsafe { row_fields::<V>(data, fields, count) },
            // SAFETY: by this function's contract.
            #[cfg(target_arch = "x86_64")]
            Self::Tiles(level) => unsafe { amx::chains::pack_row::<V>(level, data, fields, count) },
            Self::Empty => {}
        }
        0
    }

    /// Encodes a panel `(count, 2·LEN)` of a right factor. Returns the largest exponent field, if
    /// these are needed.
    ///
    /// # Safety
    /// `V`'s instruction set is available; `data` has `count * 2·LEN` elements, `fields` half as
    /// many; `count` is a multiple of [`TensorCore::step`].
    #[inline(always)]
    pub unsafe fn panel<V: TensorCoreLanes>(
        self,
        data: *const f32,
        fields: *mut u32,
        count: usize,
    ) -> u32 {
        match self {
            // SAFETY: by this function's contract.
            Self::Exponents => return unsafe { panel_fields::<V>(data, fields, count) },
            // SAFETY: by this function's contract.
            #[cfg(target_arch = "x86_64")]
            Self::Tiles(level) => unsafe {
                amx::chains::pack_panel::<V>(level, data, fields, count)
            },
            Self::Empty => {}
        }
        0
    }
}

/// Writes the fields of one row of a left factor, each twice in a word. Returns the largest.
///
/// # Safety
/// `V`'s instruction set is available; both slices have `count` elements, a multiple of 16.
#[inline(always)]
unsafe fn row_fields<V: TensorCoreLanes>(data: *const f32, fields: *mut u32, count: usize) -> u32 {
    // SAFETY: whole vectors below `count`.
    unsafe {
        let mut largest = V::splat_int(0);
        for i in (0..count).step_by(V::LEN) {
            let x = V::load(data.add(i));
            let pairs = V::pack_fields(x, x);
            V::store_int(pairs, fields.add(i));
            largest = V::max_pairs(largest, pairs);
        }
        largest_of::<V>(largest)
    }
}

/// Writes the fields of a panel `(count, 2·LEN)` of a right factor. Returns the largest.
///
/// # Safety
/// `V`'s instruction set is available; `data` has `count * 2·LEN` elements, `fields` half as many.
#[inline(always)]
unsafe fn panel_fields<V: TensorCoreLanes>(
    data: *const f32,
    fields: *mut u32,
    count: usize,
) -> u32 {
    // SAFETY: lines below `count`.
    unsafe {
        let mut largest = V::splat_int(0);
        for k in 0..count {
            let line = data.add(k * 2 * V::LEN);
            let pairs = V::pack_fields(V::load(line), V::load(line.add(V::LEN)));
            V::store_int(pairs, fields.add(k * V::LEN));
            largest = V::max_pairs(largest, pairs);
        }
        largest_of::<V>(largest)
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn largest_of<V: TensorCoreLanes>(pairs: V::Int) -> u32 {
    let mut words = [0; 16];
    // SAFETY: the array holds the widest vector.
    unsafe { V::store_int(pairs, words.as_mut_ptr()) };
    words.iter().fold(0, |m: u32, w| m.max(w >> 16).max(w & 0xffff))
}
