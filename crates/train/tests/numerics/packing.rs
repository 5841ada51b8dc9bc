//! Compares the packing memory of matmuls with the `packed operands` class of the memory plan.

#![allow(unsafe_code, reason = "an allocator that counts")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::env;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Precision, TensorCore, matmul};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_train::model;
use neuroshard_train::model::{ActivationSizes, Dims};

/// Set in the process that runs only this test.
const ALONE: &str = "NEUROSHARD_TEST_ALONE";

/// Bytes that are allocated now.
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

struct Counting;

// SAFETY: the system's allocator does everything; this one counts.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller's.
        unsafe { System.alloc(layout) }
    }
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller's.
        unsafe { System.alloc_zeroed(layout) }
    }
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller's.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Every matmul of a training step: rows of its left operand, and k.
fn matmuls(dims: &Dims, n: usize, at_once: usize) -> Vec<(usize, usize)> {
    let Dims { width: c, ffn: f, vocab: v, .. } = *dims;
    let (w, hd) = (dims.qkv_width(), dims.heads_width());
    let forward = [(n, c), (n, hd), (n, c), (n, f), (at_once, c)];
    let inputs = [(n, w), (n, c), (n, 2 * f), (n, c), (at_once, v)];
    let weights = [(w, n), (c, n), (2 * f, n), (c, n), (v, at_once)];
    [forward, inputs, weights].concat()
}

/// What stays allocated after a matmul of every kind, on the one thread of `cpu`.
fn measured(cpu: &Cpu, precision: Precision, matmuls: &[(usize, usize)]) -> usize {
    let tensor = |rows: usize, columns: usize| match precision {
        Precision::Tc(_) => Tensor::from_slice(&vec![bf16::ONE; rows * columns], &[rows, columns]),
        _ => Tensor::from_slice(&vec![1.0f32; rows * columns], &[rows, columns]),
    };
    let run = |rows: usize, k: usize, columns: usize| {
        let (inp, weight, mut out) = (tensor(rows, k), tensor(columns, k), tensor(rows, columns));
        let (out, inp, weight) = (out.view_mut(), inp.view(), weight.view());
        matmul::forward(cpu, matmul::Forward { out, inp, weight, precision }).unwrap();
        cpu.synchronize().unwrap();
    };
    let before = ALLOCATED.load(Ordering::Relaxed);
    matmuls.iter().for_each(|&(rows, k)| run(rows, k, 8));
    if !matches!(precision, Precision::Tc(_)) {
        // These profiles pack a block of the right factor. This one fills it.
        run(12, 512, 2048);
    }
    ALLOCATED.load(Ordering::Relaxed) - before
}

#[test]
fn what_matmuls_pack_is_what_the_plan_says() {
    // The counter is global, so the test runs in a process where nothing else allocates.
    if env::var_os(ALONE).is_none() {
        let mut alone = Command::new(env::current_exe().unwrap());
        alone.args(["--exact", "packing::what_matmuls_pack_is_what_the_plan_says"]);
        let output = alone.env(ALONE, "1").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
        return;
    }
    let nano = model::Config::default().dims().unwrap();
    let small = Dims { width: 24, heads: 3, kv_heads: 1, head_dim: 8, ffn: 32, vocab: 64, ..nano };
    // An exiting thread frees its packing buffers, so keep all alive until the end.
    let mut cpus = Vec::new();
    // Rows of a micro-batch: below a block of k, a model's, more than are packed at a time.
    for (dims, n) in [(small, 64), (nano, 256), (small, 3000)] {
        for precision in [Precision::F32, Precision::Bf16, Precision::Tc(TensorCore::Hopper)] {
            let sizes = ActivationSizes::new(&dims, precision, 1, n);
            let row_bytes = dims.vocab * precision.activation_dtype().size_bytes();
            let at_once = (sizes.logits / row_bytes as u128) as usize;
            let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
            let got = measured(&cpu, precision, &matmuls(&dims, n, at_once));
            let want = sizes.packing as usize;
            cpus.push(cpu);
            // The sizes of panels depend a little on the level.
            let least = want - want / 32;
            assert!(
                (least..=want + PANEL_BYTES).contains(&got),
                "{precision:?}, {n} rows: {got} bytes, {want} planned"
            );
        }
    }
}

/// One thread's packing buffer, plus the threads' own overhead.
const PANEL_BYTES: usize = 200 << 10;
