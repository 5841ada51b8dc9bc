//! A bitwise deterministic FFT.
//!
//! FFT crates select their algorithm by CPU features, so their results differ between machines.

use std::ops::{Add, Mul, Sub};

/// A complex number.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Complex {
    /// The real part.
    pub re: f64,
    /// The imaginary part.
    pub im: f64,
}

impl Complex {
    /// The absolute value.
    pub fn abs(self) -> f64 {
        libm::sqrt(self.re * self.re + self.im * self.im)
    }
}

impl Add for Complex {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { re: self.re + other.re, im: self.im + other.im }
    }
}

impl Sub for Complex {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { re: self.re - other.re, im: self.im - other.im }
    }
}

impl Mul for Complex {
    type Output = Self;

    fn mul(self, other: Self) -> Self {
        Self {
            re: self.re * other.re - self.im * other.im,
            im: self.re * other.im + self.im * other.re,
        }
    }
}

impl Mul<f64> for Complex {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self { re: self.re * factor, im: self.im * factor }
    }
}

/// The transform for one length, a power of two.
#[derive(Debug)]
pub struct Fourier {
    /// `exp(-2 pi i k / length)` for the first half of the circle.
    roots: Vec<Complex>,
}

impl Fourier {
    /// Prepares the transform of `length` values.
    pub fn new(length: usize) -> Self {
        assert!(length.is_power_of_two(), "the length is a power of two");
        let root = |k| {
            let (sin, cos) = libm::sincos(std::f64::consts::TAU * k as f64 / length as f64);
            Complex { re: cos, im: -sin }
        };
        Self { roots: (0..length / 2).map(root).collect() }
    }

    /// An upper bound on the error of each result, relative to the input's L1 norm: each pass
    /// rounds a product, a sum and a root of unity.
    pub fn rounding(length: usize) -> f64 {
        5.0 * f64::EPSILON * f64::from(length.ilog2())
    }

    /// The frequency at a place of the transform, from `-length / 2` on. The places are in
    /// bit-reversed order.
    pub fn frequency(place: usize, length: usize) -> i64 {
        let frequency = (place.reverse_bits() >> (usize::BITS - length.ilog2())) as i64;
        if frequency < length as i64 / 2 { frequency } else { frequency - length as i64 }
    }

    /// Transforms `values` in place. [`frequency`](Self::frequency) gives the order of the results.
    pub fn forward(&self, values: &mut [Complex]) {
        let mut half = values.len() / 2;
        while half > 0 {
            let stride = self.roots.len() / half;
            for block in values.chunks_exact_mut(2 * half) {
                let (left, right) = block.split_at_mut(half);
                for (k, (a, b)) in left.iter_mut().zip(right).enumerate() {
                    (*a, *b) = (*a + *b, (*a - *b) * self.roots[k * stride]);
                }
            }
            half /= 2;
        }
    }

    /// The inverse of [`forward`](Self::forward), scaled by the number of values.
    pub fn backward(&self, values: &mut [Complex]) {
        let mut half = 1;
        while half < values.len() {
            let stride = self.roots.len() / half;
            for block in values.chunks_exact_mut(2 * half) {
                let (left, right) = block.split_at_mut(half);
                for (k, (a, b)) in left.iter_mut().zip(right).enumerate() {
                    let root = self.roots[k * stride];
                    let turned = *b * Complex { re: root.re, im: -root.im };
                    (*a, *b) = (*a + turned, *a - turned);
                }
            }
            half *= 2;
        }
    }
}
