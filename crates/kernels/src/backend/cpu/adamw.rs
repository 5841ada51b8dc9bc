//! Fused single-pass AdamW. It moves seven f32 per element, plus two bytes for a bf16 copy.

use std::sync::atomic::{AtomicU64, Ordering};

use half::bf16;

use super::Cpu;
use super::digest::{add_to_sum, total_u64};
use super::lanes::Lanes;
use super::level::at_level;
use crate::ops::adamw::{Kernel, RunningChecksum, Scalars, Tensors};
use crate::ops::digest::host_checksum;
use crate::ops::{OpError, host_slice, host_slice_mut};

impl Kernel for Cpu {
    fn adamw_update(
        &self,
        tensors: &mut [Tensors<'_>],
        scalars: &Scalars,
        checksum: Option<RunningChecksum<'_>>,
    ) -> Result<(), OpError> {
        let len = tensors.iter().map(|t| t.param.shape().len()).sum::<usize>();
        let task = self.rows_per_task(len.div_ceil(CHUNK), CHUNK) * CHUNK;
        let mut parts = Vec::new();
        for tensor in tensors {
            let param: &mut [f32] = host_slice_mut("adamw::update param", tensor.param.reborrow())?;
            let m: &mut [f32] = host_slice_mut("adamw::update m", tensor.m.reborrow())?;
            let v: &mut [f32] = host_slice_mut("adamw::update v", tensor.v.reborrow())?;
            let grad: &[f32] = host_slice("adamw::update grad", tensor.grad)?;
            let copy = tensor.copy.as_mut().map(|copy| copy.reborrow());
            let copy =
                copy.map(|copy| host_slice_mut::<bf16>("adamw::update copy", copy)).transpose()?;
            let mut copies = copy.map(|copy| copy.chunks_mut(task));
            let items = param.chunks_mut(task).zip(m.chunks_mut(task));
            let items = items.zip(v.chunks_mut(task).zip(grad.chunks(task)));
            for ((param, m), (v, grad)) in items {
                let copy = copies.as_mut().and_then(Iterator::next);
                parts.push(Part { param, m, v, grad, copy, decay: tensor.decay });
            }
        }
        let level = self.level();
        let counted = Counted {
            weights: checksum.as_ref().is_some_and(|it| it.has_weights),
            moments: checksum.as_ref().is_some_and(|it| it.has_moments),
        };
        let total = AtomicU64::new(0);
        self.for_each(len, parts.into_iter(), |mut part| {
            let part = &mut part;
            let change = at_level!(
                level,
                update(part: &mut Part<'_>, scalars: &Scalars, counted: Counted) -> u64
            );
            total.fetch_add(change, Ordering::Relaxed);
        });
        checksum.map_or(Ok(()), |it| add_to_sum(it.sum, total.into_inner()))
    }
}

struct Part<'a> {
    param: &'a mut [f32],
    m: &'a mut [f32],
    v: &'a mut [f32],
    grad: &'a [f32],
    copy: Option<&'a mut [bf16]>,
    decay: f32,
}

/// Which tensors are part of the checksum.
#[derive(Clone, Copy)]
struct Counted {
    weights: bool,
    moments: bool,
}

impl Counted {
    #[inline(always)]
    fn checksum(self, param: &[f32], m: &[f32], v: &[f32]) -> u64 {
        let mut sum = if self.weights { host_checksum(param) } else { 0 };
        if self.moments {
            sum = sum.wrapping_add(host_checksum(m)).wrapping_add(host_checksum(v));
        }
        sum
    }
}

/// Returns the change of the checksum.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn update<V: Lanes>(part: &mut Part<'_>, scalars: &Scalars, counted: Counted) -> u64 {
    let len = part.param.len();
    assert!(part.m.len() == len && part.v.len() == len && part.grad.len() == len, "one shape");
    assert!(part.copy.as_ref().is_none_or(|copy| copy.len() == len), "one shape");
    let state = [part.param.as_mut_ptr(), part.m.as_mut_ptr(), part.v.as_mut_ptr()];
    let is_counted = [counted.weights, counted.moments, counted.moments];
    let grad = part.grad.as_ptr();
    let copy = part.copy.as_mut().map(|copy| copy.as_mut_ptr());
    // SAFETY: all arrays have `len` elements; the rest is this function's contract.
    unsafe {
        let all = Broadcast::<V>::new(scalars, part.decay);
        let mut before = V::splat(0.0);
        let mut after = V::splat(0.0);
        // One loop for everything, so that its arithmetic overlaps the wait for memory.
        for vector in 0..len / V::LEN {
            let i = vector.wrapping_mul(V::LEN);
            let at = [state[0].wrapping_add(i), state[1].wrapping_add(i), state[2].wrapping_add(i)];
            let old = [V::load(at[0]), V::load(at[1]), V::load(at[2])];
            let new = all.step(old, V::load(grad.wrapping_add(i)));
            V::prefetch_ahead(grad.wrapping_add(i));
            #[allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]
            for k in 0..3 {
                V::prefetch_ahead(at[k]);
                new[k].store(at[k]);
                if is_counted[k] {
                    before = before.add_squares_u64(old[k]);
                    after = after.add_squares_u64(new[k]);
                }
            }
            if let Some(copy) = copy {
                V::prefetch_ahead(copy.wrapping_add(i));
                new[0].store_bf16(copy.wrapping_add(i));
            }
        }
        let change = total_u64(after).wrapping_sub(total_u64(before));
        change.wrapping_add(update_rest(part, &all, counted))
    }
}

/// [`update`] for the elements after the last whole vector.
///
/// # Safety
/// `V`'s instruction set is available, and all arrays of `part` have one length.
#[inline(always)]
unsafe fn update_rest<V: Lanes>(part: &mut Part<'_>, all: &Broadcast<V>, counted: Counted) -> u64 {
    let rest = part.param.len() % V::LEN;
    let first = part.param.len() - rest;
    let param = &mut part.param[first..];
    let m = &mut part.m[first..];
    let v = &mut part.v[first..];
    let before = counted.checksum(param, m, v);
    // SAFETY: `rest` elements of each array; otherwise by this function's contract.
    unsafe {
        let old = [
            V::load_first(param.as_ptr(), rest),
            V::load_first(m.as_ptr(), rest),
            V::load_first(v.as_ptr(), rest),
        ];
        let [new, new_m, new_v] = all.step(old, V::load_first(part.grad[first..].as_ptr(), rest));
        new.store_first(param.as_mut_ptr(), rest);
        new_m.store_first(m.as_mut_ptr(), rest);
        new_v.store_first(v.as_mut_ptr(), rest);
        if let Some(copy) = &mut part.copy {
            new.store_bf16_first(copy[first..].as_mut_ptr(), rest);
        }
    }
    counted.checksum(param, m, v).wrapping_sub(before)
}

/// The scalars, broadcast to all lanes.
struct Broadcast<V> {
    grad_scale: V,
    beta1: V,
    one_minus_beta1: V,
    beta2: V,
    one_minus_beta2: V,
    minus_step_size: V,
    inv_sqrt_bias2: V,
    eps: V,
    decay: V,
}

impl<V: Lanes> Broadcast<V> {
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    unsafe fn new(scalars: &Scalars, decay: f32) -> Self {
        // SAFETY: by this function's contract.
        unsafe {
            Self {
                grad_scale: V::splat(scalars.grad_scale),
                beta1: V::splat(scalars.beta1),
                one_minus_beta1: V::splat(scalars.one_minus_beta1),
                beta2: V::splat(scalars.beta2),
                one_minus_beta2: V::splat(scalars.one_minus_beta2),
                minus_step_size: V::splat(-scalars.step_size),
                inv_sqrt_bias2: V::splat(scalars.inv_sqrt_bias2),
                eps: V::splat(scalars.eps),
                decay: V::splat(decay),
            }
        }
    }

    /// The new weight and moments.
    ///
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    unsafe fn step(&self, [param, m, v]: [V; 3], grad: V) -> [V; 3] {
        // SAFETY: by this function's contract.
        unsafe {
            let g = grad.mul(self.grad_scale);
            let m = self.beta1.fma(m, self.one_minus_beta1.mul(g));
            let v = self.beta2.fma(v, self.one_minus_beta2.mul(g).mul(g));
            let denom = v.sqrt().mul(self.inv_sqrt_bias2).add(self.eps);
            let param = self.minus_step_size.fma(m.div(denom), param.mul(self.decay));
            [param, m, v]
        }
    }
}

/// Tasks are multiples of this: whole cache lines and whole pages.
const CHUNK: usize = 1024;
