//! Means and dot products of updates, in f64 with a fixed summation order.

use rayon::prelude::*;

/// Mean of each element over `updates`, summed in their order. All updates have the same length.
pub(super) fn mean(updates: &[&[f32]]) -> Vec<f64> {
    let elements = updates.first().map_or(0, |u| u.len());
    let n = updates.len() as f64;
    let mut out = vec![0.0f64; elements];
    out.par_chunks_mut(BLOCK).enumerate().for_each(|(block, out)| {
        let first = block * BLOCK;
        for update in updates {
            let update = &update[first..first + out.len()];
            out.iter_mut().zip(update).for_each(|(sum, &u)| *sum += f64::from(u));
        }
        out.iter_mut().for_each(|sum| *sum /= n);
    });
    out
}

/// The root mean square; 0 without elements.
pub(super) fn rms(values: &[f32]) -> f64 {
    let squares = sum(values.len(), |i| f64::from(values[i]) * f64::from(values[i]));
    (squares / values.len().max(1) as f64).sqrt()
}

/// Sum of `term(i)` over the elements: one sum for each block of [`BLOCK`] elements, then the sum
/// of these.
pub(super) fn sum(elements: usize, term: impl Fn(usize) -> f64 + Sync) -> f64 {
    let block = |b: usize| {
        let end = elements.min((b + 1) * BLOCK);
        (b * BLOCK..end).fold(0.0, |sum, i| sum + term(i))
    };
    let blocks: Vec<f64> = (0..elements.div_ceil(BLOCK)).into_par_iter().map(block).collect();
    blocks.into_iter().fold(0.0, |sum, b| sum + b)
}

/// The nearest finite f32. Overflow gives the largest value, and NaN gives zero.
pub(super) fn narrow(x: f64) -> f32 {
    if x.is_nan() { 0.0 } else { x.clamp(f64::from(f32::MIN), f64::from(f32::MAX)) as f32 }
}

/// Number of elements in a block.
const BLOCK: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_those_of_plain_loops() {
        for elements in [0, 1, 5, BLOCK - 1, BLOCK, 2 * BLOCK + 3] {
            let of = |k: usize| (0..elements).map(|i| ((i * k) % 17) as f32 - 7.5).collect();
            let updates: Vec<Vec<f32>> = [1, 3, 5].map(of).to_vec();
            let updates: Vec<&[f32]> = updates.iter().map(Vec::as_slice).collect();
            let (mean, mut squares) = (mean(&updates), 0.0);
            for i in 0..elements {
                let column = updates.iter().map(|u| f64::from(u[i]));
                let m = column.sum::<f64>() / 3.0;
                assert!((mean[i] - m).abs() < 1e-12);
                squares += f64::from(updates[1][i]).powi(2);
            }
            assert!((rms(updates[1]) - (squares / elements.max(1) as f64).sqrt()).abs() < 1e-9);
        }
        assert!(mean(&[]).is_empty());
    }

    #[test]
    fn what_no_f32_can_hold_is_made_finite() {
        assert_eq!(narrow(1e300), f32::MAX);
        assert_eq!(narrow(f64::NEG_INFINITY), f32::MIN);
        assert_eq!(narrow(f64::NAN), 0.0);
        assert_eq!(narrow(0.1), 0.1f32);
    }
}
