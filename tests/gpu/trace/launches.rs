//! Launches do not grow with the documents of a batch, or with the sequences that are decoded.

use std::mem;
use std::sync::Arc;

use neuroshard_data::DOCUMENT_START;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{
    ActivationMode, Activations, Config, Dims, KvCache, MicroBatch, NeuroLlm, NewTokens,
    PackedModel, Params,
};

use super::recorder::{Call, CallLog, RecordingDevice};
use crate::gradients::Backward;

#[test]
fn packed_chats_take_the_launches_of_plain_text() {
    for precision in [Profile::Grid, Profile::Bf16] {
        let (gpu, log) = open();
        let model = model(&gpu, precision);
        let shape = (2, SEQ_LEN);
        let mut acts =
            Activations::new(&gpu, model.dims(), precision, shape, ActivationMode::Stored).unwrap();
        let mut grads = model.gradients(&gpu).unwrap();
        let mut step = |chat_len: usize| {
            let flag = |i: usize| if i.is_multiple_of(chat_len) { DOCUMENT_START } else { 0 };
            let tokens = Vec::from_iter((0..2 * SEQ_LEN).map(flag));
            let batch = MicroBatch { tokens: &tokens, targets: &[0; 2 * SEQ_LEN] };
            take(&log);
            model.forward_backward(&gpu, batch, 1.0, &mut acts, &mut grads).unwrap();
            take(&log)
        };
        // The first batch of documents allocates the tables and the scratch memory.
        step(700);
        let plain = step(SEQ_LEN);
        assert!(!plain.contains(&Call::AllocateOrFree));
        for chat_len in [300, 37, 1] {
            assert_eq!(without_sizes(step(chat_len)), without_sizes(plain.clone()), "{chat_len}");
        }
        // Other documents have the same grids and arguments, so they can replay a graph.
        assert_eq!(step(300), step(170));
    }
}

#[test]
fn decoding_allocates_nothing_and_launches_the_same_for_any_batch() {
    for precision in [Profile::Grid, Profile::Bf16] {
        let (gpu, log) = open();
        let model = PackedModel::new(&gpu, model(&gpu, precision)).unwrap();
        let [one, many] = [1, 32].map(|sequences| {
            let new_cache = |_| KvCache::new(&gpu, &model, SEQ_LEN).unwrap();
            let mut caches = Vec::from_iter((0..sequences).map(new_cache));
            let mut step = |tokens: &dyn Fn(usize) -> usize| {
                let new = caches.iter_mut().enumerate();
                let new =
                    new.map(|(i, sequence)| NewTokens { sequence, tokens: &PROMPT[..tokens(i)] });
                take(&log);
                model.append(&gpu, &mut Vec::from_iter(new)).unwrap();
                take(&log)
            };
            step(&|i| 100 + 7 * i);
            step(&|_| 1);
            let token = step(&|_| 1);
            assert!(!token.contains(&Call::AllocateOrFree), "{precision:?}, {sequences}");
            // These cross the end of a tile of keys.
            for _ in 0..30 {
                assert_eq!(step(&|_| 1), token, "{precision:?}, {sequences}");
            }
            without_sizes(token)
        });
        assert_eq!(one, many, "{precision:?}");
    }
}

fn open() -> (Cuda, Arc<CallLog>) {
    let log = Arc::new(CallLog::default());
    (Cuda::new(Arc::new(RecordingDevice { log: log.clone(), is_compute: true })), log)
}

/// A model with a bias and QK-norm, which need buffers of their own.
fn model(gpu: &Cuda, precision: Profile) -> NeuroLlm {
    let [width, layers, heads, kv_heads, ffn, vocab] = [256, 3, 4, 2, 512, 512].map(Some);
    let config = Config { width, layers, heads, kv_heads, ffn, vocab, ..Config::default() };
    let dims = Dims { qkv_bias: true, qk_norm: true, ..config.dims().unwrap() };
    let params = Params::zeros(gpu, &dims).unwrap();
    NeuroLlm::new(gpu, dims, precision, params, SEQ_LEN).unwrap()
}

fn take(log: &CallLog) -> Vec<Call> {
    mem::take(&mut *log.compute.lock().unwrap())
}

/// The name of each kernel, and the kind of each other call.
fn without_sizes(calls: Vec<Call>) -> Vec<&'static str> {
    let name = |call| match call {
        Call::Kernel { name, .. } => name,
        Call::AllocateOrFree => "allocation",
        Call::Download(_) => "download",
        _ => "copy",
    };
    calls.into_iter().map(name).collect()
}

const SEQ_LEN: usize = 1024;
const PROMPT: [u32; SEQ_LEN] = [0; SEQ_LEN];
