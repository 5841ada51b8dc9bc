//! The exponent fields of an operand, which the kernel needs besides the f32 values.

use super::lanes::TensorCoreLanes;

/// Writes the fields of one row of a left operand, each twice in a word. Returns the largest.
///
/// # Safety
/// `V`'s instruction set is available; both slices have `count` elements, a multiple of 16.
#[inline(always)]
pub(super) unsafe fn row_fields<V: TensorCoreLanes>(
    data: *const f32,
    fields: *mut u32,
    count: usize,
) -> u32 {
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

/// Writes the fields of a panel `(count, 2·LEN)` of a right operand. Returns the largest.
///
/// # Safety
/// `V`'s instruction set is available; `data` has `count * 2·LEN` elements, `fields` half as many.
#[inline(always)]
pub(super) unsafe fn panel_fields<V: TensorCoreLanes>(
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
