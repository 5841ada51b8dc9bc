//! Golden files computed by other implementations. See tests/golden/README.md.

use std::path::Path;

use half::bf16;
use neuroshard_formats::export::HfDir;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{
    ActivationMode, Activations, BlockParams, Dims, MicroBatch, NeuroLlm, Params,
};
use safetensors::{Dtype, SafeTensors};

use crate::gradients::Backward;
use crate::reference::compare::{assert_close, tolerance};
use crate::reference::neurollm;
use crate::reference::neurollm::Matrix;

/// A Hugging Face Llama, and PyTorch's f32 outputs for it.
struct Llama {
    name: &'static str,
    dims: Dims,
    seq_len: usize,
    weights: Params<Vec<f32>>,
    tokens: Vec<u32>,
    targets: Vec<u32>,
    logits: Vec<f32>,
    losses: Vec<f32>,
    grads: Params<Vec<f32>>,
}

const LLAMAS: [&str; 3] = ["llama-groups-of-three", "llama-tied", "llama-long"];

fn llama(name: &'static str) -> Llama {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let bytes = std::fs::read(dir.join(name).with_extension("safetensors")).unwrap();
    let file = SafeTensors::deserialize(&bytes).unwrap();
    let (_, header) = SafeTensors::read_metadata(&bytes).unwrap();
    let made = &header.metadata().as_ref().unwrap()["made"];
    let made: serde_json::Value = serde_json::from_str(made).unwrap();
    let config = &made["config"];
    let extent = |key: &str| config[key].as_u64().unwrap() as usize;
    let dims = Dims {
        width: extent("width"),
        layers: extent("layers"),
        heads: extent("heads"),
        kv_heads: extent("kv_heads"),
        head_dim: extent("head_dim"),
        ffn: extent("ffn"),
        vocab: extent("vocab"),
        tied: config["tied"].as_bool().unwrap(),
        norm_eps: config["eps"].as_f64().unwrap() as f32,
        rope_base: config["rope_base"].as_f64().unwrap(),
        rope_scaling: None,
        qkv_bias: false,
        qk_norm: false,
        cut_every: 0,
        lora: None,
    };
    let names = hugging_face_names(&dims);
    let mapped: usize = names.as_ref().into_named().iter().map(|(_, parts)| parts.len()).sum();
    assert_eq!(file.len(), 2 * mapped + 4, "{name}: every tensor has a place in the model");
    // The rows of the parts, one after the other.
    let read = |prefix: &str| {
        names.as_ref().map(|_, parts: &Vec<String>| {
            parts.iter().flat_map(|part| floats(&file, &format!("{prefix}{part}"))).collect()
        })
    };
    Llama {
        name,
        seq_len: extent("seq_len"),
        weights: read(""),
        tokens: integers(&file, "tokens"),
        targets: integers(&file, "targets"),
        logits: floats(&file, "logits"),
        losses: floats(&file, "losses"),
        grads: read("grad."),
        dims,
    }
}

/// The tensors of a Hugging Face Llama whose rows, one after the other, are each weight.
fn hugging_face_names(dims: &Dims) -> Params<Vec<String>> {
    let block = |layer: usize| {
        let names = BlockParams::<&'static [&'static str]>::HF_NAMES;
        let in_layer = |part: &&str| format!("model.layers.{layer}.{part}");
        let full = |_: &str, parts: &[&str]| {
            Ok::<_, std::convert::Infallible>(parts.iter().map(in_layer).collect())
        };
        BlockParams { qkv_bias: None, q_norm: None, k_norm: None, ..names.try_map(full).unwrap() }
    };
    Params {
        embedding: vec!["model.embed_tokens.weight".into()],
        blocks: (0..dims.layers).map(block).collect(),
        final_norm: vec!["model.norm.weight".into()],
        lm_head: (!dims.tied).then(|| vec!["lm_head.weight".into()]),
    }
}

fn floats(file: &SafeTensors<'_>, name: &str) -> Vec<f32> {
    let tensor = file.tensor(name).unwrap_or_else(|e| panic!("{name}: {e}"));
    match tensor.dtype() {
        Dtype::F32 => words(tensor.data()).map(f32::from_le_bytes).collect(),
        Dtype::BF16 => {
            let (halves, _) = tensor.data().as_chunks();
            halves.iter().map(|half| bf16::from_le_bytes(*half).to_f32()).collect()
        }
        other => panic!("{name}: {other:?}"),
    }
}

fn integers(file: &SafeTensors<'_>, name: &str) -> Vec<u32> {
    let tensor = file.tensor(name).unwrap();
    assert_eq!(tensor.dtype(), Dtype::I32, "{name}");
    words(tensor.data()).map(u32::from_le_bytes).collect()
}

fn words(data: &[u8]) -> impl Iterator<Item = [u8; 4]> {
    data.as_chunks::<4>().0.iter().map(|b| [b[0], b[1], b[2], b[3]])
}

fn in_f64(values: &[f32]) -> Vec<f64> {
    values.iter().map(|&x| f64::from(x)).collect()
}

/// Logits, losses and gradients of our model against the file's.
fn check(llama: &Llama, level: SimdLevel, precision: Profile, activation_mode: ActivationMode) {
    let Llama { dims, seq_len, tokens, targets, .. } = llama;
    let cpu = Cpu::new(level, 2).unwrap();
    let shapes = Params::shapes(dims);
    let params = llama.weights.as_ref().zip(shapes);
    let params = params.map(|_, (values, shape)| Tensor::from_slice(values, &shape));
    let model = NeuroLlm::new(&cpu, *dims, precision, params, *seq_len).unwrap();
    let sequences = tokens.len() / seq_len;
    let mut acts =
        Activations::new(&cpu, dims, precision, (sequences, *seq_len), activation_mode).unwrap();
    let mut grads = model.gradients(&cpu).unwrap();
    let scale = 1.0 / tokens.len() as f32;
    model
        .forward_backward(&cpu, MicroBatch { tokens, targets }, scale, &mut acts, &mut grads)
        .unwrap();
    grads.add_tied_head(&cpu).unwrap();

    // Twice, because PyTorch rounds too.
    let tolerance = 2.0 * tolerance(precision, dims, tokens.len());
    let what =
        |name: &str| format!("{}, {level}, {precision:?}, {activation_mode:?}: {name}", llama.name);
    let logits = tokens.chunks(*seq_len).flat_map(|t| model.logits(&cpu, t).unwrap());
    let logits = logits.collect::<Vec<_>>();
    assert_close(&what("logits"), &logits, &in_f64(&llama.logits), tolerance);
    assert_close(&what("losses"), acts.losses().host(), &in_f64(&llama.losses), tolerance);
    grads.params.as_ref().zip(llama.grads.as_ref()).map(|name, (got, want): (&Tensor, _)| {
        assert_close(&what(name), got.host(), &in_f64(want), tolerance);
    });
}

#[test]
fn llamas_match_transformers() {
    for name in LLAMAS {
        let llama = llama(name);
        for level in [SimdLevel::PORTABLE, SimdLevel::best()] {
            for activation_mode in [ActivationMode::Stored, ActivationMode::Recomputed] {
                check(&llama, level, Profile::F32, activation_mode);
                check(&llama, level, Profile::Grid, activation_mode);
            }
        }
    }
}

/// The two independent references agree: f64 and PyTorch.
#[test]
fn llama_golden_files_match_the_reference() {
    for name in LLAMAS {
        let Llama { dims, seq_len, weights, tokens, targets, logits, losses, grads, .. } =
            llama(name);
        let weights = weights.zip(Params::shapes(&dims));
        let weights = weights.map(|_, (values, shape)| Matrix::of(&values, &shape));
        let trace = neurollm::forward(&dims, &weights, &tokens, seq_len);
        let want = neurollm::backward(&dims, &weights, (&tokens, &targets), seq_len, &trace);
        let tolerance = tolerance(Profile::F32, &dims, tokens.len());
        assert_close(&format!("{name}: logits"), &logits, &trace.logits.data, tolerance);
        let want_losses = neurollm::losses(&trace.logits, &targets);
        assert_close(&format!("{name}: losses"), &losses, &want_losses, tolerance);
        grads.zip(want).map(|weight, (got, want)| {
            assert_close(&format!("{name}: {weight}"), &got, &want.data, tolerance);
        });
    }
}

/// A directory written by transformers itself: f16, tied, in several files.
#[test]
fn imported_model_matches_transformers_logits() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/hf-folder");
    let opened = HfDir::open(&dir).unwrap();
    let dims = opened.model().dims;
    assert_eq!((dims.heads, dims.kv_heads, dims.tied, dims.rope_base), (6, 2, true, 20_000.0));
    assert_eq!((opened.model().positions, opened.model().eos_token), (40, Some(3)));
    check_logits(&dir);
}

/// Directories written by transformers, with random biases and norms, and more tokens than the
/// original context of the RoPE scaling.
#[test]
fn other_architectures_match_transformers_logits() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/hf-architectures");
    for name in ["llama3", "linear", "qwen2", "qwen3", "yarn"] {
        check_logits(&dir.join(name));
    }
}

fn check_logits(dir: &Path) {
    let opened = HfDir::open(dir).unwrap();
    let dims = opened.model().dims;
    let said = std::fs::read_to_string(dir.join("logits.json")).unwrap();
    let said: serde_json::Value = serde_json::from_str(&said).unwrap();
    let tokens: Vec<u32> = serde_json::from_value(said["tokens"].clone()).unwrap();
    let logits: Vec<Vec<f64>> = serde_json::from_value(said["logits"].clone()).unwrap();
    let mut weights = opened.weights().iter().map(|weight| {
        let mut tensor = Tensor::zeros(DType::F32, &weight.shape);
        opened.read(weight, tensor.host_mut()).unwrap();
        tensor
    });
    let params = Params::shapes(&dims).map(|_, _| weights.next().unwrap());
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let model = NeuroLlm::new(&cpu, dims, Profile::F32, params, tokens.len()).unwrap();
    let got = model.logits(&cpu, &tokens).unwrap();
    let tolerance = 2.0 * tolerance(Profile::F32, &dims, tokens.len());
    assert_close(&format!("logits of {}", dir.display()), &got, &logits.concat(), tolerance);
}
