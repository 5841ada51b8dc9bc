//! Operations on one or many whole tensors: AdamW, sums of squares, fill, add, round, search for
//! NaN.

use neuroshard_kernels::backend::cuda::{CommStream, Cuda, InPlaceAdd};
use neuroshard_kernels::ops::{adamw, digest, elementwise, norm};
use neuroshard_kernels::tensor::{DType, Tensor};

use crate::case::{paint, same};

/// One, less than a block, a block, one more, none, several blocks.
const LENGTHS: [usize; 6] = [1, 4095, 4096, 4097, 0, 9001];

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
    same("block sums", |device| {
        let tensors: Vec<_> =
            LENGTHS.iter().map(|&n| device.put(DType::F32, &[n], &paint(n, 1009))).collect();
        let views: Vec<_> = tensors.iter().map(Tensor::view).collect();
        let mut sums = vec![f32::NAN; LENGTHS.iter().map(|&n| norm::block_count(n)).sum()];
        norm::block_sums(device.0, &mut sums, &views).unwrap();
        vec![("sums", sums.into_iter().map(f32::to_bits).collect())]
    });
}

#[test]
fn elementwise_operations_match_cpu() {
    for n in [0, 1, 7, 8, 9, 300, 4097] {
        same(&format!("elementwise of {n}"), |device| {
            let mut outputs = Vec::new();
            for dtype in [DType::F32, DType::Bf16] {
                let mut sum = device.put(dtype, &[n], &paint(n, 1009));
                let inp = device.put(dtype, &[n], &paint(n, 613));
                elementwise::add(device.0, sum.view_mut(), inp.view()).unwrap();
                // Not aligned to 16 bytes.
                let rest = n.min(1)..n;
                elementwise::add(
                    device.0,
                    sum.view_mut().rows(rest.clone()),
                    inp.view().rows(rest),
                )
                .unwrap();
                outputs.push(("sum", device.bits(&sum)));
                for value in [0.0, -0.0, 1.7] {
                    let mut filled = device.nans(dtype, &[n]);
                    elementwise::fill(device.0, filled.view_mut(), value).unwrap();
                    outputs.push(("filled", device.bits(&filled)));
                }
            }
            let inp = device.put(DType::F32, &[n], &paint(n, 1009));
            let mut rounded = device.nans(DType::Bf16, &[n]);
            elementwise::round(device.0, rounded.view_mut(), inp.view()).unwrap();
            let mut widened = device.nans(DType::F32, &[n]);
            elementwise::widen(device.0, widened.view_mut(), rounded.view()).unwrap();
            outputs
                .extend([("rounded", device.bits(&rounded)), ("widened", device.bits(&widened))]);
            outputs
        });
    }
}

#[test]
fn sums_between_ranks_match_cpu() {
    same("sums of parts", |device| {
        let mut sum = device.put(DType::F32, &[9001], &paint(9001, 1009));
        let mut inp = device.put(DType::F32, &[9001], &paint(9001, 613));
        if let Some(cuda) = Cuda::from_kernels(device.0) {
            let stream = CommStream::new(cuda).unwrap();
            // The second part is not aligned.
            let parts = [0..4099, 4099..9001].map(|rows| InPlaceAdd {
                count: rows.len(),
                out: stream.tensor_address(sum.view_mut().rows(rows.clone())).unwrap(),
                inp: stream.tensor_address(inp.view_mut().rows(rows)).unwrap(),
            });
            let prepared = stream.prepare(&[&parts]).unwrap();
            device.0.synchronize().unwrap();
            stream.add(&prepared[0]).unwrap();
            stream.device().synchronize().unwrap();
        } else {
            elementwise::add(device.0, sum.view_mut(), inp.view()).unwrap();
        }
        vec![("sum", device.bits(&sum))]
    });
}

#[test]
fn first_non_finite_element_is_found() {
    for bad in [Some(0), None, Some(4098), Some(4999)] {
        same(&format!("a NaN at {bad:?}"), |device| {
            let mut numbers = paint(5000, 1009);
            for (i, x) in numbers.iter_mut().enumerate() {
                if bad.is_some_and(|bad| i == bad) {
                    *x = f32::NEG_INFINITY;
                } else if bad.is_some_and(|bad| i > bad) {
                    *x = f32::NAN;
                }
            }
            let found = [DType::F32, DType::Bf16].map(|dtype| {
                let x = device.put(dtype, &[5000], &numbers);
                let at = elementwise::first_non_finite(device.0, x.view()).unwrap();
                at.map_or(u32::MAX, |at| at as u32)
            });
            vec![("place", found.to_vec())]
        });
    }
}

#[test]
fn hash_subtrees_match_cpu() {
    let bytes = 2 * digest::SUBTREE_BYTES;
    same("digest", |device| {
        let inp = device.put(DType::F32, &[bytes / 4], &paint(bytes / 4, 1009));
        let mut values = [[0; 32]; 2];
        let key = std::array::from_fn(|i| i as u8 * 7);
        let offset = 5 * digest::SUBTREE_BYTES as u64;
        let args = digest::Subtrees { values: &mut values, inp: inp.view(), key: &key, offset };
        digest::subtrees(device.0, args).unwrap();
        vec![("values", values.as_flattened().iter().map(|&byte| byte.into()).collect())]
    });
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
