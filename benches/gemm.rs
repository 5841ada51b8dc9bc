//! Our forward GEMM against gemmkit: `cargo bench --bench suite -- gemm`. Reports medians of
//! interleaved single-threaded runs. As a test (`cargo test --benches`) it runs one tiny shape.
//!
//! gemmkit guarantees no summation order across machines, so it cannot replace our kernel. It shows
//! the cost of our fixed order.

use std::time::Instant;

use gemmkit::{GemmScalar, MatMut, MatRef, Parallelism};
use half::bf16;
use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Profile, matmul};
use neuroshard_kernels::tensor::{Element, View, ViewMut};

/// `[N, I, O]` of `ffn_in` and `ffn_out` in `nano`, `tiny` and `125m`, for 1,024 tokens.
const SHAPES: [[usize; 3]; 6] = [
    [1024, 192, 1024],
    [1024, 512, 192],
    [1024, 384, 2048],
    [1024, 1024, 384],
    [1024, 768, 4096],
    [1024, 2048, 768],
];
const TURNS: usize = 21;

/// `out (N, O) = inp (N, I) · weight (O, I)ᵀ`.
#[derive(Clone)]
struct Gemm<T> {
    shape: [usize; 3],
    inp: Vec<T>,
    weight: Vec<T>,
    out: Vec<T>,
}

impl<T: GemmScalar> Gemm<T> {
    fn random(shape: [usize; 3], convert: fn(f32) -> T) -> Self {
        let normal = |step, len| {
            let mut values = vec![0.0; len];
            fill_normal(
                Address { seed: 1, purpose: Purpose::Test, step, index: 0 },
                1.0,
                &mut values,
            );
            values.into_iter().map(convert).collect()
        };
        let [n, i, o] = shape;
        Self { shape, inp: normal(0, n * i), weight: normal(1, o * i), out: vec![T::ZERO; n * o] }
    }

    fn gemmkit(&mut self) {
        let [n, i, o] = self.shape;
        let inp = MatRef::from_row_major(&self.inp, n, i);
        let weight = MatRef::from_col_major(&self.weight, i, o);
        let out = MatMut::from_row_major(&mut self.out, n, o);
        gemmkit::gemm(T::ONE, inp, weight, T::ZERO, out, Parallelism::Serial);
    }
}

impl<T: Element> Gemm<T> {
    fn ours(&mut self, cpu: &Cpu, precision: Profile) {
        let [n, i, o] = self.shape;
        let inp = View::from_slice(&self.inp, &[n, i]);
        let weight = View::from_slice(&self.weight, &[o, i]);
        let out = ViewMut::from_slice(&mut self.out, &[n, o]);
        matmul::forward(cpu, matmul::Forward { out, inp, weight, precision }).unwrap();
    }
}

fn take_turns<const N: usize>(mut sides: [&mut dyn FnMut(); N], turns: usize) -> [f64; N] {
    let mut seconds = [const { Vec::new() }; N];
    for _ in 0..turns {
        for (side, seconds) in sides.iter_mut().zip(&mut seconds) {
            let start = Instant::now();
            side();
            seconds.push(start.elapsed().as_secs_f64());
        }
    }
    seconds.map(|mut all| *all.select_nth_unstable_by(turns / 2, f64::total_cmp).1)
}

fn print_row(cpu: &Cpu, shape: [usize; 3], turns: usize) {
    let mut ours = Gemm::random(shape, |x| x);
    let mut peer = ours.clone();
    let mut ours_grid = Gemm::random(shape, bf16::from_f32);
    let mut peer_bf16 = ours_grid.clone();
    let sides: [&mut dyn FnMut(); 4] = [
        &mut || ours.ours(cpu, Profile::F32),
        &mut || peer.gemmkit(),
        &mut || ours_grid.ours(cpu, Profile::Grid),
        &mut || peer_bf16.gemmkit(),
    ];
    let [n, i, o] = shape;
    let rates =
        take_turns(sides, turns).map(|s| format!("{:.0}", (2 * n * i * o) as f64 / s / 1e9));
    let pairs = || ours.out.iter().zip(&peer.out);
    assert!(pairs().all(|(a, b)| (a - b).abs() < 1e-2), "the two implementations disagree");
    let equal = 100 * pairs().filter(|(a, b)| a.to_bits() == b.to_bits()).count() / (n * o);
    println!("| {n} x {i} x {o} | {} | {equal}% |", rates.join(" | "));
}

pub fn main() {
    // Cargo passes `--bench` only to benchmarks.
    let is_bench = std::env::args().any(|arg| arg == "--bench");
    let (shapes, turns) = if is_bench { (&SHAPES[..], TURNS) } else { (&[[5, 8, 7]][..], 1) };
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    println!("GFLOP/s of one thread, {}\n", cpu.level());
    println!(
        "| N x I x O | f32: ours | gemmkit | ours in grid | gemmkit in bf16 | equal f32 outputs |"
    );
    println!("|---|--:|--:|--:|--:|--:|");
    for &shape in shapes {
        print_row(&cpu, shape, turns);
    }
}
