//! For docs/evidence/benchmarks.md: the gradients of a pretrained model in `grid`
//! against those in `f32`. It needs about 10 bytes of memory per parameter.

use std::path::PathBuf;
use std::{env, fs, thread};

use neuroshard_data::Tokenizer;
use neuroshard_formats::export::HfDir;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{
    ActivationMode, Activations, MicroBatch, NeuroLlm, Params, is_block_matrix,
};

use crate::gradients::Backward;

#[test]
#[ignore = "measurement: set MODEL to a Hugging Face folder, and TEXT to a book"]
fn pretrained_gradients_are_within_the_limits() {
    let grid = compare_with_f32(512);
    println!("{grid:.4?}");
    assert!(grid.median < 0.055);
    assert!(grid.lowest_cosine > 0.98);
    assert!(grid.shared < 0.05);
}

fn compare_with_f32(seq_len: usize) -> Errors {
    let [folder, text] =
        ["MODEL", "TEXT"].map(|name| PathBuf::from(env::var_os(name).expect(name)));
    let tokenizer = Tokenizer::load(&folder.join("tokenizer.json")).unwrap();
    let tokens = tokenizer.encode(&fs::read_to_string(text).unwrap()).unwrap();
    let sequences = [1, 2].map(|thirds| &tokens[tokens.len() * thirds / 3..][..=seq_len]);
    let folder = HfDir::open(&folder).unwrap();
    let exact = gradients(&folder, Profile::F32, sequences);
    Errors::new(&exact, &gradients(&folder, Profile::Grid, sequences))
}

/// For each of two sequences and each block matrix, a sample of the gradient's elements.
type Samples = [Vec<Vec<f32>>; 2];

fn gradients(folder: &HfDir, precision: Profile, sequences: [&[u32]; 2]) -> Samples {
    let cpu = &Cpu::new(SimdLevel::best(), thread::available_parallelism().unwrap().get()).unwrap();
    let dims = folder.model().dims;
    let seq_len = sequences[0].len() - 1;
    let mut params = Params::zeros(cpu, &dims).unwrap();
    for ((_, tensor), weight) in params.as_mut().into_named().into_iter().zip(folder.weights()) {
        folder.read(weight, tensor.host_mut()).unwrap();
        // Published weights are bf16. Master weights in training are not, so fill their low bits.
        for (i, x) in tensor.host_mut::<f32>().iter_mut().enumerate().filter(|(_, x)| x.is_normal())
        {
            let noise = (i as u32 ^ x.to_bits()).wrapping_mul(0x9e37_79b9) as i32 >> 16;
            *x = f32::from_bits(x.to_bits().wrapping_add_signed(noise));
        }
    }
    let model = NeuroLlm::new(cpu, dims, precision, params, seq_len).unwrap();
    let mut acts =
        Activations::new(cpu, &dims, precision, (1, seq_len), ActivationMode::Stored).unwrap();
    let mut grads = model.gradients(cpu).unwrap();
    sequences.map(|tokens| {
        let batch = MicroBatch { tokens: &tokens[..seq_len], targets: &tokens[1..] };
        grads.clear(cpu).unwrap();
        model.forward_backward(cpu, batch, 1.0 / seq_len as f32, &mut acts, &mut grads).unwrap();
        let loss = acts.losses().host::<f32>().iter().sum::<f32>() / seq_len as f32;
        println!("{}: loss {loss:.4}", precision.name());
        let all = grads.params.as_ref().into_named().into_iter();
        let matrices = all.filter(|(name, _)| is_block_matrix(name));
        matrices.map(|(_, it)| it.host::<f32>().iter().step_by(STRIDE).copied().collect()).collect()
    })
}

/// Statistics over the block matrices.
#[derive(Debug)]
struct Errors {
    /// The relative error of the sum of both sequences' gradients.
    median: f64,
    lowest_cosine: f64,
    /// The error that both sequences share, relative to the gradient that they share.
    shared: f64,
}

impl Errors {
    fn new(exact: &Samples, rounded: &Samples) -> Self {
        let mut errors = Vec::new();
        let mut shared = Vec::new();
        let mut lowest_cosine = 1.0;
        for i in 0..exact[0].len() {
            let [want, got] = [exact, rounded].map(|[a, b]| add(&a[i], 1.0, &b[i]));
            let error = add(&got, -1.0, &want);
            errors.push((dot(&error, &error) / dot(&want, &want)).sqrt());
            let cosine = dot(&got, &want) / (dot(&got, &got) * dot(&want, &want)).sqrt();
            assert!(cosine.is_finite(), "matrix {i}");
            lowest_cosine = cosine.min(lowest_cosine);
            if cosine <= 0.98 {
                println!("block {}, matrix {}: cosine {cosine:.4}", i / 4, i % 4);
            }
            let [first, second] = [0, 1].map(|s| add(&rounded[s][i], -1.0, &exact[s][i]));
            shared.push(dot(&first, &second) / dot(&exact[0][i], &exact[1][i]));
        }
        Self { median: median(errors), lowest_cosine, shared: median(shared).abs().sqrt() }
    }
}

/// `a + factor * b`.
fn add(a: &[f32], factor: f32, b: &[f32]) -> Vec<f32> {
    a.iter().zip(b).map(|(a, b)| a + factor * b).collect()
}

fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// A prime, so that the sample has elements of every row and column.
const STRIDE: usize = 23;
