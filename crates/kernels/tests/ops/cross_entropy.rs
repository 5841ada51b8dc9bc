//! Cross-entropy: losses, and gradients of the logits.

use half::bf16;
use neuroshard_kernels::ops::OpError;
use neuroshard_kernels::ops::cross_entropy::*;
use neuroshard_kernels::tensor::{DType, Element, View, ViewMut};

use crate::*;

const SCALE: f32 = 1.0 / 37.0;

/// Targets, and logits with a larger range than the exponential.
fn inputs(n: usize, v: usize) -> (Vec<f32>, Vec<u32>) {
    let mut logits = paint_wild(n * v, 251, 130.0);
    logits.iter_mut().skip(2).step_by(5).for_each(|x| *x *= 9.0);
    (logits, (0..n).map(|i| (i * 7919 % v) as u32).collect())
}

/// Losses and gradients.
fn naive(logits: &[f32], targets: &[u32], v: usize) -> (Vec<f32>, Vec<f32>) {
    let (mut losses, mut dlogits) = (Vec::new(), Vec::new());
    for (x, &target) in logits.chunks_exact(v).zip(targets) {
        let m = x.iter().fold(f32::NEG_INFINITY, |m, &x| if x > m { x } else { m });
        let e: Vec<f32> = x.iter().map(|x| math::exp_scalar(x - m)).collect();
        let sum = row_sum(v, |i, p| p + e[i]);
        losses.push((m + math::log(sum)) - x[target as usize]);
        let start = dlogits.len();
        dlogits.extend(e.iter().map(|e| e * (SCALE / sum)));
        dlogits[start + target as usize] -= SCALE;
    }
    (losses, dlogits)
}

fn naive_f64(logits: &[f32], targets: &[u32], v: usize) -> (Vec<f64>, Vec<f64>) {
    let (mut losses, mut dlogits) = (Vec::new(), Vec::new());
    for (x, &target) in logits.chunks_exact(v).zip(targets) {
        let m = x.iter().fold(f64::NEG_INFINITY, |m, &x| m.max(x.into()));
        let sum: f64 = x.iter().map(|&x| (f64::from(x) - m).exp()).sum();
        losses.push(m + sum.ln() - f64::from(x[target as usize]));
        let start = dlogits.len();
        dlogits.extend(x.iter().map(|&x| (f64::from(x) - m).exp() / sum * f64::from(SCALE)));
        dlogits[start + target as usize] -= f64::from(SCALE);
    }
    (losses, dlogits)
}

fn run_backward<E: Element>(
    cpu: &Cpu,
    losses: &mut [f32],
    logits: &mut [E],
    targets: &[u32],
) -> Result<(), OpError> {
    let n = losses.len();
    let v = logits.len() / n.max(1);
    forward_backward(
        cpu,
        ForwardBackward {
            losses: ViewMut::from_slice(losses, &[n]),
            logits: ViewMut::from_slice(logits, &[n, v]),
            targets: View::from_slice(targets, &[targets.len()]),
            scale: SCALE,
        },
    )
}

#[test]
fn both_forms_keep_the_contract() {
    for &(n, v) in SHAPES.iter().chain(&[(5, 4999), (3, 32_000)]) {
        let (logits, targets) = inputs(n, v);
        let (want, want_gradient) = naive(&logits, &targets, v);
        each_cpu(|cpu, name| {
            let mut losses = nans(n);
            forward(
                cpu,
                Forward {
                    losses: ViewMut::from_slice(&mut losses, &[n]),
                    logits: View::from_slice(&logits, &[n, v]),
                    targets: View::from_slice(&targets, &[n]),
                },
            )
            .unwrap();
            assert_bits(&format!("forward, {n} x {v}, {name}"), &losses, &want);
            let (mut losses, mut gradient) = (nans(n), logits.clone());
            run_backward(cpu, &mut losses, &mut gradient, &targets).unwrap();
            assert_bits(&format!("losses, {n} x {v}, {name}"), &losses, &want);
            assert_bits(&format!("gradient, {n} x {v}, {name}"), &gradient, &want_gradient);
        });
        let (exact, exact_gradient) = naive_f64(&logits, &targets, v);
        assert_close("loss", &want, &exact, 1e-6, 100.0);
        assert_close("gradient", &want_gradient, &exact_gradient, 1e-6, 1e-2);
    }
}

/// Losses and gradients of bf16 logits.
fn naive_bf16(logits: &[bf16], targets: &[u32], v: usize) -> (Vec<f32>, Vec<f32>) {
    let (mut losses, mut dlogits) = (Vec::new(), Vec::new());
    for (x, &target) in widened(logits).chunks_exact(v).zip(targets) {
        let m = x.iter().fold(f32::NEG_INFINITY, |m, &x| if x > m { x } else { m });
        let e: Vec<f32> = x.iter().map(|x| math::exp_scalar(x - m)).collect();
        let sum = row_sum_of(2048, v, |i, p| p + e[i]);
        losses.push((m + math::log(sum)) - x[target as usize]);
        dlogits.extend(e.iter().enumerate().map(|(i, e)| {
            let d = e * (SCALE / sum);
            bf16::from_f32(if i == target as usize { d - SCALE } else { d }).to_f32()
        }));
    }
    (losses, dlogits)
}

#[test]
fn bf16_keeps_its_contract() {
    let turns = [(3, 2047), (2, 2048), (3, 2049), (2, 4096 + 40), (3, 32_000)];
    for &(n, v) in SHAPES.iter().chain(&turns) {
        let (logits, targets) = inputs(n, v);
        let logits = narrow(&logits);
        let (want, want_gradient) = naive_bf16(&logits, &targets, v);
        each_cpu(|cpu, name| {
            let mut losses = nans(n);
            let args = Forward {
                losses: ViewMut::from_slice(&mut losses, &[n]),
                logits: View::from_slice(&logits, &[n, v]),
                targets: View::from_slice(&targets, &[n]),
            };
            forward(cpu, args).unwrap();
            assert_bits(&format!("forward, {n} x {v}, {name}"), &losses, &want);
            let (mut losses, mut gradient) = (nans(n), logits.clone());
            run_backward(cpu, &mut losses, &mut gradient, &targets).unwrap();
            assert_bits(&format!("losses, {n} x {v}, {name}"), &losses, &want);
            let what = format!("gradient, {n} x {v}, {name}");
            assert_bits(&what, &widened(&gradient), &want_gradient);
        });
        let (exact, exact_gradient) = naive_f64(&widened(&logits), &targets, v);
        assert_close("loss", &want, &exact, 1e-6, 100.0);
        assert_close("gradient", &want_gradient, &exact_gradient, 1.0 / 256.0, 1e-6);
    }
}

/// Ignored rows get +0 even if their logits are not numbers, and the others keep their bits.
fn check_ignored<E: Element>(logits: &[E], targets: &[u32], nan: E, widen: fn(&[E]) -> Vec<f32>) {
    let (n, v) = (targets.len(), logits.len() / targets.len());
    each_cpu(|cpu, name| {
        let (mut want, mut gradient) = (nans(n), logits.to_vec());
        run_backward(cpu, &mut want, &mut gradient, targets).unwrap();
        let mut want_gradient = widen(&gradient);
        let (mut logits, mut targets) = (logits.to_vec(), targets.to_vec());
        for row in (0..n).step_by(2) {
            (targets[row], want[row], logits[row * v]) = (IGNORE_INDEX, 0.0, nan);
            want_gradient[row * v..][..v].fill(0.0);
        }
        let mut losses = nans(n);
        let args = Forward {
            losses: ViewMut::from_slice(&mut losses, &[n]),
            logits: View::from_slice(&logits, &[n, v]),
            targets: View::from_slice(&targets, &[n]),
        };
        forward(cpu, args).unwrap();
        assert_bits(&format!("forward, {n} x {v}, {name}"), &losses, &want);
        let mut losses = nans(n);
        run_backward(cpu, &mut losses, &mut logits, &targets).unwrap();
        assert_bits(&format!("losses, {n} x {v}, {name}"), &losses, &want);
        assert_bits(&format!("gradient, {n} x {v}, {name}"), &widen(&logits), &want_gradient);
    });
}

#[test]
fn ignored_targets_have_no_loss_and_no_gradient() {
    // One ignored row alone; rows with a remainder; enough rows for several tasks.
    for (n, v) in [(1, 1), (3, 129), (65, 2049)] {
        let (logits, targets) = inputs(n, v);
        check_ignored(&logits, &targets, f32::NAN, <[f32]>::to_vec);
        check_ignored(&narrow(&logits), &targets, bf16::NAN, widened);
    }
}

#[test]
fn types_are_checked() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let (logits, targets) = inputs(3, 4);
    let mut losses = bf16_nans(3);
    let args = Forward {
        losses: ViewMut::from_slice(&mut losses, &[3]),
        logits: View::from_slice(&logits, &[3, 4]),
        targets: View::from_slice(&targets, &[3]),
    };
    let (what, want, got) = ("cross_entropy::forward losses", DType::F32, DType::Bf16);
    assert_eq!(forward(&cpu, args), Err(OpError::DTypeOrDevice { what, want, got }));
    let result = run_backward(&cpu, &mut nans(3), &mut [7u32; 12], &targets);
    let (what, got) = ("cross_entropy::forward_backward logits", DType::U32);
    assert_eq!(result, Err(OpError::DTypeOrDevice { what, want, got }));
}

#[test]
fn numbers_that_are_none_show_in_the_loss() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    for (bad, at) in [(f32::NAN, 0), (f32::NAN, 299), (f32::INFINITY, 130)] {
        let (mut logits, targets) = inputs(1, 300);
        logits[at] = bad;
        let mut losses = [0.0];
        run_backward(&cpu, &mut losses, &mut logits, &targets).unwrap();
        assert!(losses[0].is_nan(), "{bad} at {at} gave a loss of {}", losses[0]);
    }
    for (bad, at) in [(f32::NAN, 0), (f32::NAN, 2999), (f32::INFINITY, 130)] {
        let (mut logits, targets) = inputs(1, 3000);
        logits[at] = bad;
        let (mut losses, mut logits) = ([0.0], narrow(&logits));
        run_backward(&cpu, &mut losses, &mut logits, &targets).unwrap();
        assert!(losses[0].is_nan(), "{bad} at {at} of bf16 gave a loss of {}", losses[0]);
    }
}

#[test]
fn a_target_outside_the_vocabulary_changes_nothing() {
    each_cpu(|cpu, name| {
        let (n, v) = (64, 300);
        let (logits, mut targets) = inputs(n, v);
        targets[41] = 300;
        let (mut losses, mut gradient) = (nans(n), logits.clone());
        let refused = |what| Err(OpError::Token { what, index: 41, token: 300, vocab: v });
        let result = run_backward(cpu, &mut losses, &mut gradient, &targets);
        assert_eq!(result, refused("cross_entropy::forward_backward targets"), "{name}");
        assert_bits("logits", &gradient, &logits);
        assert_bits("losses", &losses, &nans(n));
        let args = Forward {
            losses: ViewMut::from_slice(&mut losses, &[n]),
            logits: View::from_slice(&logits, &[n, v]),
            targets: View::from_slice(&targets, &[n]),
        };
        assert_eq!(forward(cpu, args), refused("cross_entropy::forward targets"), "{name}");
        assert_bits("losses", &losses, &nans(n));
    });
}

#[test]
fn wrong_shapes_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let (logits, targets) = inputs(3, 4);
    let mut losses = nans(2);
    let args = Forward {
        losses: ViewMut::from_slice(&mut losses, &[2]),
        logits: View::from_slice(&logits, &[3, 4]),
        targets: View::from_slice(&targets, &[3]),
    };
    assert_eq!(forward(&cpu, args), refused("cross_entropy::forward losses", &[3], &[2]));
    let (mut losses, mut logits) = (nans(3), logits);
    let result = run_backward(&cpu, &mut losses, &mut logits, &targets[..2]);
    assert_eq!(result, refused("cross_entropy::forward_backward targets", &[3], &[2]));
}
