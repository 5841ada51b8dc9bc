//! AdamW.

use half::bf16;
use neuroshard_kernels::ops::OpError;
use neuroshard_kernels::ops::adamw::*;
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::*;

const SCALARS: Scalars = Scalars {
    grad_scale: 0.7,
    beta1: 0.9,
    one_minus_beta1: 0.1,
    beta2: 0.95,
    one_minus_beta2: 0.05,
    step_size: 1.3e-3,
    inv_sqrt_bias2: 1.7,
    eps: 1e-8,
};

const DECAY: f32 = 0.9999;

/// Weights, first moments, second moments.
type State = [Vec<f32>; 3];

fn start(n: usize) -> (State, Vec<f32>) {
    let v = paint(n, 241).into_iter().map(|x| x * x).collect();
    ([paint(n, 251), paint(n, 239), v], paint_wild(n, 233, 1e6))
}

fn naive([param, m, v]: &mut State, grad: &[f32], s: &Scalars) {
    naive_decaying([param, m, v], grad, s, DECAY);
}

fn naive_decaying([param, m, v]: [&mut Vec<f32>; 3], grad: &[f32], s: &Scalars, decay: f32) {
    for i in 0..grad.len() {
        let g = grad[i] * s.grad_scale;
        m[i] = s.beta1.mul_add(m[i], s.one_minus_beta1 * g);
        v[i] = s.beta2.mul_add(v[i], (s.one_minus_beta2 * g) * g);
        let denom = v[i].sqrt() * s.inv_sqrt_bias2 + s.eps;
        param[i] = (-s.step_size).mul_add(m[i] / denom, param[i] * decay);
    }
}

fn tensors<'a>([param, m, v]: &'a mut State, grad: &'a [f32]) -> Tensors<'a> {
    let shape = [grad.len()];
    Tensors {
        param: ViewMut::from_slice(param, &shape),
        m: ViewMut::from_slice(m, &shape),
        v: ViewMut::from_slice(v, &shape),
        grad: View::from_slice(grad, &shape),
        copy: None,
        decay: DECAY,
    }
}

fn run(cpu: &Cpu, state: &mut State, grad: &[f32]) -> Result<(), OpError> {
    update(cpu, &mut [tensors(state, grad)], SCALARS)
}

#[test]
fn steps_match_the_contract() {
    for n in SHAPES.iter().map(|(rows, columns)| rows * columns) {
        let (before, grad) = start(n);
        let mut want = before.clone();
        naive(&mut want, &grad, &SCALARS);
        naive(&mut want, &grad, &SCALARS);
        each_cpu(|cpu, name| {
            let mut state = before.clone();
            run(cpu, &mut state, &grad).unwrap();
            run(cpu, &mut state, &grad).unwrap();
            for (what, (got, want)) in ["param", "m", "v"].iter().zip(state.iter().zip(&want)) {
                assert_bits(&format!("{what}, {n}, {name}"), got, want);
            }
        });
    }
}

#[test]
fn step_matches_the_paper() {
    let n = 1031;
    let ([param, m, v], grad) = start(n);
    let mut state = [param.clone(), m.clone(), v.clone()];
    naive(&mut state, &grad, &SCALARS);
    let wide = |x: f32| f64::from(x);
    let mut exact_m = Vec::new();
    let mut exact_v = Vec::new();
    let exact: Vec<f64> = (0..n)
        .map(|i| {
            let g = wide(grad[i]) * wide(SCALARS.grad_scale);
            let m = wide(SCALARS.beta1) * wide(m[i]) + wide(SCALARS.one_minus_beta1) * g;
            let v = wide(SCALARS.beta2) * wide(v[i]) + wide(SCALARS.one_minus_beta2) * g * g;
            exact_m.push(m);
            exact_v.push(v);
            let denom = v.sqrt() * wide(SCALARS.inv_sqrt_bias2) + wide(SCALARS.eps);
            wide(param[i]) * wide(DECAY) - wide(SCALARS.step_size) * m / denom
        })
        .collect();
    assert_close("param", &state[0], &exact, 1e-6, 1e-3);
    assert_close("m", &state[1], &exact_m, 1e-6, 1.0);
    assert_close("v", &state[2], &exact_v, 1e-6, 1e-30);
}

/// NaN, infinities and subnormals in any argument affect only their own element.
#[test]
fn special_values_match_the_contract() {
    let specials = [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::MAX, 1e-45, -1e-39, 0.0];
    let n = 4 * specials.len() + 40;
    let (mut before, mut grad) = start(n);
    for (i, x) in specials.into_iter().enumerate() {
        let [param, m, v] = &mut before;
        for (which, numbers) in [param, m, v, &mut grad].into_iter().enumerate() {
            numbers[4 * i + which] = x;
        }
    }
    let mut want = before.clone();
    naive(&mut want, &grad, &SCALARS);
    assert!((0..4).all(|at| want[0][at].is_nan()), "the weights have NaN");
    assert!(want[0][4 * specials.len()..].iter().all(|x| x.is_finite()));
    each_cpu(|cpu, name| {
        let mut state = before.clone();
        run(cpu, &mut state, &grad).unwrap();
        for (what, (got, want)) in ["param", "m", "v"].iter().zip(state.iter().zip(&want)) {
            assert_bits(&format!("{what}, {name}"), got, want);
        }
    });
}

/// Tensors of all lengths in one call. Every second one has a copy, and every third one does not
/// decay.
#[test]
fn multi_tensor_update_matches_single_updates() {
    let lens: Vec<usize> = SHAPES.iter().map(|(rows, columns)| rows * columns).collect();
    let starts: Vec<_> = lens.iter().map(|&n| start(n)).collect();
    let decay = |i: usize| if i.is_multiple_of(3) { 1.0 } else { DECAY };
    let want = starts.iter().enumerate().map(|(i, (state, grad))| {
        let [mut param, mut m, mut v] = state.clone();
        naive_decaying([&mut param, &mut m, &mut v], grad, &SCALARS, decay(i));
        [param, m, v]
    });
    let want: Vec<State> = want.collect();
    each_cpu(|cpu, name| {
        let mut got: Vec<State> = starts.iter().map(|(state, _)| state.clone()).collect();
        let mut copies: Vec<_> = lens.iter().map(|&n| vec![bf16::NAN; n]).collect();
        let all = got.iter_mut().zip(&starts).zip(&mut copies).enumerate();
        let mut all: Vec<_> = all
            .map(|(i, ((state, (_, grad)), copy))| Tensors {
                copy: i.is_multiple_of(2).then(|| ViewMut::from_slice(copy, &[grad.len()])),
                decay: decay(i),
                ..tensors(state, grad)
            })
            .collect();
        update(cpu, &mut all, SCALARS).unwrap();
        for (i, (got, want)) in got.iter().zip(&want).enumerate() {
            for (what, (got, want)) in ["param", "m", "v"].iter().zip(got.iter().zip(want)) {
                assert_bits(&format!("{what} of tensor {i}, {name}"), got, want);
            }
            let rounded: Vec<bf16> = match i % 2 {
                0 => want[0].iter().map(|&x| bf16::from_f32(x)).collect(),
                _ => vec![bf16::NAN; lens[i]],
            };
            assert!(bits_of(&copies[i]) == bits_of(&rounded), "copy of tensor {i}, {name}");
        }
    });
}

#[test]
fn wrong_shapes_and_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let x = paint(8, 7);
    let run = |lens: [usize; 3], grad: View<'_>, copy: Option<ViewMut<'_>>| {
        let [mut param, mut m, mut v] = lens.map(|n| x[..n].to_vec());
        let args = Tensors {
            param: ViewMut::from_slice(&mut param, &lens[..1]),
            m: ViewMut::from_slice(&mut m, &lens[1..2]),
            v: ViewMut::from_slice(&mut v, &lens[2..]),
            grad,
            copy,
            decay: 1.0,
        };
        update(&cpu, &mut [args], SCALARS)
    };
    let grad = View::from_slice(&x[..6], &[6]);
    let mut copy = [bf16::ZERO; 6];
    assert_eq!(run([6, 6, 6], grad, Some(ViewMut::from_slice(&mut copy, &[6]))), Ok(()));
    assert_eq!(run([6, 7, 6], grad, None), refused("adamw::update m", &[6], &[7]));
    assert_eq!(run([6, 6, 5], grad, None), refused("adamw::update v", &[6], &[5]));
    assert_eq!(run([8, 8, 8], grad, None), refused("adamw::update grad", &[8], &[6]));
    let short = Some(ViewMut::from_slice(&mut copy[..5], &[5]));
    assert_eq!(run([6, 6, 6], grad, short), refused("adamw::update copy", &[6], &[5]));
    let what = "adamw::update grad";
    let want = DType::F32;
    let got = DType::U32;
    let result = run([6, 6, 6], View::from_slice(&[0u32; 6], &[6]), None);
    assert_eq!(result, Err(OpError::DTypeOrDevice { what, want, got }));
    let what = "adamw::update copy";
    let want = DType::Bf16;
    let got = DType::F32;
    let result = run([6, 6, 6], grad, Some(ViewMut::from_slice(&mut [0.0f32; 6], &[6])));
    assert_eq!(result, Err(OpError::DTypeOrDevice { what, want, got }));
}

#[test]
fn running_checksum_follows_the_state() {
    each_cpu(|cpu, name| {
        for (has_weights, has_moments, counted) in
            [(true, true, 0..3), (true, false, 0..1), (false, true, 1..3)]
        {
            let checksum_of = |state: &State| -> [u32; 2] {
                let values = state[counted.clone()].concat();
                bytemuck::cast(neuroshard_kernels::ops::digest::host_checksum(&values))
            };
            let (mut state, grad) = start(70_001);
            let mut halves = checksum_of(&state);
            let sum = ViewMut::from_slice(&mut halves, &[2]);
            let checksum = Some(RunningChecksum { sum, has_weights, has_moments });
            update_with_checksum(cpu, &mut [tensors(&mut state, &grad)], SCALARS, checksum)
                .unwrap();
            assert_eq!(halves, checksum_of(&state), "{name}");
        }
    });
}
