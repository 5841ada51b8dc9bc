//! A slice of an operation's result can be recomputed bitwise from slices of its operands.
//!
//! A dispute thus reduces to one small operation, which the judge checks by running the portable
//! kernels on the slices.

use std::ops::Range;

use half::bf16;
use neuroshard_kernels::ops::{
    Profile, adamw, attention, cross_entropy, embedding, matmul, norm, rmsnorm, rope, swiglu,
};
use neuroshard_kernels::tensor::{View, ViewMut};

use crate::*;

#[derive(Clone)]
struct Matrix<E> {
    data: Vec<E>,
    rows: usize,
    width: usize,
}

impl<E: Number> Matrix<E> {
    /// Values of many magnitudes; they vary with `period`.
    fn new(rows: usize, width: usize, period: usize) -> Self {
        Self { data: near(paint(rows * width, period)), rows, width }
    }

    /// An output buffer for an operation to overwrite.
    fn unset(rows: usize, width: usize) -> Self {
        Self { data: vec![E::NAN; rows * width], rows, width }
    }

    fn cut(&self, rows: Range<usize>, columns: Range<usize>) -> Self {
        let lines = self.data.chunks(self.width).skip(rows.start).take(rows.len());
        let data = lines.flat_map(|line| line[columns.clone()].iter().copied()).collect();
        Self { data, rows: rows.len(), width: columns.len() }
    }

    fn rows(&self, rows: Range<usize>) -> Self {
        self.cut(rows, 0..self.width)
    }

    fn columns(&self, columns: Range<usize>) -> Self {
        self.cut(0..self.rows, columns)
    }

    fn view(&self) -> View<'_> {
        View::from_slice(&self.data, &[self.rows, self.width])
    }

    fn view_mut(&mut self) -> ViewMut<'_> {
        ViewMut::from_slice(&mut self.data, &[self.rows, self.width])
    }

    /// Checks that `part` is bitwise equal to these rows and columns.
    #[track_caller]
    fn assert_has(&self, part: &Self, rows: Range<usize>, columns: Range<usize>) {
        assert_bits("slice", &as_f32(&part.data), &as_f32(&self.cut(rows, columns).data));
    }
}

/// The machine that has computed the whole operation, and the judge.
fn machines() -> [Cpu; 2] {
    [Cpu::new(SimdLevel::best(), 2).unwrap(), Cpu::new(SimdLevel::PORTABLE, 1).unwrap()]
}

const ROWS: Range<usize> = 11..30;
const COLUMNS: Range<usize> = 3..40;

fn matmuls<E: Number>(precision: Profile) {
    let [whole, judge] = machines();
    let n = 61;
    let inner = 70;
    let outer = 90;
    let inp = Matrix::<E>::new(n, inner, 251);
    let weight = Matrix::new(outer, inner, 241);
    let dout = Matrix::new(n, outer, 239);
    let forward = |cpu: &Cpu, inp: &Matrix<E>, weight: &Matrix<E>| {
        let mut out = Matrix::<E>::unset(inp.rows, weight.rows);
        let inp = inp.view();
        let weight = weight.view();
        matmul::forward(cpu, matmul::Forward { out: out.view_mut(), inp, weight, precision })
            .unwrap();
        out
    };
    let part = forward(&judge, &inp.rows(ROWS), &weight.rows(COLUMNS));
    forward(&whole, &inp, &weight).assert_has(&part, ROWS, COLUMNS);

    let backward_input = |cpu: &Cpu, dout: &Matrix<E>, weight: &Matrix<E>| {
        let mut dinp = Matrix::<E>::unset(dout.rows, weight.width);
        let args = matmul::BackwardInput {
            dinp: dinp.view_mut(),
            dout: dout.view(),
            weight: weight.view(),
            precision,
        };
        matmul::backward_input(cpu, args).unwrap();
        dinp
    };
    let part = backward_input(&judge, &dout.rows(ROWS), &weight.columns(COLUMNS));
    backward_input(&whole, &dout, &weight).assert_has(&part, ROWS, COLUMNS);

    let before = Matrix::<f32>::new(outer, inner, 233);
    let backward_weight = |cpu: &Cpu, dout: &Matrix<E>, inp: &Matrix<E>, before: &Matrix<f32>| {
        let mut dweight = before.clone();
        let args = matmul::BackwardWeight {
            dweight: dweight.view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            precision,
            start: matmul::AccumulatorInit::Existing,
        };
        matmul::backward_weight(cpu, args).unwrap();
        dweight
    };
    let parts = (dout.columns(ROWS), inp.columns(COLUMNS), before.cut(ROWS, COLUMNS));
    let part = backward_weight(&judge, &parts.0, &parts.1, &parts.2);
    backward_weight(&whole, &dout, &inp, &before).assert_has(&part, ROWS, COLUMNS);
}

/// One sequence, and the query heads that share a key head.
fn attention_of_a_group<E: Number>(precision: Profile) {
    let [whole, judge] = machines();
    let all = attention::Extents { sequences: 2, seq_len: 34, heads: 6, kv_heads: 2, head_dim: 16 };
    let one = attention::Extents { sequences: 1, heads: 3, kv_heads: 1, ..all };
    let t = all.seq_len;
    let d = all.head_dim;
    let qkv = Matrix::<E>::new(2 * t, 10 * d, 251);
    let dout = Matrix::<E>::new(2 * t, 6 * d, 241);
    let run = |cpu: &Cpu, e: attention::Extents, qkv: &Matrix<E>, dout: &Matrix<E>| {
        let mut out = dout.clone();
        let mut dqkv = qkv.clone();
        let mut lse = nans(e.sequences * e.heads * t);
        let shape = [e.sequences, e.heads, t];
        let args = attention::Forward {
            out: out.view_mut(),
            lse: ViewMut::from_slice(&mut lse, &shape),
            qkv: qkv.view(),
            extents: e,
            precision,
        };
        attention::forward(cpu, args).unwrap();
        let args = attention::Backward {
            dqkv: dqkv.view_mut(),
            dout: dout.view(),
            out: out.view(),
            lse: View::from_slice(&lse, &shape),
            qkv: qkv.view(),
            extents: e,
            precision,
        };
        attention::backward(cpu, args).unwrap();
        (out, dqkv)
    };
    // The second sequence, and its second key head.
    let rows = t..2 * t;
    let heads = 3 * d..6 * d;
    let group = |x: &Matrix<E>| {
        let parts = [heads.clone(), 7 * d..8 * d, 9 * d..10 * d].map(|c| x.cut(rows.clone(), c));
        let lines =
            (0..t).flat_map(|row| parts.iter().flat_map(move |p| p.rows(row..row + 1).data));
        Matrix { data: lines.collect(), rows: t, width: 5 * d }
    };
    let (out, dqkv) = run(&whole, all, &qkv, &dout);
    let part = run(&judge, one, &group(&qkv), &dout.cut(rows.clone(), heads.clone()));
    out.assert_has(&part.0, rows.clone(), heads.clone());
    group(&dqkv).assert_has(&part.1, 0..t, 0..5 * d);
}

/// Operations on rows, and on elements.
fn rows<E: Number>() {
    let [whole, judge] = machines();
    let n = 41;
    let c = 130;
    let x = Matrix::<E>::new(n, c, 251);
    let residual = Matrix::<E>::new(n, c, 241);
    let weight: Vec<f32> = paint(c, 31);
    let norm = |cpu: &Cpu, x: &Matrix<E>, residual: &Matrix<E>| {
        let mut out = x.clone();
        let mut sum = x.clone();
        let mut rstd = nans(x.rows);
        let args = rmsnorm::ForwardResidual {
            out: out.view_mut(),
            rstd: ViewMut::from_slice(&mut rstd, &[x.rows]),
            sum: sum.view_mut(),
            residual: residual.view(),
            inp: x.view(),
            weight: View::from_slice(&weight, &[c]),
            eps: 1e-5,
        };
        rmsnorm::forward_residual(cpu, args).unwrap();
        (out, sum, rstd)
    };
    let (out, sum, rstd) = norm(&whole, &x, &residual);
    let part = norm(&judge, &x.rows(ROWS), &residual.rows(ROWS));
    out.assert_has(&part.0, ROWS, 0..c);
    sum.assert_has(&part.1, ROWS, 0..c);
    assert_bits("rstd", &part.2, &rstd[ROWS]);

    // The gradient of the weight needs all rows, but only its own columns.
    let norm_backward =
        |cpu: &Cpu, dout: &Matrix<E>, inp: &Matrix<E>, weight: &[f32], rstd: &[f32]| {
            let mut dinp = dout.clone();
            let mut dweight = vec![0.25; inp.width];
            let args = rmsnorm::Backward {
                dinp: dinp.view_mut(),
                dweight: ViewMut::from_slice(&mut dweight, &[inp.width]),
                dout: dout.view(),
                inp: inp.view(),
                weight: View::from_slice(weight, &[inp.width]),
                rstd: View::from_slice(rstd, &[inp.rows]),
            };
            rmsnorm::backward(cpu, args).unwrap();
            (dinp, dweight)
        };
    let (dinp, dweight) = norm_backward(&whole, &residual, &sum, &weight, &rstd);
    let part = norm_backward(&judge, &residual.rows(ROWS), &sum.rows(ROWS), &weight, &rstd[ROWS]);
    dinp.assert_has(&part.0, ROWS, 0..c);
    let columns = (residual.columns(COLUMNS), sum.columns(COLUMNS));
    let part = norm_backward(&judge, &columns.0, &columns.1, &weight[COLUMNS], &rstd);
    assert_bits("dweight", &part.1, &dweight[COLUMNS]);

    let gates = Matrix::<E>::new(n, 2 * c, 239);
    let swiglu = |cpu: &Cpu, dout: &Matrix<E>, inp: &Matrix<E>| {
        let mut out = dout.clone();
        let mut dinp = inp.clone();
        swiglu::forward(cpu, swiglu::Forward { out: out.view_mut(), inp: inp.view() }).unwrap();
        let args = swiglu::Backward { dinp: dinp.view_mut(), dout: dout.view(), inp: inp.view() };
        swiglu::backward(cpu, args).unwrap();
        (out, dinp)
    };
    let (out, dinp) = swiglu(&whole, &x, &gates);
    let part = swiglu(&judge, &x.rows(ROWS), &gates.rows(ROWS));
    out.assert_has(&part.0, ROWS, 0..c);
    dinp.assert_has(&part.1, ROWS, 0..2 * c);

    let targets: Vec<u32> = (0..n as u32).map(|i| i * 37 % c as u32).collect();
    let entropy = |cpu: &Cpu, logits: &Matrix<E>, targets: &[u32]| {
        let mut logits = logits.clone();
        let mut losses = nans(targets.len());
        let args = cross_entropy::ForwardBackward {
            losses: ViewMut::from_slice(&mut losses, &[targets.len()]),
            logits: logits.view_mut(),
            targets: View::from_slice(targets, &[targets.len()]),
            scale: 1.0 / 41.0,
        };
        cross_entropy::forward_backward(cpu, args).unwrap();
        (logits, losses)
    };
    let (gradients, losses) = entropy(&whole, &x, &targets);
    let part = entropy(&judge, &x.rows(ROWS), &targets[ROWS]);
    gradients.assert_has(&part.0, ROWS, 0..c);
    assert_bits("losses", &part.1, &losses[ROWS]);

    // The gradients of some tokens of the vocabulary come from the rows that have them.
    let embedding = |cpu: &Cpu, tokens: &[u32], dout: &Matrix<E>, vocab: usize| {
        let mut dtable = Matrix::<f32>::new(vocab, c, 7).clone();
        dtable.data.fill(0.5);
        let tokens = View::from_slice(tokens, &[tokens.len()]);
        let args = embedding::Backward { dtable: dtable.view_mut(), tokens, dout: dout.view() };
        embedding::backward(cpu, args).unwrap();
        dtable
    };
    let tokens: Vec<u32> = (0..n as u32).map(|i| i * i % 17).collect();
    let some: Vec<usize> = (0..n).filter(|&i| (4..9).contains(&tokens[i])).collect();
    let mine: Vec<u32> = some.iter().map(|&i| tokens[i] - 4).collect();
    let data = some.iter().flat_map(|&i| x.rows(i..i + 1).data).collect();
    let part = embedding(&judge, &mine, &Matrix { data, rows: some.len(), width: c }, 5);
    embedding(&whole, &tokens, &x, 17).assert_has(&part, 4..9, 0..c);

    // RoPE depends on the row's position.
    let angles = |shift: usize| Matrix::<f32>::new(n, 16, 61 + shift);
    let rotate = |cpu: &Cpu, x: &Matrix<E>, first_position: usize| {
        let positions = first_position..first_position + x.rows;
        let mut x = x.clone();
        let cos = angles(0);
        let sin = angles(6);
        let args = rope::Rotate {
            x: x.view_mut(),
            cos: cos.view(),
            sin: sin.view(),
            heads: 4,
            positions: &[positions],
            direction: rope::Direction::Forward,
        };
        rope::rotate(cpu, args).unwrap();
        x
    };
    rotate(&whole, &x, 0).assert_has(&rotate(&judge, &x.rows(ROWS), ROWS.start), ROWS, 0..c);
}

#[test]
fn slices_of_matmuls_and_attention_are_bitwise_identical() {
    matmuls::<f32>(Profile::F32);
    attention_of_a_group::<f32>(Profile::F32);
    matmuls::<bf16>(Profile::Grid);
    attention_of_a_group::<bf16>(Profile::Grid);
}

#[test]
fn slices_of_rows_are_bitwise_identical() {
    rows::<f32>();
    rows::<bf16>();
}

#[test]
fn slices_of_an_update_and_of_a_norm_are_bitwise_identical() {
    let [whole, judge] = machines();
    let n = 3 * norm::BLOCK + 17;
    let [grad, param, m, v] = [251, 241, 239, 233].map(|period| paint(n, period));
    let v: Vec<f32> = v.iter().map(|x| x.abs()).collect();
    let scalars = adamw::Scalars {
        grad_scale: 0.5,
        beta1: 0.9,
        one_minus_beta1: 0.1,
        beta2: 0.95,
        one_minus_beta2: 0.05,
        step_size: 1e-2,
        inv_sqrt_bias2: 1.5,
        eps: 1e-8,
    };
    let update = |cpu: &Cpu, range: Range<usize>| {
        let mut state = [&param, &m, &v].map(|x| x[range.clone()].to_vec());
        let [param, m, v] = &mut state;
        let shape = [range.len()];
        let tensors = adamw::Tensors {
            param: ViewMut::from_slice(param, &shape),
            m: ViewMut::from_slice(m, &shape),
            v: ViewMut::from_slice(v, &shape),
            grad: View::from_slice(&grad[range], &shape),
            copy: None,
            decay: 0.999,
        };
        adamw::update(cpu, &mut [tensors], scalars).unwrap();
        state
    };
    let part = update(&judge, 1001..2002);
    for (part, all) in part.iter().zip(update(&whole, 0..n)) {
        assert_bits("update", part, &all[1001..2002]);
    }
    let sums = |cpu: &Cpu, x: &[f32]| {
        let mut sums = nans(x.len().div_ceil(norm::BLOCK));
        norm::block_sums(cpu, &mut sums, &[View::from_slice(x, &[x.len()])]).unwrap();
        sums
    };
    let part = sums(&judge, &grad[norm::BLOCK..3 * norm::BLOCK]);
    assert_bits("norm", &part, &sums(&whole, &grad)[1..3]);
}
