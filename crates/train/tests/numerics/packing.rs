//! Compares the packing memory of matmuls with the `packed operands` class of the memory plan.

#![allow(unsafe_code, reason = "an allocator that counts")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::env;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Profile, matmul};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model as model;
use neuroshard_model::{ActivationSizes, Dims};

/// Set in the process that runs only this test.
const ALONE: &str = "NEUROSHARD_TEST_ALONE";

/// Bytes that are allocated now.
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

struct Counting;

// SAFETY: this only counts, and delegates to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Every matmul of a training step: rows of its left operand, and k.
fn matmuls(dims: &Dims, n: usize, at_once: usize) -> Vec<(usize, usize)> {
    let Dims { width: c, ffn: f, vocab: v, .. } = *dims;
    let w = dims.qkv_width();
    let hd = dims.heads_width();
    let forward = [(n, c), (n, hd), (n, c), (n, f), (at_once, c)];
    let inputs = [(n, w), (n, c), (n, 2 * f), (n, c), (at_once, v)];
    let weights = [(w, n), (c, n), (2 * f, n), (c, n), (v, at_once)];
    [forward, inputs, weights].concat()
}

/// What stays allocated after a matmul of every kind, on the one thread of `cpu`.
fn measured(cpu: &Cpu, matmuls: &[(usize, usize)]) -> usize {
    let precision = Profile::F32;
    let tensor = |rows: usize, columns: usize| {
        Tensor::from_slice(&vec![1.0f32; rows * columns], &[rows, columns])
    };
    let run = |rows: usize, k: usize, columns: usize| {
        let inp = tensor(rows, k);
        let weight = tensor(columns, k);
        let mut out = tensor(rows, columns);
        let out = out.view_mut();
        let inp = inp.view();
        let weight = weight.view();
        matmul::forward(cpu, matmul::Forward { out, inp, weight, precision }).unwrap();
        cpu.synchronize().unwrap();
    };
    let before = ALLOCATED.load(Ordering::Relaxed);
    for &(rows, k) in matmuls {
        run(rows, k, 8);
    }
    // A block of the right factor is packed. This one fills it.
    run(12, 512, 2048);
    ALLOCATED.load(Ordering::Relaxed) - before
}

#[test]
fn packing_memory_matches_the_plan() {
    // The counter is global, so the test runs in a process where nothing else allocates.
    if env::var_os(ALONE).is_none() {
        let mut alone = Command::new(env::current_exe().unwrap());
        alone.args(["--exact", "packing::packing_memory_matches_the_plan"]);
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
        let precision = Profile::F32;
        let sizes = ActivationSizes::new(&dims, precision, 1, n);
        let row_bytes = dims.vocab * precision.activation_dtype().size_bytes();
        let at_once = (sizes.logits / row_bytes as u128) as usize;
        let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
        let got = measured(&cpu, &matmuls(&dims, n, at_once));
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

/// One thread's packing buffer, plus the threads' own overhead.
const PANEL_BYTES: usize = 200 << 10;
