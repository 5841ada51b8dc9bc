//! Matmuls with pre-packed weights are bitwise identical to `matmul::forward`, and lookups in a
//! packed table return its exact rows.

use std::sync::Arc;

use half::bf16;
use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::packing::*;
use neuroshard_kernels::ops::{OpError, Profile, embedding};
use neuroshard_kernels::tensor::{DType, Element, Tensor, View, ViewMut};

use crate::*;

/// I, O of the weight.
const WEIGHTS: &[[usize; 2]] = &[
    [0, 5],     // no input columns
    [5, 0],     // no output columns
    [1, 1],     // one
    [2, 31],    // less than a panel
    [33, 32],   // an odd depth, one panel
    [64, 33],   // more than a panel
    [129, 95],  // an incomplete panel that is the third
    [515, 131], // more than two blocks of k, more panels than some threads get
];

/// N: none, one, tiles of all heights, and more than one tile.
const ROWS: &[usize] = &[0, 1, 2, 3, 4, 5, 6, 7, 8, 12, 13, 40];

/// Packs `x` for the profile of its type, between two other matrices that share its memory. A tied
/// matrix is read by rows, and any other from a tensor.
pub fn pack_slice<E: Element>(cpu: &Cpu, x: &[E], spec: MatrixSpec) -> PackedWeight {
    let precision = if E::DTYPE == DType::F32 { Profile::F32 } else { Profile::Grid };
    let other = MatrixSpec { shape: [70, 5], usage: MatrixUsage::Matmul };
    let specs = [other, spec, other];
    let mut packer = WeightPacker::new(cpu, &specs, precision).unwrap();
    if spec.usage == MatrixUsage::Tied {
        let read = |first: usize, rows: ViewMut<'_>| {
            let rows: &mut [E] = rows.host().unwrap();
            rows.copy_from_slice(&x[first * spec.shape[1]..][..rows.len()]);
        };
        packer.pack(1, MatrixSource::Rows(&read)).unwrap();
    } else {
        let weight = Arc::new(Tensor::from_slice(x, &spec.shape));
        packer.pack(1, MatrixSource::Tensor(weight.clone())).unwrap();
        assert_eq!(Arc::strong_count(&weight), 1, "the plain weight can be freed");
    }
    for index in [2, 0] {
        let zeros = Arc::new(Tensor::zeros(E::DTYPE, &other.shape));
        packer.pack(index, MatrixSource::Tensor(zeros)).unwrap();
    }
    packer.finish().swap_remove(1)
}

fn assert_same(cpu: &Cpu, name: &str, [i, o]: [usize; 2], (inp, weight): (&[f32], &[f32])) {
    let precision = Profile::F32;
    let packed = pack_slice(cpu, weight, MatrixSpec { shape: [o, i], usage: MatrixUsage::Matmul });
    assert_eq!((packed.shape(), packed.precision()), ([o, i], precision));
    for &n in ROWS {
        let mut want = nans(n * o);
        let mut got = nans(n * o);
        let inp = View::from_slice(&inp[..n * i], &[n, i]);
        let out = ViewMut::from_slice(&mut want, &[n, o]);
        let weight = View::from_slice(weight, &[o, i]);
        forward(cpu, Forward { out, inp, weight, precision }).unwrap();
        let out = ViewMut::from_slice(&mut got, &[n, o]);
        forward_packed(cpu, ForwardPacked { out, inp, weight: &packed }).unwrap();
        assert_bits(&format!("{n} rows, {i} to {o}, {name}"), &got, &want);
    }
}

#[test]
fn packed_weights_match_unpacked_bitwise() {
    for &[i, o] in WEIGHTS {
        let inp = paint_wild(40 * i, 251, 1e3);
        let weight = paint_wild(o * i, 241, 1e3);
        each_cpu(|cpu, name| assert_same(cpu, name, [i, o], (&inp, &weight)));
    }
}

/// Looks up every row, last first.
fn all_rows(cpu: &Cpu, table: &PackedWeight) -> Vec<f32> {
    let [v, c] = table.shape();
    let tokens = Vec::from_iter((0..v as u32).rev());
    let mut rows = nans(v * c);
    let out = ViewMut::from_slice(&mut rows, &[v, c]);
    let args = embedding::ForwardPacked { out, tokens: &tokens, table };
    embedding::forward_packed(cpu, args).unwrap();
    rows.rchunks(c.max(1)).flatten().copied().collect()
}

#[test]
fn a_packed_table_keeps_the_values_that_the_grid_rounds_away() {
    for &[c, v] in WEIGHTS {
        let rounded = Vec::from_iter(paint_wild(v * c, 241, 1e3).into_iter().map(bf16::from_f32));
        let want = Vec::from_iter(rounded.iter().map(|x| x.to_f32()));
        each_cpu(|cpu, name| {
            for usage in [MatrixUsage::Embedding, MatrixUsage::Tied] {
                let spec = MatrixSpec { shape: [v, c], usage };
                let what = format!("{spec:?}, {name}");
                assert_bits(&what, &all_rows(cpu, &pack_slice(cpu, &rounded, spec)), &want);
                assert_bits(&what, &all_rows(cpu, &pack_slice(cpu, &want, spec)), &want);
            }
        });
    }
}

/// The blocks of a thread take several reads, and a matmul of many rows spans several blocks.
#[test]
fn grid_weights_match_unpacked_with_any_number_of_blocks() {
    let [i, o] = [300, 1650];
    let narrow = |values: Vec<f32>| Vec::from_iter(values.into_iter().map(bf16::from_f32));
    let inp = narrow(paint_wild(33 * i, 251, 1e3));
    let weight = narrow(paint_wild(o * i, 241, 1e3));
    for threads in [1, 3, 40] {
        let cpu = Cpu::new(SimdLevel::best(), threads).unwrap();
        for usage in [MatrixUsage::Matmul, MatrixUsage::Tied] {
            let packed = pack_slice(&cpu, &weight, MatrixSpec { shape: [o, i], usage });
            assert!(packed.elements().size_bytes() < 2 * o * i * 6 / 5, "it is held once");
            for n in [1, 32, 33] {
                let inp = View::from_slice(&inp[..n * i], &[n, i]);
                let [mut want, mut got] = [(); 2].map(|()| Tensor::zeros(DType::Bf16, &[n, o]));
                let weight = View::from_slice(&weight, &[o, i]);
                let precision = Profile::Grid;
                forward(&cpu, Forward { out: want.view_mut(), inp, weight, precision }).unwrap();
                let args = ForwardPacked { out: got.view_mut(), inp, weight: &packed };
                forward_packed(&cpu, args).unwrap();
                let is_same = got.view().host_bytes() == want.view().host_bytes();
                assert!(is_same, "{n} rows, {usage:?}, {threads} threads");
                let start = AccumulatorInit::Existing;
                forward_from(&cpu, Forward { out: want.view_mut(), inp, weight, precision }, start)
                    .unwrap();
                assert!(got.view().host_bytes() != want.view().host_bytes());
                let args = ForwardPacked { out: got.view_mut(), inp, weight: &packed };
                forward_packed_from(&cpu, args, start).unwrap();
                assert!(got.view().host_bytes() == want.view().host_bytes(), "{n} rows, added");
            }
        }
    }
}

/// NaN, infinities, the largest number, and subnormals.
#[test]
fn packed_special_values_match_unpacked() {
    let i = 35;
    let o = 37;
    for special in [0x7f80_0001, 0x7f80_0000, 0x7f7f_ffff, 1, 0x807f_ffff].map(f32::from_bits) {
        let mut inp = paint(40 * i, 251);
        let mut weight = paint(o * i, 241);
        inp[20] = special;
        weight[51] = special;
        each_cpu(|cpu, name| assert_same(cpu, name, [i, o], (&inp, &weight)));
    }
}

#[test]
fn wrong_shapes_and_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let mut out = nans(6);
    let x = paint(12, 7);
    let specs = [MatrixSpec { shape: [2, 4], usage: MatrixUsage::Matmul }];
    let weight = pack_slice(&cpu, &x[..8], specs[0]);
    let mut multiply = |out_shape: &[usize], inp_shape: &[usize]| {
        let out = ViewMut::from_slice(&mut out[..out_shape.iter().product()], out_shape);
        let inp = View::from_slice(&x[..inp_shape.iter().product()], inp_shape);
        forward_packed(&cpu, ForwardPacked { out, inp, weight: &weight })
    };
    assert_eq!(multiply(&[3, 2], &[3, 4]), Ok(()));
    let wrong = refused("matmul::forward_packed out", &[3, 2], &[2, 3]);
    assert_eq!(multiply(&[2, 3], &[3, 4]), wrong);
    let wrong = refused("matmul::forward_packed inp", &[3, 4], &[3, 3]);
    assert_eq!(multiply(&[3, 2], &[3, 3]), wrong);
    assert!(matches!(multiply(&[3, 2], &[12]), Err(OpError::Shape { .. })));

    let mut packer = WeightPacker::new(&cpu, &specs, Profile::F32).unwrap();
    let mut pack = |dtype, shape: &[usize]| {
        packer.pack(0, MatrixSource::Tensor(Arc::new(Tensor::zeros(dtype, shape))))
    };
    assert!(matches!(pack(DType::U32, &[2, 4]), Err(OpError::DTypeOrDevice { .. })));
    assert!(matches!(pack(DType::F32, &[8]), Err(OpError::Shape { .. })));
}
