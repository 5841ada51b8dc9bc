//! LoRA in f64, where a model with an adapter is the model with the weights `W + s · B · A`.

use neuroshard_model::{BlockParams, Dims, Params};

use super::neurollm::Matrix;

/// The weights of the same model without an adapter.
pub fn merge(dims: &Dims, mut w: Params<Matrix>) -> Params<Matrix> {
    for block in &mut w.blocks {
        let factors = std::mem::take(&mut block.lora);
        for_each_term(dims, block, &factors, |weight, scale, (a, ri), (b, or)| {
            *weight += scale * factors[a][ri] * factors[b][or];
        });
    }
    w
}

/// The gradients of a block's `factors`, from those of its merged weights.
pub fn backward(dims: &Dims, factors: &[Matrix], mut dmerged: BlockParams<Matrix>) -> Vec<Matrix> {
    let mut grads = Vec::from_iter(factors.iter().map(|it| Matrix::zeros(it.rows, it.cols)));
    for_each_term(dims, &mut dmerged, factors, |dweight, scale, (a, ri), (b, or)| {
        grads[a][ri] += scale * *dweight * factors[b][or];
        grads[b][or] += scale * *dweight * factors[a][ri];
    });
    grads
}

/// A factor, and a row and a column of it.
type Element = (usize, (usize, usize));

/// Visits each product of an element of A and one of B, with the weight that it is added to.
fn for_each_term(
    dims: &Dims,
    w: &mut BlockParams<Matrix>,
    factors: &[Matrix],
    mut visit: impl FnMut(&mut f64, f64, Element, Element),
) {
    let lora = dims.lora.unwrap();
    let scale = lora.alpha / lora.rank as f64;
    for (weight, a, all_b) in [
        (&mut w.qkv, 0, 1..4),
        (&mut w.attn_out, 4, 5..6),
        (&mut w.ffn_in, 6, 7..9),
        (&mut w.ffn_out, 9, 10..11),
    ] {
        let rows = all_b.flat_map(|b| (0..factors[b].rows).map(move |o| (b, o)));
        for (row, (b, o)) in rows.enumerate() {
            for r in 0..lora.rank {
                let a_row = (b - a - 1) * lora.rank + r;
                for i in 0..weight.cols {
                    visit(&mut weight[(row, i)], scale, (a, (a_row, i)), (b, (o, r)));
                }
            }
        }
    }
}
