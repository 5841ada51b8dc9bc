//! The `grid` profile: the same bits from mma.sync on both architectures, from wgmma, and from the
//! CPU.

use std::sync::Arc;

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::cases::attention::documents_case;
use neuroshard_kernels::cases::matmul::linear_case;
use neuroshard_kernels::cases::{Selection, rmsnorm};
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::packing::{MatrixSource, MatrixSpec, MatrixUsage, WeightPacker};
use neuroshard_kernels::ops::{Profile, embedding, matmul};
use neuroshard_kernels::tensor::DType;

use crate::attention::{DOCUMENTS, run_attention};
use crate::case::{Bits, Device, assert_same, paint, same, same_case, smooth};
use crate::devices::each_device;
use crate::matmul::run_matmuls;
use crate::warp_groups;

/// Like [`same`], and also with the warpgroup kernels. The bits of a NaN are not specified.
fn same_everywhere(what: &str, run: impl Fn(&Device<'_>) -> Bits) {
    let run = |device: &Device<'_>| {
        let mut outputs = run(device);
        for bits in outputs.iter_mut().flat_map(|(_, bits)| bits) {
            if f32::from_bits(*bits).is_nan() {
                *bits = f32::NAN.to_bits();
            }
        }
        outputs
    };
    let want = run(&Device(&Cpu::new(SimdLevel::best(), 1).unwrap()));
    crate::each_device(|cuda, name| {
        assert_same(&format!("{name}: {what}"), &want, &run(&Device(cuda)));
    });
    let Some((cuda, launched)) = warp_groups::open() else { return };
    assert_same(&format!("wgmma: {what}"), &want, &run(&Device(&cuda)));
    assert!(launched.lock().unwrap().iter().any(|name| name.contains("grid_wgmma")), "{what}");
}

/// Numbers of many sizes, so that steps differ between groups and most elements are rounded.
fn varied(n: usize, period: usize) -> Vec<f32> {
    let scale = |i: usize| 0.5f32.powi((i * 13 % period % 7 + i / 97 % 5) as i32) * 8.0;
    paint(n, period).iter().enumerate().map(|(i, x)| x * scale(i)).collect()
}

#[test]
fn grid_matmuls_match_cpu() {
    let shapes = [
        [1, 1, 1],      // one
        [3, 5, 7],      // unaligned rows
        [9, 584, 136],  // three groups, which reuse both rings; both sides of a wgmma tile
        [261, 35, 264], // two groups in both gradients; several tiles of outputs
    ];
    for shape in shapes {
        same_everywhere(&format!("{shape:?}"), |it| run_matmuls(it, Profile::Grid, shape, varied));
    }
    for shape in [[0, 3, 4], [3, 0, 4], [3, 4, 0]] {
        same(&format!("{shape:?}"), |it| run_matmuls(it, Profile::Grid, shape, varied));
    }
}

/// The CPU runs the plain matmuls, so this compares the fused passes with them.
#[test]
fn grid_linear_layers_match_cpu() {
    let cases = [
        // Unaligned rows, which take two passes.
        ([3, 5, 7], true),
        // Every operand has several squares in one direction, and an incomplete lower half.
        ([395, 8, 264], true),
        ([141, 264, 8], true),
        ([9, 16, 24], false),
    ];
    for (shape @ [n, i, o], is_cached) in cases {
        let [inp, weight, dout] = [varied(n * i, 1009), varied(o * i, 997), varied(n * o, 613)];
        let case = linear_case(shape, is_cached);
        same_everywhere(&format!("{shape:?}"), |it| it.run(&case, &[&inp, &weight, &dout]));
    }
}

/// Lines of 40 elements that are zero, below the smallest step, or too large to square.
#[test]
fn extreme_groups_match_cpu() {
    let numbers = |n, period| {
        let scales = [0.0, 1e-30, 1e-17, 1.0, 4e18, 1e30, f32::INFINITY, f32::NAN];
        let scaled = |(i, x): (usize, &f32)| x * scales[i / 40 % scales.len()];
        smooth(n, period).iter().enumerate().map(scaled).collect()
    };
    for rows in [3, 8] {
        same_everywhere("extremes", |it| run_matmuls(it, Profile::Grid, [rows, 40, rows], numbers));
    }
}

#[test]
fn packed_and_symmetric_products_match_cpu() {
    same_everywhere("x times its transpose", |device| {
        let precision = Profile::Grid;
        let x = Arc::new(device.put(DType::Bf16, &[5, 259], &varied(5 * 259, 1009)));
        let inp = x.view();
        let [mut plain, mut packed] = [(); 2].map(|()| device.nans(DType::Bf16, &[5, 5]));
        let args = matmul::Forward { out: plain.view_mut(), inp, weight: inp, precision };
        matmul::forward(device.0, args).unwrap();
        let specs = [MatrixSpec { shape: [5, 259], usage: MatrixUsage::Tied }];
        let mut packer = WeightPacker::new(device.0, &specs, precision).unwrap();
        packer.pack(0, MatrixSource::Tensor(x.clone())).unwrap();
        let weight = &packer.finish()[0];
        assert_eq!(Arc::strong_count(&x), 1, "the device keeps no second copy");
        let args = matmul::ForwardPacked { out: packed.view_mut(), inp, weight };
        matmul::forward_packed(device.0, args).unwrap();
        let mut rows = device.nans(DType::F32, &[2, 259]);
        let args =
            embedding::ForwardPacked { out: rows.view_mut(), tokens: &[4, 1], table: weight };
        embedding::forward_packed(device.0, args).unwrap();
        let outputs = [("plain", plain), ("packed", packed), ("rows of the table", rows)];
        outputs.map(|(name, tensor)| (name, device.bits(&tensor))).to_vec()
    });
}

#[test]
fn grid_attention_matches_cpu() {
    let shapes = [
        [1, 1, 1, 1, 2],    // one
        [2, 17, 4, 2, 10],  // groups of heads, unaligned rows
        [1, 197, 2, 1, 64], // two tiles of keys, four of queries; reused stages
        [1, 70, 1, 1, 128], // the widest heads
        [1, 64, 1, 1, 96],  // padded heads, a whole tile
    ];
    for [sequences, seq_len, heads, kv_heads, head_dim] in shapes {
        let e = Extents { sequences, seq_len, heads, kv_heads, head_dim };
        let qkv = varied(e.rows() * e.qkv_width(), 1009);
        same_everywhere(&format!("{e:?}"), |it| run_attention(it, Profile::Grid, e, &qkv));
    }
}

#[test]
fn grid_documents_match_cpu() {
    let e = Extents { sequences: 1, seq_len: 208, heads: 2, kv_heads: 2, head_dim: 24 };
    let qkv = varied(e.rows() * e.qkv_width(), 1009);
    let dout = varied(e.rows() * e.heads * e.head_dim, 613);
    same_everywhere("documents", |device| {
        device.run(&documents_case(e, Profile::Grid, &DOCUMENTS), &[&qkv, &dout])
    });
}

/// In particular, it does not reach the outputs of earlier tokens.
#[test]
fn an_extreme_query_key_or_value_spreads_as_on_the_cpu() {
    let e = Extents { sequences: 1, seq_len: 70, heads: 1, kv_heads: 1, head_dim: 8 };
    for (head, extreme) in [(0, f32::NAN), (1, 1e30), (2, f32::INFINITY), (2, 3e38)] {
        let mut qkv = varied(e.rows() * e.qkv_width(), 1009);
        qkv[66 * e.qkv_width() + head * e.head_dim] = extreme;
        same_everywhere(&format!("{extreme}"), |it| run_attention(it, Profile::Grid, e, &qkv));
    }
}

#[test]
fn rmsnorm_gradients_by_sequence_match_cpu() {
    for seq_len in [128, 70] {
        let n = 3 * seq_len;
        let [dinp, dout, inp] = [401, 613, 1009].map(|period| varied(n * 24, period));
        let [weight, rstd] = [24, n].map(|len| smooth(len, 101));
        let case = rmsnorm::backward_case([n, 24], Profile::Grid, 3);
        same_case(&case, &[&dinp, &weight, &dout, &inp, &weight, &rstd]);
    }
}

/// The self-test falls back to these.
#[test]
fn default_bodies_of_fused_kernels_match_cpu() {
    let ops = vec!["rmsnorm".into()];
    let shapes = vec![vec![3, 40]];
    let selection = Selection { ops, shapes, ..Selection::ragged(vec![Profile::Grid]) };
    let mut cases = selection.cases().unwrap();
    cases.push(linear_case([9, 16, 24], true));
    let cpu = Cpu::serial(SimdLevel::best(), 1);
    each_device(|cuda, name| {
        let launches = cuda.launches().with_simplest_kernels("matmul");
        let unfused = cuda.with_launches(launches.with_simplest_kernels("rmsnorm"));
        for case in &cases {
            assert_same(name, &Device(&unfused).run(case, &[]), &Device(&cpu).run(case, &[]));
        }
    });
}
