//! Attention with document masking. The documents run in parallel, because one of them keeps only
//! as many threads busy as it has key/value heads.

use rayon::prelude::*;

use crate::backend::cpu::Cpu;
use crate::ops::OpError;
use crate::ops::attention::{Backward, Forward, Kernel, document_rows};
use crate::tensor::ViewMut;

pub(super) fn forward(cpu: &Cpu, args: Forward<'_>, lengths: &[usize]) -> Result<(), OpError> {
    let Forward { out, lse, qkv, extents: e, precision } = args;
    let outs = split_rows("attention::forward out", out, lengths)?;
    let lses = split_rows("attention::forward lse", lse.reshape(&[e.rows(), e.heads]), lengths)?;
    let mut tasks = Vec::new();
    for ((rows, out), lse) in document_rows(lengths).zip(outs).zip(lses) {
        let lse = lse.reshape(&[1, e.heads, rows.len()]);
        let extents = e.single(rows.len());
        tasks.push(Forward { out, lse, qkv: qkv.rows(rows), extents, precision });
    }
    cpu.run(|| tasks.into_par_iter().with_max_len(1).try_for_each(|it| cpu.attention_forward(it)))
}

pub(super) fn backward(cpu: &Cpu, args: Backward<'_>, lengths: &[usize]) -> Result<(), OpError> {
    let Backward { dqkv, dout, out, lse, qkv, extents: e, precision } = args;
    let gradients = split_rows("attention::backward dqkv", dqkv, lengths)?;
    let lse = lse.reshape(&[e.rows(), e.heads]);
    let mut tasks = Vec::new();
    for (rows, dqkv) in document_rows(lengths).zip(gradients) {
        let [dout, out, lse, qkv] = [dout, out, lse, qkv].map(|all| all.rows(rows.clone()));
        let lse = lse.reshape(&[1, e.heads, rows.len()]);
        let extents = e.single(rows.len());
        tasks.push(Backward { dqkv, dout, out, lse, qkv, extents, precision });
    }
    cpu.run(|| tasks.into_par_iter().with_max_len(1).try_for_each(|it| cpu.attention_backward(it)))
}

/// Consecutive parts of a matrix, with these numbers of rows.
fn split_rows<'a>(
    what: &'static str,
    mut rest: ViewMut<'a>,
    lengths: &[usize],
) -> Result<Vec<ViewMut<'a>>, OpError> {
    let dtype = rest.dtype();
    let mut parts = Vec::new();
    for &length in lengths {
        let on_device = OpError::DTypeOrDevice { what, want: dtype, got: dtype };
        let (part, others) = rest.split_host_rows(length).ok_or(on_device)?;
        parts.push(part);
        rest = others;
    }
    Ok(parts)
}
