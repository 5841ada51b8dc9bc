//! Gradients of RMSNorm's input, row by row. Those of its weight are in `chain` and `groups`.

use super::{NormElement, Terms};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;

pub(super) struct Rows<'a, S, E> {
    /// `(n, C)`, accumulated into.
    pub dinp: &'a mut [S],
    /// `(n, C)`.
    pub dout: &'a [E],
    /// `(n, C)`.
    pub inp: &'a [S],
    /// `(n)`.
    pub rstd: &'a [f32],
    /// `(C)`.
    pub weight: &'a [f32],
}

impl<'a, S, E> Rows<'a, S, E> {
    /// Blocks of `count` rows, in ascending order.
    pub fn blocks(self, count: usize) -> impl Iterator<Item = Self> {
        let Self { dinp, dout, inp, rstd, weight } = self;
        let elements = count * weight.len();
        let inputs = dout.chunks(elements).zip(inp.chunks(elements)).zip(rstd.chunks(count));
        dinp.chunks_mut(elements).zip(inputs).map(move |(dinp, ((dout, inp), rstd))| Self {
            dinp,
            dout,
            inp,
            rstd,
            weight,
        })
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
pub(super) unsafe fn input_gradients<V: Lanes, S: Activation, E: NormElement>(
    rows: &mut Rows<'_, S, E>,
) {
    let c = rows.weight.len();
    let weight = rows.weight.as_ptr();
    let inputs = rows.dout.chunks_exact(c).zip(rows.inp.chunks_exact(c)).zip(rows.rstd);
    for (dinp, ((dout, inp), &rstd)) in rows.dinp.chunks_exact_mut(c).zip(inputs) {
        let terms = Products { dout: dout.as_ptr(), weight, inp: inp.as_ptr() };
        // SAFETY: rows of `c` elements; the rest is this function's contract.
        unsafe {
            let dot = E::row_sum::<V>(terms, c);
            let scale = ((rstd * rstd) * rstd) * (dot / c as f32);
            input_gradient::<V, S, E>(dinp, terms, rstd, scale);
        }
    }
}

/// # Safety
/// `V`'s instruction set is available; `terms` has as many elements as `dinp`.
#[inline(always)]
unsafe fn input_gradient<V: Lanes, S: Activation, E: NormElement>(
    dinp: &mut [S],
    terms: Products<S, E>,
    rstd: f32,
    scale: f32,
) {
    let len = dinp.len();
    let dinp = dinp.as_mut_ptr();
    // SAFETY: offsets stay below `len`; the rest is this function's contract.
    unsafe {
        // -(x * scale) and x * -scale are equal.
        let rstd = V::splat(rstd);
        let minus_scale = V::splat(-scale);
        let mut i = 0;
        while i + V::LEN <= len {
            V::prefetch_ahead(terms.dout.add(i));
            V::prefetch_ahead(terms.inp.add(i));
            V::prefetch_ahead(dinp.add(i));
            let [g, x]: [V; 2] = terms.at(i);
            let d = g.fma(rstd, x.mul(minus_scale));
            S::store(S::load::<V>(dinp.add(i)).add(d), dinp.add(i));
            i += V::LEN;
        }
        let rest = len - i;
        if rest > 0 {
            let [g, x]: [V; 2] = terms.first_at(i, rest);
            let d = g.fma(rstd, x.mul(minus_scale));
            let sum = S::load_first::<V>(dinp.add(i), rest).add(d);
            S::store_first(sum, dinp.add(i), rest);
        }
    }
}

/// `(dout * weight) * inp`.
#[derive(Clone, Copy)]
struct Products<S, E> {
    dout: *const E,
    weight: *const f32,
    inp: *const S,
}

impl<V: Lanes, S: Activation, E: NormElement> Terms<V> for Products<S, E> {
    #[inline(always)]
    unsafe fn at(self, i: usize) -> [V; 2] {
        // SAFETY: by the trait's contract.
        unsafe {
            let g = E::load::<V>(self.dout.add(i)).mul(V::load(self.weight.add(i)));
            [g, S::load(self.inp.add(i))]
        }
    }
    #[inline(always)]
    unsafe fn first_at(self, i: usize, count: usize) -> [V; 2] {
        // SAFETY: by the trait's contract.
        unsafe {
            let weight = V::load_first(self.weight.add(i), count);
            let g = E::load_first::<V>(self.dout.add(i), count).mul(weight);
            [g, S::load_first(self.inp.add(i), count)]
        }
    }
}
