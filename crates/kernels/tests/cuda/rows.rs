//! Operations on rows: RMSNorm, RoPE, SwiGLU, cuts, embedding, cross-entropy.

use neuroshard_kernels::ops::{cross_entropy, cut, embedding, rmsnorm, rope, swiglu};
use neuroshard_kernels::tensor::DType;

use crate::case::{Device, SHAPES, paint, same};

/// The types of the residual stream.
const DTYPES: [DType; 2] = [DType::F32, DType::Bf16];
/// The same, each with the type of the other activations.
const STREAM_DTYPES: [[DType; 2]; 2] = [[DType::Bf16; 2], [DType::F32, DType::Bf16]];
const EPS: f32 = 1e-5;

#[test]
fn rmsnorm_forward_matches_cpu() {
    for ([stream, dtype], (n, c)) in stream_cases(SHAPES) {
        same(&format!("rmsnorm forward {stream:?} {dtype:?} {n} x {c}"), |device| {
            let inp = device.put(dtype, &[n, c], &paint(n * c, 1009));
            let residual = device.put(stream, &[n, c], &paint(n * c, 997));
            let weight = device.put(DType::F32, &[c], &paint(c, 31));
            let mut out = device.nans(dtype, &[n, c]);
            let mut rstd = device.nans(DType::F32, &[n]);
            let args = rmsnorm::Forward {
                out: out.view_mut(),
                rstd: rstd.view_mut(),
                inp: residual.view(),
                weight: weight.view(),
                eps: EPS,
            };
            rmsnorm::forward(device.0, args).unwrap();
            let mut both = (device.nans(dtype, &[n, c]), device.nans(DType::F32, &[n]));
            let mut sum = device.nans(stream, &[n, c]);
            let args = rmsnorm::ForwardResidual {
                out: both.0.view_mut(),
                rstd: both.1.view_mut(),
                sum: sum.view_mut(),
                residual: residual.view(),
                inp: inp.view(),
                weight: weight.view(),
                eps: EPS,
            };
            rmsnorm::forward_residual(device.0, args).unwrap();
            vec![
                ("out", device.bits(&out)),
                ("rstd", device.bits(&rstd)),
                ("out with residual", device.bits(&both.0)),
                ("rstd with residual", device.bits(&both.1)),
                ("sum", device.bits(&sum)),
            ]
        });
    }
}

#[test]
fn rmsnorm_backward_matches_cpu() {
    // More runs than threads, and a ragged last group; then too wide for sums in shared memory.
    let wide: Vec<_> =
        SHAPES.iter().copied().chain([(107, 2056), (65, 12_808), (9, 12_803)]).collect();
    for ([stream, dtype], (n, c)) in stream_cases(&wide) {
        same(&format!("rmsnorm backward {stream:?} {dtype:?} {n} x {c}"), |device| {
            let inp = device.put(stream, &[n, c], &paint(n * c, 1009));
            let dout = device.put(dtype, &[n, c], &paint(n * c, 613));
            let weight = device.put(DType::F32, &[c], &paint(c, 31));
            let rstd = device.put(DType::F32, &[n], &paint(n, 13));
            let mut dinp = device.put(stream, &[n, c], &paint(n * c, 997));
            let mut dweight = device.put(DType::F32, &[c], &paint(c, 101));
            let args = rmsnorm::Backward {
                dinp: dinp.view_mut(),
                dweight: dweight.view_mut(),
                dout: dout.view(),
                inp: inp.view(),
                weight: weight.view(),
                rstd: rstd.view(),
            };
            rmsnorm::backward(device.0, args).unwrap();
            vec![("dinp", device.bits(&dinp)), ("dweight", device.bits(&dweight))]
        });
    }
}

fn stream_cases(shapes: &[(usize, usize)]) -> impl Iterator<Item = ([DType; 2], (usize, usize))> {
    shapes.iter().flat_map(|&shape| STREAM_DTYPES.map(|dtypes| (dtypes, shape)))
}

#[test]
fn rope_matches_cpu() {
    let dtype = DType::Bf16;
    // Sequences, tokens, heads to rotate, heads in a row, head width.
    for (b, t, heads, all, d) in
        [(1, 1, 1, 1, 2), (2, 5, 4, 6, 6), (3, 7, 2, 3, 32), (1, 3, 5, 6, 128)]
    {
        same(&format!("rope {dtype:?} {b} x {t} x {heads} of {all} x {d}"), |device| {
            let n = b * t;
            let width = all * d;
            let positions = t + 3;
            let cos = device.put(DType::F32, &[positions, d / 2], &paint(positions * d / 2, 53));
            let sin = device.put(DType::F32, &[positions, d / 2], &paint(positions * d / 2, 59));
            let rotate = |direction, positions: Vec<_>| {
                let mut x = device.put(dtype, &[n, width], &paint(n * width, 1009));
                let args = rope::Rotate {
                    x: x.view_mut(),
                    cos: cos.view(),
                    sin: sin.view(),
                    heads,
                    positions: &positions,
                    direction,
                };
                rope::rotate(device.0, args).unwrap();
                device.bits(&x)
            };
            let shifted = Vec::from_iter((1..=b).map(|first| first..first + t));
            vec![
                ("forward", rotate(rope::Direction::Forward, vec![0..t; b])),
                ("from a table", rotate(rope::Direction::Forward, shifted)),
                ("inverse", rotate(rope::Direction::Inverse, vec![0..t; b])),
            ]
        });
    }
}

#[test]
fn swiglu_matches_cpu() {
    let dtype = DType::Bf16;
    for &(n, f) in SHAPES {
        same(&format!("swiglu {dtype:?} {n} x {f}"), |device| {
            let large: Vec<_> = paint(n * 2 * f, 1009).iter().map(|x| x * 90.0).collect();
            let inp = device.put(dtype, &[n, 2 * f], &large);
            let dout = device.put(dtype, &[n, f], &paint(n * f, 613));
            let mut out = device.nans(dtype, &[n, f]);
            let args = swiglu::Forward { out: out.view_mut(), inp: inp.view() };
            swiglu::forward(device.0, args).unwrap();
            let mut dinp = device.nans(dtype, &[n, 2 * f]);
            let args =
                swiglu::Backward { dinp: dinp.view_mut(), dout: dout.view(), inp: inp.view() };
            swiglu::backward(device.0, args).unwrap();
            vec![("out", device.bits(&out)), ("dinp", device.bits(&dinp))]
        });
    }
}

#[test]
fn cut_matches_cpu() {
    for (dtype, &(n, c)) in cases(SHAPES) {
        // Also scales around the smallest one, and subnormals.
        for factor in [90.0, 8e-31, 1e-38] {
            same(&format!("cut {dtype:?} {n} x {c}, times {factor}"), |device| {
                let mut values: Vec<_> = paint(n * c, 1009).iter().map(|x| x * factor).collect();
                let special = [3e4, f32::NAN, f32::NEG_INFINITY, f32::MAX];
                for (x, special) in values.iter_mut().step_by(101).zip(special) {
                    *x = special;
                }
                let mut x = device.put(dtype, &[n, c], &values);
                cut::round(device.0, x.view_mut()).unwrap();
                vec![("x", device.bits(&x))]
            });
        }
    }
}

#[test]
fn embedding_matches_cpu() {
    // Tokens, vocabulary, columns. Some tokens are frequent, and some cases have more tokens than a
    // block collects at once.
    for (n, v, c) in [(1, 1, 1), (40, 7, 5), (300, 400, 3), (1500, 3, 4), (64, 11, 300)] {
        // A private step also looks rows up in an f32 gradient.
        for [stream, dtype] in STREAM_DTYPES.into_iter().chain([[DType::F32; 2]]) {
            same(&format!("embedding {stream:?} {dtype:?} {n} of {v} x {c}"), |device| {
                let tokens: Vec<u32> = (0..n).map(|i| (i * i % 1009 % v) as u32).collect();
                let tokens = device.tokens(&tokens);
                let table = device.put(dtype, &[v, c], &paint(v * c, 1009));
                let dout = device.put(stream, &[n, c], &paint(n * c, 613));
                let mut out = device.nans(stream, &[n, c]);
                let args = embedding::Forward {
                    out: out.view_mut(),
                    tokens: tokens.view(),
                    table: table.view(),
                };
                embedding::forward(device.0, args).unwrap();
                let mut dtable = device.put(DType::F32, &[v, c], &paint(v * c, 101));
                let args = embedding::Backward {
                    dtable: dtable.view_mut(),
                    tokens: tokens.view(),
                    dout: dout.view(),
                };
                embedding::backward(device.0, args).unwrap();
                vec![("out", device.bits(&out)), ("dtable", device.bits(&dtable))]
            });
        }
    }
}

#[test]
fn cross_entropy_matches_cpu() {
    // 14,344 exponentials do not fit into registers, nor 51,208 logits into shared memory.
    let shapes = [
        (1, 1),
        (3, 7),
        (2, 128),
        (3, 129),
        (2, 2048),
        (2, 2056),
        (2, 14_344),
        (1, 51_208),
        (2, 4097),
    ];
    let dtype = DType::Bf16;
    for (n, v) in shapes {
        // One more row, which is ignored.
        let n = n + 1;
        same(&format!("cross-entropy {dtype:?} {n} x {v}"), |device| {
            let mut logits: Vec<_> = paint(n * v, 1009).iter().map(|x| x * 30.0).collect();
            // The largest value is much larger than the others, and belongs to a warp other than
            // the first.
            for row in logits.chunks_mut(v) {
                row[v * 7 / 9] = 45.0;
            }
            let mut targets: Vec<u32> = (0..n).map(|i| ((i * 7 + v - 1) % v) as u32).collect();
            targets[n - 1] = cross_entropy::IGNORE_INDEX;
            // Far enough below the largest for the exponential to underflow.
            logits[v / 3] = -50.0;
            let targets = device.tokens(&targets);
            let mut x = device.put(dtype, &[n, v], &logits);
            let mut losses = device.nans(DType::F32, &[n]);
            let args = cross_entropy::Forward {
                losses: losses.view_mut(),
                logits: x.view(),
                targets: targets.view(),
            };
            cross_entropy::forward(device.0, args).unwrap();
            let mut both = device.nans(DType::F32, &[n]);
            let args = cross_entropy::ForwardBackward {
                losses: both.view_mut(),
                logits: x.view_mut(),
                targets: targets.view(),
                scale: 1.0 / 37.0,
            };
            cross_entropy::forward_backward(device.0, args).unwrap();
            vec![
                ("losses of forward", device.bits(&losses)),
                ("losses", device.bits(&both)),
                ("dlogits", device.bits(&x)),
            ]
        });
    }
}

fn cases<S>(shapes: &[S]) -> impl Iterator<Item = (DType, &S)> {
    DTYPES.into_iter().flat_map(move |dtype| shapes.iter().map(move |shape| (dtype, shape)))
}

/// A token outside the vocabulary gives NaN, which stops the step. It must not cause accesses
/// outside the table.
#[test]
fn tokens_outside_the_vocabulary_give_nan() {
    crate::each_device(|kernels, device_name| {
        let device = Device(kernels);
        let tokens = device.tokens(&[1, 9]);
        let table = device.put(DType::Bf16, &[3, 2], &[1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
        let mut out = device.nans(DType::F32, &[2, 2]);
        let args =
            embedding::Forward { out: out.view_mut(), tokens: tokens.view(), table: table.view() };
        embedding::forward(kernels, args).unwrap();
        let got: Vec<f32> = device.bits(&out).into_iter().map(f32::from_bits).collect();
        assert!(
            got[..2] == [3.0, 4.0] && got[2..].iter().all(|x| x.is_nan()),
            "{device_name}: {got:?}"
        );
        let mut dtable = device.put(DType::F32, &[3, 2], &[0.0; 6]);
        let args = embedding::Backward {
            dtable: dtable.view_mut(),
            tokens: tokens.view(),
            dout: table.view().rows(0..2),
        };
        embedding::backward(kernels, args).unwrap();
        let got: Vec<f32> = device.bits(&dtable).into_iter().map(f32::from_bits).collect();
        assert_eq!(got, [0.0, 0.0, 1.0, 2.0, 0.0, 0.0], "{device_name}");
    });
}
