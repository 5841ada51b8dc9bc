//! Softmax cross-entropy. Each row is read from memory once and then stays in L2.
//!
//! In f32 the exponentials overwrite the logits until their sum is known. bf16 is too coarse for
//! that, so they are kept in a row of scratch memory.

use half::bf16;

use super::Cpu;
use super::activation::Activation;
use super::lanes::Lanes;
use super::level::at_level;
use super::math::{RowSum, exp, log};
use super::scratch::ScratchArrays;
use crate::ops::cross_entropy::{Forward, ForwardBackward, IGNORE_INDEX, Kernel};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::DType;

impl Kernel for Cpu {
    fn cross_entropy_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        match args.logits.dtype() {
            DType::Bf16 => self.cross_entropy_forward_of::<bf16>(args),
            _ => self.cross_entropy_forward_of::<f32>(args),
        }
    }

    fn cross_entropy_forward_backward(&self, args: ForwardBackward<'_>) -> Result<(), OpError> {
        match args.logits.dtype() {
            DType::Bf16 => self.cross_entropy_forward_backward_of::<bf16>(args),
            _ => self.cross_entropy_forward_backward_of::<f32>(args),
        }
    }
}

impl Cpu {
    fn cross_entropy_forward_of<E: Logit>(&self, args: Forward<'_>) -> Result<(), OpError> {
        let n = args.logits.shape()[0];
        let v = args.logits.shape()[1];
        let losses: &mut [f32] = host_slice_mut("cross_entropy::forward losses", args.losses)?;
        let logits: &[E] = host_slice("cross_entropy::forward logits", args.logits)?;
        let targets: &[u32] = host_slice("cross_entropy::forward targets", args.targets)?;
        expect_targets("cross_entropy::forward targets", targets, v)?;
        let level = self.level();
        let task = self.rows_per_task(n, v);
        let items = losses.chunks_mut(task).zip(targets.chunks(task));
        let items = items.zip(logits.chunks((task * v).max(1)));
        self.for_each(n * v, items, |((losses, targets), logits)| {
            at_level!(level, forward<E: Logit>(
                losses: &mut [f32], logits: &[E], targets: &[u32], v: usize
            ));
        });
        Ok(())
    }

    fn cross_entropy_forward_backward_of<E: Logit>(
        &self,
        args: ForwardBackward<'_>,
    ) -> Result<(), OpError> {
        let n = args.logits.shape()[0];
        let v = args.logits.shape()[1];
        let losses: &mut [f32] =
            host_slice_mut("cross_entropy::forward_backward losses", args.losses)?;
        let logits: &mut [E] =
            host_slice_mut("cross_entropy::forward_backward logits", args.logits)?;
        let targets: &[u32] = host_slice("cross_entropy::forward_backward targets", args.targets)?;
        expect_targets("cross_entropy::forward_backward targets", targets, v)?;
        let level = self.level();
        let scale = args.scale;
        let task = self.rows_per_task(n, 2 * v);
        let items = losses.chunks_mut(task).zip(targets.chunks(task));
        let items = items.zip(logits.chunks_mut((task * v).max(1)));
        self.for_each(2 * n * v, items, |((losses, targets), logits)| {
            at_level!(level, forward_backward<E: Logit>(
                losses: &mut [f32], logits: &mut [E], targets: &[u32], v: usize, scale: f32
            ));
        });
        Ok(())
    }
}

fn expect_targets(what: &'static str, targets: &[u32], vocab: usize) -> Result<(), OpError> {
    match targets.iter().position(|&t| t as usize >= vocab && t != IGNORE_INDEX) {
        None => Ok(()),
        Some(index) => Err(OpError::Token { what, index, token: targets[index], vocab }),
    }
}

/// # Safety
/// `V`'s instruction set is available; targets are below `v` or ignored.
#[inline(always)]
unsafe fn forward<V: Lanes, E: Logit>(losses: &mut [f32], logits: &[E], targets: &[u32], v: usize) {
    let rows = logits.chunks_exact(v).zip(targets);
    for (loss, (x, &target)) in losses.iter_mut().zip(rows) {
        if target == IGNORE_INDEX {
            *loss = 0.0;
            continue;
        }
        // SAFETY: rows of `v` elements; the rest is this function's contract.
        unsafe {
            let max = row_max::<V, E>(x.as_ptr(), v);
            let sum = E::sum_exp::<V>(x.as_ptr(), v, max);
            *loss = (max + log(sum)) - x[target as usize].value();
        }
    }
}

/// # Safety
/// `V`'s instruction set is available; targets are below `v` or ignored.
#[inline(always)]
unsafe fn forward_backward<V: Lanes, E: Logit>(
    losses: &mut [f32],
    logits: &mut [E],
    targets: &[u32],
    v: usize,
    scale: f32,
) {
    let mut arrays = ScratchArrays::default();
    let [terms] = arrays.split([if matches!(E::DTYPE, DType::F32) { 0 } else { v }]);
    let rows = logits.chunks_exact_mut(v).zip(targets);
    for (loss, (x, &target)) in losses.iter_mut().zip(rows) {
        if target == IGNORE_INDEX {
            *loss = 0.0;
            x.fill(E::nearest(0.0));
            continue;
        }
        let logit = x[target as usize].value();
        // SAFETY: rows of `v` elements; the rest is this function's contract.
        unsafe {
            let max = row_max::<V, E>(x.as_ptr(), v);
            let sum = E::gradients::<V>(x, terms, target as usize, max, scale);
            *loss = (max + log(sum)) - logit;
        }
    }
}

/// A type of logits: how a row is summed, and how it becomes its gradient.
///
/// # Safety
/// The contract of both methods: `V`'s instruction set is available, and rows have `len` elements.
#[allow(clippy::missing_safety_doc, reason = "the contract is on the trait")]
trait Logit: Activation {
    /// The row sum of `exp(x - max)`.
    unsafe fn sum_exp<V: Lanes>(x: *const Self, len: usize, max: f32) -> f32;
    /// The same sum. Also overwrites the row with its gradient. Unless it is f32, `terms` is
    /// scratch memory of the same length.
    unsafe fn gradients<V: Lanes>(
        x: &mut [Self],
        terms: &mut [f32],
        target: usize,
        max: f32,
        scale: f32,
    ) -> f32;
}

impl Logit for f32 {
    #[inline(always)]
    unsafe fn sum_exp<V: Lanes>(x: *const Self, len: usize, max: f32) -> f32 {
        // SAFETY: by the trait's contract.
        unsafe { sum_exp::<V, f32, 16>(x, None, len, max) }
    }
    #[inline(always)]
    unsafe fn gradients<V: Lanes>(
        x: &mut [Self],
        _: &mut [f32],
        target: usize,
        max: f32,
        scale: f32,
    ) -> f32 {
        let row = x.as_mut_ptr();
        let len = x.len();
        // SAFETY: by the trait's contract.
        let sum = unsafe {
            let sum = sum_exp::<V, f32, 16>(row, Some(row), len, max);
            multiply::<V, f32>(row, row, len, scale / sum);
            sum
        };
        x[target] -= scale;
        sum
    }
}

impl Logit for bf16 {
    #[inline(always)]
    unsafe fn sum_exp<V: Lanes>(x: *const Self, len: usize, max: f32) -> f32 {
        // SAFETY: by the trait's contract.
        unsafe { sum_exp::<V, bf16, 256>(x, None, len, max) }
    }
    #[inline(always)]
    unsafe fn gradients<V: Lanes>(
        x: &mut [Self],
        terms: &mut [f32],
        target: usize,
        max: f32,
        scale: f32,
    ) -> f32 {
        let row = x.as_mut_ptr();
        let len = x.len();
        // SAFETY: by the trait's contract.
        let sum = unsafe {
            let sum = sum_exp::<V, bf16, 256>(row, Some(terms[..len].as_mut_ptr()), len, max);
            multiply::<V, bf16>(row, terms.as_ptr(), len, scale / sum);
            sum
        };
        x[target] = bf16::nearest(terms[target] * (scale / sum) - scale);
        sum
    }
}

/// The largest of `len > 0` elements. The result is undefined, but safe, if one is NaN.
///
/// # Safety
/// `V`'s instruction set is available; `x` points to `len` elements.
#[inline(always)]
unsafe fn row_max<V: Lanes, E: Activation>(x: *const E, len: usize) -> f32 {
    // SAFETY: offsets stay below `len`; the rest is this function's contract.
    unsafe {
        let mut max = [V::splat(f32::NEG_INFINITY); 4];
        let mut i = 0;
        while i + 4 * V::LEN <= len {
            for (k, max) in max.iter_mut().enumerate() {
                *max = max.max(E::load(x.add(i + k * V::LEN)));
            }
            i += 4 * V::LEN;
        }
        let mut max = max[0].max(max[1]).max(max[2].max(max[3]));
        while i + V::LEN <= len {
            max = max.max(E::load(x.add(i)));
            i += V::LEN;
        }
        let mut max = max.max_lane();
        while i < len {
            let x = (*x.add(i)).value();
            max = if x > max { x } else { max };
            i += 1;
        }
        max
    }
}

/// The row sum of `exp(x - max)` with `8 * N` partials. If there is an `out`, the terms are written
/// to it.
///
/// # Safety
/// `V`'s instruction set is available; `x` and `out` point to `len` elements.
#[inline(always)]
unsafe fn sum_exp<V: Lanes, E: Activation, const N: usize>(
    x: *const E,
    out: Option<*mut f32>,
    len: usize,
    max: f32,
) -> f32 {
    // SAFETY: offsets stay below `len`; the rest is this function's contract.
    unsafe {
        let max = V::splat(max);
        let mut sum: RowSum<V, N> = RowSum::zero();
        let mut i = 0;
        // A constant trip count keeps a small number of partials in registers.
        while i + RowSum::<V, N>::PARTIALS <= len {
            for k in 0..RowSum::<V, N>::REGISTERS {
                let at = i + k * V::LEN;
                // The next row, whose first pass would otherwise only wait for memory.
                V::prefetch(x.wrapping_add(len).wrapping_add(at).cast());
                let e = exp(E::load::<V>(x.add(at)).sub(max));
                if let Some(out) = out {
                    e.store(out.add(at));
                }
                *sum.at(k) = sum.at(k).add(e);
            }
            i += RowSum::<V, N>::PARTIALS;
        }
        let mut k = 0;
        while i < len {
            let count = V::LEN.min(len - i);
            let whole = count == V::LEN;
            let lanes: V = if whole { E::load(x.add(i)) } else { E::load_first(x.add(i), count) };
            let e = exp(lanes.sub(max));
            let e = if whole { e } else { first_or_zero(e, count) };
            if let Some(out) = out {
                e.store_first(out.add(i), count);
            }
            *sum.at(k) = sum.at(k).add(e);
            i += count;
            k += 1;
        }
        sum.total()
    }
}

/// `x` with all lanes from `count` on set to zero.
///
/// # Safety
/// `V`'s instruction set is available; `count <= V::LEN`.
#[inline(always)]
unsafe fn first_or_zero<V: Lanes>(x: V, count: usize) -> V {
    let mut lanes = [0.0f32; MAX_LANES];
    assert!(V::LEN <= MAX_LANES);
    // SAFETY: the array has room for a whole vector; the rest is this function's contract.
    unsafe {
        x.store_first(lanes.as_mut_ptr(), count);
        V::load(lanes.as_ptr())
    }
}

/// `out = x * factor`.
///
/// # Safety
/// `V`'s instruction set is available; `out` and `x` point to `len` elements, possibly the same.
#[inline(always)]
unsafe fn multiply<V: Lanes, E: Activation>(out: *mut E, x: *const f32, len: usize, factor: f32) {
    // SAFETY: offsets stay below `len`; the rest is this function's contract.
    unsafe {
        let factor = V::splat(factor);
        let mut i = 0;
        while i + V::LEN <= len {
            E::store(V::load(x.add(i)).mul(factor), out.add(i));
            i += V::LEN;
        }
        let rest = len - i;
        E::store_first(V::load_first(x.add(i), rest).mul(factor), out.add(i), rest);
    }
}

/// Number of lanes of the widest vector.
const MAX_LANES: usize = 16;
