//! Matmuls in all profiles and layouts.

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::cases::matmul::{backward_input_case, backward_weight_case, forward_case};
use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Profile, matmul};
use neuroshard_kernels::tensor::DType;

use crate::case::{Bits, Device, assert_same, paint};
use crate::devices::with_mma_kernels;
use crate::emulator::{Architecture, Emulator, ThreadOrder};
use crate::golden_sums::check_matmuls;
use crate::{each_device, reference};

/// Rows, inputs, outputs.
const SHAPES: &[(usize, usize, usize)] = &[
    (1, 1, 1),      // one
    (3, 5, 7),      // all odd: rows that are not multiples of 16 bytes
    (2, 17, 9),     // one more than a step of the tensor core
    (8, 48, 16),    // whole steps; a half tile of k
    (17, 64, 24),   // two tiles of k
    (130, 40, 136), // larger than a tile of outputs in both dimensions
    (33, 200, 66),  // more tiles of k than stages
];

#[test]
fn bf16_matmuls_repeat_and_are_close_to_f64() {
    each_device(|cuda, name| {
        for &(n, i, o) in SHAPES {
            for numbers in [wide, paint] {
                let what = format!("{name}: matmul {n} x {i} x {o}");
                let run = || run_matmuls(&Device(cuda), Profile::Bf16, [n, i, o], numbers);
                let got = run();
                reference::assert_matmuls(&what, [n, i, o], numbers, &got);
                assert_same(&what, &got, &run());
            }
        }
    });
}

#[test]
fn every_tile_and_depth_of_the_pipeline_gives_the_same_bits() {
    let default = Launches::default();
    let mma = Launches { matmul_wgmma: 0, ..default };
    let variants = [
        Launches { matmul_mma_tile: 1, ..mma },
        Launches { matmul_mma_tile: 2, ..mma },
        Launches { matmul_wgmma_columns: 128, ..default },
    ];
    // Each extent in turn has more tiles than any pipeline has stages, two groups of `grid`, and
    // two of the largest tiles of outputs.
    for shape in [[456, 8, 16], [16, 456, 8], [8, 16, 456]] {
        for precision in [Profile::Bf16, Profile::Grid] {
            each_device(|cuda, name| {
                let run = |launches| {
                    run_matmuls(&Device(&cuda.with_launches(launches)), precision, shape, paint)
                };
                let want = run(mma);
                for launches in variants {
                    assert_same(&format!("{name}: {shape:?}, {launches:?}"), &want, &run(launches));
                }
            });
        }
    }
}

/// 256 + 1 is a tie in bf16, so only a sum that is rounded once notices the existing 1/8.
#[test]
fn forward_matmuls_add_to_their_output_before_rounding() {
    let check = |cuda: &Cuda, name: &str| {
        let device = Device(cuda);
        for precision in [Profile::Bf16, Profile::Grid] {
            // Whole tiles of a warp, and ragged ones.
            let [n, o] = [17, 136];
            let inp = device.put(DType::Bf16, &[n, 8], &vec![1.0; n * 8]);
            let row = [256.0, 1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
            let weight = device.put(DType::Bf16, &[o, 8], &row.repeat(o));
            let outputs = |pattern: [f32; 3]| {
                device.put(DType::Bf16, &[n, o], &pattern.repeat(n * o)[..n * o])
            };
            let mut out = outputs([0.125, 0.0, -7.0]);
            let args = matmul::Forward {
                out: out.view_mut(),
                inp: inp.view(),
                weight: weight.view(),
                precision,
            };
            matmul::forward_from(cuda, args, AccumulatorInit::Existing).unwrap();
            let want = device.bits(&outputs([258.0, 256.0, 250.0]));
            assert!(device.bits(&out) == want, "{name}, {precision:?}");
        }
    };
    each_device(|cuda, name| check(cuda, name));
    if let Some((cuda, _)) = crate::warp_groups::open() {
        check(&cuda, "wgmma");
    }
}

#[test]
fn emulated_tensor_core_sums_match_an_independent_model() {
    for architecture in [Architecture::Hopper, Architecture::Ampere] {
        match Emulator::open(&Emulator::default_path(), architecture, ThreadOrder::Random) {
            Ok(emulator) => check_matmuls(&with_mma_kernels(emulator), architecture, 128),
            Err(why) => println!("SKIPPED no-emulator: {why}"),
        }
    }
}

/// Numbers of many sizes. Some are so small that products are flushed or truncated.
fn wide(n: usize, period: usize) -> Vec<f32> {
    let mut x = paint(n, period);
    for (i, x) in x.iter_mut().enumerate() {
        *x *= match i * 13 % period % 17 {
            1 => 1e5,
            2 => 1e-6,
            3 => 1e-19,
            4 => -3e18,
            _ => 1.0,
        };
    }
    x
}

/// All matmuls of a linear layer, on inputs from `numbers(count, period)`. The weight gradient
/// starts from zero, and then from `paint(count, 101)`.
pub fn run_matmuls(
    device: &Device<'_>,
    precision: Profile,
    shape @ [n, i, o]: [usize; 3],
    numbers: fn(usize, usize) -> Vec<f32>,
) -> Bits {
    let inp = numbers(n * i, 1009);
    let weight = numbers(o * i, 997);
    let dout = numbers(n * o, 613);
    let gradient = |start| backward_weight_case(shape, precision, start);
    let passes = [
        device.run(&forward_case(shape, precision), &[&inp, &weight]),
        device.run(&backward_input_case(shape, precision), &[&dout, &weight]),
        device.run(&gradient(AccumulatorInit::Zero), &[&dout, &inp]),
        device.run(&gradient(AccumulatorInit::Existing), &[&paint(o * i, 101), &dout, &inp]),
    ];
    passes.concat()
}
