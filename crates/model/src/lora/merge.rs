//! Merges an adapter into the weights, for exports and for training that starts from the result.

use half::{bf16, f16};
use neuroshard_kernels::ops::Profile;
use rayon::prelude::*;

use super::tokens::{add_token_deltas, round_weight};
use super::{AdaptedMatrix, LORA_FACTORS};
use crate::Dims;

/// How much of an adapter is lost when the merged weights are rounded.
///
/// The share that is kept is the projection of the rounded weights' change onto the exact change.
/// So rounding noise does not count, and changes that are rounded back to the old weight do.
#[derive(Clone, Copy, Debug, Default)]
pub struct MergeLoss {
    /// The dot products of the exact change with itself, with that in bf16, and with that in f16.
    products: [f64; 3],
}

impl MergeLoss {
    /// The percentage that rounding to bf16 loses, if it is noticeable.
    pub fn percent_in_bf16(&self) -> Option<f64> {
        self.percent(self.products[1])
    }

    /// The same for f16.
    pub fn percent_in_f16(&self) -> Option<f64> {
        self.percent(self.products[2])
    }

    fn percent(&self, kept: f64) -> Option<f64> {
        Some(100.0 * (1.0 - kept / self.products[0])).filter(|lost| *lost > NOTICEABLE_PERCENT)
    }

    fn record(&mut self, weight: f32, change: f32) {
        let sum = weight + change;
        let in_bf16 = bf16::from_f32(sum).to_f32() - bf16::from_f32(weight).to_f32();
        let in_f16 = f16::from_f32(sum).to_f32() - f16::from_f32(weight).to_f32();
        self.add([change, in_bf16, in_f16].map(|it| f64::from(it) * f64::from(change)));
    }

    fn add(&mut self, products: [f64; 3]) {
        for (sum, product) in self.products.iter_mut().zip(products) {
            *sum += product;
        }
    }
}

/// Adds the adapter, in f32, to the base model's weight `name` as `precision` reads it. `read`
/// supplies a tensor of the adapter by name. Without LoRA this does nothing.
///
/// # Errors
/// Those of `read`.
pub fn merge_adapter<E>(
    dims: &Dims,
    precision: Profile,
    name: &str,
    values: &mut [f32],
    loss: &mut MergeLoss,
    read: impl Fn(&str, &mut [f32]) -> Result<(), E>,
) -> Result<(), E> {
    let (Some(lora), Some((block, weight))) = (dims.lora, name.rsplit_once('.')) else {
        return add_token_deltas(dims, precision, name, values, read);
    };
    let shapes = dims.factor_shapes();
    let factor = |index: usize| {
        let mut values = vec![0.0; shapes[index].iter().product()];
        read(&format!("{block}.{}", LORA_FACTORS[index]), &mut values).map(|()| values)
    };
    for AdaptedMatrix { matrix, a, a_rows, b } in AdaptedMatrix::all(dims) {
        if matrix.weight.name() != weight {
            continue;
        }
        let columns = matrix.columns;
        let a = &factor(a)?[a_rows.start * columns..a_rows.end * columns];
        let b = factor(b)?;
        let merge_row = |(row, b): (&mut [f32], &[f32])| {
            let mut changes = vec![0.0; columns];
            for (a, b) in a.chunks(columns).zip(b) {
                let scaled = lora.scale() * b;
                for (change, a) in changes.iter_mut().zip(a) {
                    *change += scaled * a;
                }
            }
            let mut loss = MergeLoss::default();
            for (value, change) in row.iter_mut().zip(changes) {
                *value = round_weight(precision, *value);
                loss.record(*value, change);
                *value += change;
            }
            loss
        };
        let rows = values[matrix.rows.start * columns..].par_chunks_mut(columns);
        for of_row in rows.zip(b.par_chunks(lora.rank)).map(merge_row).collect::<Vec<_>>() {
            loss.add(of_row.products);
        }
    }
    Ok(())
}

const NOTICEABLE_PERCENT: f64 = 3.0;
