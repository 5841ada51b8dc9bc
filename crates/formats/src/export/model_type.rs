//! The architectures of transformers that NeuroLLM supports, and their defaults.

use neuroshard_model::Dims;
use serde_json::{Map, Value};

/// A `model_type` of `config.json`.
#[derive(Debug)]
pub(super) struct ModelType {
    pub name: &'static str,
    /// The class name in transformers.
    pub architecture: &'static str,
    pub qkv_bias: bool,
    pub qk_norm: bool,
    /// The default. `None`: as many as query heads.
    pub kv_heads: Option<usize>,
    /// The default. `None`: the width divided by the heads.
    pub head_dim: Option<usize>,
    /// The default context length.
    pub positions: usize,
    /// The default sliding window.
    pub window: Option<u64>,
}

impl ModelType {
    /// The type that `config` names, if it is supported.
    pub fn from_config(config: &Map<String, Value>) -> Option<&'static Self> {
        let name = config.get("model_type")?.as_str()?;
        [&LLAMA, &MISTRAL, &QWEN2, &QWEN3].into_iter().find(|known| known.name == name)
    }

    /// The type that a model is exported as, unless it was imported as another.
    pub fn from_dims(dims: &Dims) -> &'static Self {
        match (dims.qkv_bias, dims.qk_norm) {
            (false, false) => &LLAMA,
            (true, _) => &QWEN2,
            (false, true) => &QWEN3,
        }
    }

    /// Whether it is Qwen 2 or 3.
    pub fn is_qwen(&self) -> bool {
        self.qkv_bias || self.qk_norm
    }
}

pub(super) const LLAMA: ModelType = ModelType {
    name: "llama",
    architecture: "LlamaForCausalLM",
    qkv_bias: false,
    qk_norm: false,
    kv_heads: None,
    head_dim: None,
    positions: 2048,
    window: None,
};

pub(super) const MISTRAL: ModelType = ModelType {
    name: "mistral",
    architecture: "MistralForCausalLM",
    kv_heads: Some(8),
    positions: 131_072,
    window: Some(4096),
    ..LLAMA
};

const QWEN2: ModelType = ModelType {
    name: "qwen2",
    architecture: "Qwen2ForCausalLM",
    qkv_bias: true,
    kv_heads: Some(32),
    positions: 32_768,
    window: Some(4096),
    ..LLAMA
};

const QWEN3: ModelType = ModelType {
    name: "qwen3",
    architecture: "Qwen3ForCausalLM",
    qkv_bias: false,
    qk_norm: true,
    head_dim: Some(128),
    ..QWEN2
};
