//! Operations on one or many whole tensors: AdamW, sums of squares, fill, add, round, search for
//! NaN.

use neuroshard_kernels::cases;
use neuroshard_kernels::ops::{Profile, adamw, digest, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};

use crate::case::{cases, paint, same, same_case};

/// One, less than a block, a block, one more, none, several blocks.
const LENGTHS: [usize; 6] = [1, 4095, 4096, 4097, 0, 9001];
const PRECISIONS: [Profile; 2] = [Profile::F32, Profile::Bf16];

const SCALARS: adamw::Scalars = adamw::Scalars {
    grad_scale: 0.7,
    beta1: 0.9,
    one_minus_beta1: 0.1,
    beta2: 0.95,
    one_minus_beta2: 0.05,
    step_size: 3e-3,
    inv_sqrt_bias2: 1.7,
    eps: 1e-8,
};

#[test]
fn multi_tensor_adamw_matches_cpu() {
    same("adamw", |device| {
        let each = |period, square: bool| -> Vec<Tensor> {
            let numbers = |n| -> Vec<f32> {
                paint(n, period).into_iter().map(|x| if square { x * x } else { x }).collect()
            };
            LENGTHS.iter().map(|&n| device.put(DType::F32, &[n], &numbers(n))).collect()
        };
        let mut param = each(1009, false);
        let mut m = each(997, false);
        let mut v = each(613, true);
        let grad = each(101, false);
        let mut copies: Vec<_> = LENGTHS.iter().map(|&n| device.nans(DType::Bf16, &[n])).collect();
        let state = param.iter_mut().zip(&mut m).zip(&mut v).zip(&grad).zip(&mut copies);
        let mut tensors: Vec<_> = state
            .enumerate()
            .map(|(i, ((((param, m), v), grad), copy))| adamw::Tensors {
                param: param.view_mut(),
                m: m.view_mut(),
                v: v.view_mut(),
                grad: grad.view(),
                copy: (i % 2 == 1).then(|| copy.view_mut()),
                decay: if i % 3 == 0 { 1.0 } else { 0.99 },
            })
            .collect();
        let mut total = device.0.zeros(DType::U32, &[2]).unwrap();
        let mut update = |tensors: &mut [adamw::Tensors<'_>], has_weights, has_moments| {
            let sum = total.view_mut();
            let checksum = Some(adamw::RunningChecksum { sum, has_weights, has_moments });
            adamw::update_with_checksum(device.0, tensors, SCALARS, checksum).unwrap();
        };
        update(&mut tensors, true, true);
        // A few tensors get a launch each instead of a table.
        update(&mut tensors[2..], false, true);
        adamw::update(device.0, &mut tensors[..2], SCALARS).unwrap();
        drop(tensors);
        // A rank's slice need not be aligned to 16 bytes.
        let slice = adamw::Tensors {
            param: param[3].view_mut().rows(1..300),
            m: m[3].view_mut().rows(0..299),
            v: v[3].view_mut().rows(0..299),
            grad: grad[3].view().rows(1..300),
            copy: Some(copies[3].view_mut().rows(1..300)),
            decay: 0.99,
        };
        update(&mut [slice], true, false);
        let all = [("param", &param), ("m", &m), ("v", &v), ("copy", &copies)];
        all.into_iter()
            .flat_map(|(name, tensors)| tensors.iter().map(move |x| (name, device.bits(x))))
            .chain([("checksum", halves(device.0, &total))])
            .collect()
    });
}

#[test]
fn multi_tensor_block_sums_match_cpu() {
    same_case(&cases::norm::case(&LENGTHS), &[]);
}

#[test]
fn elementwise_operations_match_cpu() {
    for n in [0, 1, 7, 8, 9, 300, 4097] {
        let mut all = cases("elementwise", &PRECISIONS, &[[n]]);
        for precision in PRECISIONS {
            all.push(cases::elementwise::add_unaligned_case(n, precision));
            all.extend([0.0, -0.0, 1.7].map(|it| cases::elementwise::fill_case(n, precision, it)));
        }
        all.iter().for_each(|case| same_case(case, &[]));
    }
}

#[test]
fn sums_between_ranks_match_cpu() {
    same_case(&cases::elementwise::add_between_ranks_case(9001), &[]);
}

#[test]
fn first_non_finite_element_is_found() {
    for bad in [Some(0), None, Some(4098), Some(4999)] {
        let mut numbers = paint(5000, 1009);
        if let Some(bad) = bad {
            numbers[bad..].fill(f32::NAN);
            numbers[bad] = f32::NEG_INFINITY;
        }
        for precision in PRECISIONS {
            same_case(&cases::elementwise::first_non_finite_case(5000, precision), &[&numbers]);
        }
    }
}

#[test]
fn hash_subtrees_match_cpu() {
    same_case(&cases::digest::subtrees_case(2 * digest::SUBTREE_BYTES / 4), &[]);
}

#[test]
fn checksums_match_cpu() {
    for (dtype, as_bf16) in [(DType::F32, false), (DType::F32, true), (DType::Bf16, false)] {
        same("checksum", |device| {
            let values = device.put(dtype, &[20_001], &paint(20_001, 1009));
            let mut total = device.0.zeros(DType::U32, &[2]).unwrap();
            for range in [0..20_001, 1..17_000, 5..6] {
                let inp = values.view().rows(range);
                digest::add_checksum(
                    device.0,
                    digest::Checksum { sum: total.view_mut(), inp, as_bf16 },
                )
                .unwrap();
            }
            vec![("sum", halves(device.0, &total))]
        });
    }
}

fn halves(kernels: &dyn neuroshard_kernels::ops::Kernels, sum: &Tensor) -> Vec<u32> {
    elementwise::to_host(kernels, sum.view()).unwrap().host().to_vec()
}
