//! Operations on rows: RMSNorm, RoPE, SwiGLU, cuts, embedding, cross-entropy.

use neuroshard_kernels::cases::{cross_entropy, rope, swiglu};
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_kernels::ops::rope::Direction;
use neuroshard_kernels::ops::{Profile, embedding};
use neuroshard_kernels::tensor::DType;

use crate::case::{Device, SHAPES, cases, paint, same_case};

/// Their residual streams are bf16 and f32.
const ON_GPUS: [Profile; 2] = [Profile::Bf16, Profile::Grid];

#[test]
fn rmsnorm_forward_matches_cpu() {
    for case in cases("rmsnorm", &ON_GPUS, SHAPES).iter().filter(|it| it.pass != "backward") {
        same_case(case, &[]);
    }
}

#[test]
fn rmsnorm_backward_matches_cpu() {
    // More runs than threads, and a ragged last group; then too wide for sums in shared memory.
    let shapes = [SHAPES, &[[107, 2056], [65, 12_808], [9, 12_803]]].concat();
    for case in cases("rmsnorm", &ON_GPUS, &shapes).iter().filter(|it| it.pass == "backward") {
        same_case(case, &[]);
    }
}

#[test]
fn rope_matches_cpu() {
    // Sequences, tokens, query heads, key/value heads, head width.
    for shape @ [b, t, ..] in
        [[1, 1, 1, 0, 2], [2, 5, 2, 2, 6], [3, 7, 1, 1, 32], [1, 3, 4, 1, 128]]
    {
        let mut all = cases("rope", &[Profile::Bf16], &[shape]);
        // Positions that do not start at zero come from a table.
        let shifted = Vec::from_iter((1..=b).map(|first| first..first + t));
        all.push(rope::case(shape, Profile::Bf16, Direction::Forward, shifted));
        all.iter().for_each(|case| same_case(case, &[]));
    }
}

#[test]
fn swiglu_matches_cpu() {
    for shape @ [n, f] in SHAPES.iter().copied() {
        let large: Vec<_> = paint(n * 2 * f, 1009).iter().map(|x| x * 90.0).collect();
        same_case(&swiglu::forward_case(shape, Profile::Bf16), &[&large]);
        same_case(&swiglu::backward_case(shape, Profile::Bf16), &[&paint(n * f, 613), &large]);
    }
}

#[test]
fn cut_matches_cpu() {
    for &[n, c] in SHAPES {
        // Also scales around the smallest one, and subnormals.
        for factor in [90.0, 8e-31, 1e-38] {
            let mut values: Vec<_> = paint(n * c, 1009).iter().map(|x| x * factor).collect();
            let special = [3e4, f32::NAN, f32::NEG_INFINITY, f32::MAX];
            for (x, special) in values.iter_mut().step_by(101).zip(special) {
                *x = special;
            }
            cases("cut", &ON_GPUS, &[[n, c]]).iter().for_each(|case| same_case(case, &[&values]));
        }
    }
}

#[test]
fn embedding_matches_cpu() {
    // Tokens, columns, vocabulary. Some cases have more tokens than a block collects at once.
    let shapes = [[1, 1, 1], [40, 5, 7], [300, 3, 400], [1500, 4, 3], [64, 300, 11]];
    // A private step also looks rows up in an f32 gradient.
    for case in cases("embedding", &[Profile::Bf16, Profile::Grid, Profile::F32], &shapes) {
        same_case(&case, &[]);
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
    for (n, v) in shapes {
        // One more row, which is ignored.
        let n = n + 1;
        let mut logits: Vec<_> = paint(n * v, 1009).iter().map(|x| x * 30.0).collect();
        // The largest value is much larger than the others, and belongs to a warp other than the
        // first.
        for row in logits.chunks_mut(v) {
            row[v * 7 / 9] = 45.0;
        }
        // Far enough below the largest for the exponential to underflow.
        logits[v / 3] = -50.0;
        let mut targets: Vec<f32> = (0..n).map(|i| ((i * 7 + v - 1) % v) as f32).collect();
        targets[n - 1] = IGNORE_INDEX as f32;
        for case in [cross_entropy::forward_case, cross_entropy::forward_backward_case] {
            same_case(&case([n, v], Profile::Bf16), &[&logits, &targets]);
        }
    }
}

/// A token outside the vocabulary gives NaN, which stops the step. It must not cause accesses
/// outside the table.
#[test]
fn tokens_outside_the_vocabulary_give_nan() {
    crate::each_device(|kernels, device_name| {
        let device = Device(kernels);
        let tokens = device.put(DType::U32, &[2], &[1.0, 9.0]);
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
