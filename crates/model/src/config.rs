//! The model's sizes: presets, and the table `[model]` of a config file.

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::lora::Lora;
use super::rope_scaling::{RopeScaling, RopeType};

/// `[model]`: the architecture, as a preset, explicit sizes, or a preset with overrides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of a preset; the list is below. Default: `"nano"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("covered_by" = "the model's dimensions"))]
    #[schemars(extend("replaces" = [
        "model.size", "model.width", "model.layers", "model.heads", "model.kv_heads",
        "model.head_dim", "model.ffn"
    ]))]
    pub preset: Option<String>,
    /// Model width (C). Default: the preset's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub width: Option<usize>,
    /// Number of transformer blocks (L). Default: the preset's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layers: Option<usize>,
    /// Number of query heads (H). Default: the preset's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heads: Option<usize>,
    /// Number of key/value heads (K) for grouped-query attention, a divisor of `heads`. Default:
    /// the preset's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kv_heads: Option<usize>,
    /// Head dimension (D), even. Default: `width / heads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head_dim: Option<usize>,
    /// Feed-forward width (F). Default: the preset's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ffn: Option<usize>,
    /// Vocabulary size (V), at least that of the dataset's tokenizer. Default: the dataset's, or
    /// the preset's if there is no prepared dataset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vocab: Option<usize>,
    /// Tie the LM head to the embedding, which saves V x C parameters. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tied: Option<bool>,
    /// Activation checkpointing: recompute each block in the backward pass instead of storing its
    /// activations. Saves memory for about a third more time; results are bitwise identical.
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("without_effect" = "recomputed activations are bitwise identical"))]
    pub recompute: Option<bool>,
    /// Added to the mean square in RMSNorm. Default: `1e-5`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub norm_eps: Option<f64>,
    /// RoPE base (theta), above 1. Default: `10000`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_base: Option<f64>,
    /// The kind of RoPE scaling. Default: `"yarn"` if `train.seq_len` exceeds the context of the
    /// model of `--from`; otherwise `"llama3"` with `rope_original_positions`, else `"linear"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_type: Option<RopeType>,
    /// RoPE scaling for longer sequences: divides the frequencies by this, at least 1. Default: no
    /// scaling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_factor: Option<f64>,
    /// The context length before the scaling. With it, `rope_factor` applies only to low
    /// frequencies, as in Llama 3.1 and YaRN. Default: none, which scales all frequencies (linear).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_original_positions: Option<usize>,
    /// Frequencies with fewer turns in `rope_original_positions` are scaled fully. YaRN calls it
    /// `beta_slow`. Default: `1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_low_freq_factor: Option<f64>,
    /// Frequencies with more turns in `rope_original_positions` are not scaled. YaRN calls it
    /// `beta_fast`. Default: `4`, or `32` with YaRN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_high_freq_factor: Option<f64>,
    /// YaRN multiplies queries and keys by this, above 0 and at most 100. Default:
    /// `1 + 0.1 ln(rope_factor)`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_attention_factor: Option<f64>,
    /// Whether YaRN rounds the range of partly scaled frequencies to whole pairs. Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rope_truncate: Option<bool>,
    /// Add a bias to queries, keys and values. The model is exported as Qwen 2. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qkv_bias: Option<bool>,
    /// QK-norm: apply RMSNorm to each query and key head before RoPE, against exploding attention
    /// logits. The model is exported as Qwen 3. Not with `qkv_bias`. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qk_norm: Option<bool>,
    /// In training, round the residual stream and its gradient to 8 bits after every this many
    /// layers. Pipeline stages that meet at such a cut send 9 bits per element. Inference and
    /// export ignore it. Default: `0`, no cuts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut_every: Option<usize>,
    /// LoRA: freeze the model of `--from`, and train an adapter of this rank for every matrix of
    /// its blocks; 16 is usual (docs/train/lora.md). Default: `0`, train all weights.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lora_rank: Option<usize>,
    /// The adapter is multiplied by `lora_alpha / lora_rank`. Default: `32`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lora_alpha: Option<f64>,
    /// Tokens whose rows of the embedding and the LM head are trained with the adapter, as ranges
    /// of IDs with both ends: `[[1, 2], [9, 9]]`, or `[]` for none. Of more than eight ranges, the
    /// closest are joined. Default: the dataset's special tokens that the model has not learned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lora_tokens: Option<Vec<[u32; 2]>>,
    /// The hash of the frozen weights. Default: none; `train --from` sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub lora_base: Option<Hash>,
}

/// The sizes of a valid model.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dims {
    /// Model width (C).
    pub width: usize,
    /// Blocks (L).
    pub layers: usize,
    /// Query heads (H).
    pub heads: usize,
    /// Key/value heads (K).
    pub kv_heads: usize,
    /// Head width (D).
    pub head_dim: usize,
    /// Feed-forward width (F).
    pub ffn: usize,
    /// Vocabulary size (V).
    pub vocab: usize,
    /// Whether the LM head is the embedding table.
    pub tied: bool,
    /// Added to the mean square in RMSNorm.
    pub norm_eps: f32,
    /// Base of the rotary angles.
    pub rope_base: f64,
    // The fields below are serialized only if set, so that a Llama's job hash does not have them.
    /// How the rotary frequencies are scaled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rope_scaling: Option<RopeScaling>,
    /// Whether queries, keys and values have a bias (Qwen 2).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub qkv_bias: bool,
    /// Whether query and key heads are normalized (Qwen 3).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub qk_norm: bool,
    /// Layers between two cuts in training; 0: no cuts.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cut_every: usize,
    /// The adapter, if only that is trained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lora: Option<Lora>,
}

fn is_zero(value: &usize) -> bool {
    *value == 0
}

/// A named set of sizes.
#[derive(Clone, Copy, Debug)]
pub struct Preset {
    pub name: &'static str,
    /// Width, layers, heads, kv_heads, head_dim, ffn, vocab.
    extents: [usize; 7],
}

/// All presets, smallest first. Each has three query heads per key/value head.
pub const PRESETS: &[Preset] = &[
    Preset { name: "nano", extents: [192, 6, 6, 2, 32, 512, 4096] },
    Preset { name: "tiny", extents: [384, 6, 6, 2, 64, 1024, 8192] },
    Preset { name: "125m", extents: [768, 12, 12, 4, 64, 2048, 32000] },
    Preset { name: "350m", extents: [1152, 20, 18, 6, 64, 3072, 32000] },
    Preset { name: "1b", extents: [1920, 24, 15, 5, 128, 5120, 32000] },
    Preset { name: "3b", extents: [3072, 28, 24, 8, 128, 8192, 32000] },
    Preset { name: "7b", extents: [4224, 34, 33, 11, 128, 11264, 32000] },
    Preset { name: "13b", extents: [5376, 40, 42, 14, 128, 14336, 32000] },
    Preset { name: "70b", extents: [8448, 90, 66, 22, 128, 22528, 32000] },
];

impl Config {
    /// The configuration that has every size of `dims`.
    pub fn of_dims(dims: &Dims) -> Self {
        Self {
            preset: None,
            width: Some(dims.width),
            layers: Some(dims.layers),
            heads: Some(dims.heads),
            kv_heads: Some(dims.kv_heads),
            head_dim: Some(dims.head_dim),
            ffn: Some(dims.ffn),
            vocab: Some(dims.vocab),
            tied: Some(dims.tied),
            recompute: None,
            norm_eps: Some(shortest_decimal(dims.norm_eps)),
            rope_base: Some(dims.rope_base),
            qkv_bias: dims.qkv_bias.then_some(true),
            qk_norm: dims.qk_norm.then_some(true),
            cut_every: (dims.cut_every > 0).then_some(dims.cut_every),
            lora_rank: dims.lora.map(|lora| lora.rank),
            lora_alpha: dims.lora.map(|lora| lora.alpha),
            lora_tokens: dims.lora.map(|lora| lora.tokens.into()),
            lora_base: dims.lora.and_then(|lora| lora.base),
            ..dims.rope_scaling.map(RopeScaling::to_config).unwrap_or_default()
        }
    }

    /// The same model with its sizes and options spelled out. The keys of RoPE scaling and of an
    /// adapter appear only if the model has them. An invalid configuration stays as it is.
    pub fn with_all_keys(&self) -> Self {
        let Ok(dims) = self.dims() else { return self.clone() };
        let sizes = Self::of_dims(&dims);
        Self {
            preset: self.preset.clone(),
            recompute: Some(self.recompute()),
            qkv_bias: Some(dims.qkv_bias),
            qk_norm: Some(dims.qk_norm),
            cut_every: Some(dims.cut_every),
            lora_rank: sizes.lora_rank.or(Some(0)),
            lora_alpha: sizes.lora_alpha.or(self.lora_alpha),
            // Its default depends on the weights of the base model.
            lora_tokens: self.lora_tokens.clone(),
            ..sizes
        }
    }

    /// The sizes of this configuration, or all errors.
    pub fn dims(&self) -> Result<Dims, ValidationErrors> {
        let name = self.preset.as_deref().unwrap_or(PRESETS[0].name);
        let Some(preset) = PRESETS.iter().find(|p| p.name == name) else {
            let names: Vec<_> = PRESETS.iter().map(|p| p.name).collect();
            return Err(ValidationErrors::single(
                "model.preset",
                format!(
                    "there is no preset `{name}`; choose from {}, or set model.size",
                    names.join(", ")
                ),
            ));
        };
        let [width, layers, heads, kv_heads, head_dim, ffn, vocab] = preset.extents;
        let reshaped = self.width.is_some() || self.heads.is_some();
        let width = self.width.unwrap_or(width);
        let heads = self.heads.unwrap_or(heads);
        let head_dim = match self.head_dim {
            Some(d) => d,
            None if reshaped && heads > 0 => width / heads,
            None => head_dim,
        };
        let dims = Dims {
            width,
            layers: self.layers.unwrap_or(layers),
            heads,
            kv_heads: self.kv_heads.unwrap_or(kv_heads),
            head_dim,
            ffn: self.ffn.unwrap_or(ffn),
            vocab: self.vocab.unwrap_or(vocab),
            tied: self.tied.unwrap_or(false),
            norm_eps: self.norm_eps.unwrap_or(1e-5) as f32,
            rope_base: self.rope_base.unwrap_or(10_000.0),
            rope_scaling: self.rope_scaling()?,
            qkv_bias: self.qkv_bias.unwrap_or(false),
            qk_norm: self.qk_norm.unwrap_or(false),
            cut_every: self.cut_every.unwrap_or(0),
            lora: self.lora()?,
        };
        let mut errors = dims.validate().err().unwrap_or_default();
        if self.head_dim.is_none() && reshaped && heads > 0 && !width.is_multiple_of(heads) {
            errors.push(
                "model.heads",
                format!(
                    "the width {width} is not a multiple of {heads} heads; change one, or \
                set model.head_dim"
                ),
            );
        }
        errors.into_result().map(|()| dims)
    }

    fn lora(&self) -> Result<Option<Lora>, ValidationErrors> {
        let has_keys =
            self.lora_alpha.is_some() || self.lora_base.is_some() || self.lora_tokens.is_some();
        if self.lora_rank.is_none() && has_keys {
            let reason = "is missing; the other LoRA keys need it";
            return Err(ValidationErrors::single("model.lora_rank", reason));
        }
        let alpha = self.lora_alpha.unwrap_or(Lora::DEFAULT_ALPHA);
        let rank = self.lora_rank.filter(|rank| *rank > 0);
        let tokens = self.lora_tokens.clone().unwrap_or_default().into();
        Ok(rank.map(|rank| Lora { rank, alpha, base: self.lora_base, tokens }))
    }

    /// Whether activation checkpointing is on.
    pub fn recompute(&self) -> bool {
        self.recompute.unwrap_or(false)
    }
}

/// The shortest decimal number that gives the same f32.
pub fn shortest_decimal(value: f32) -> f64 {
    let short = value.to_string().parse().unwrap_or(f64::from(value));
    if short as f32 == value { short } else { f64::from(value) }
}

impl Dims {
    /// Whether all weights, apart from an adapter, have the same shapes as in `other`.
    pub fn has_shape_of(&self, other: &Self) -> bool {
        let Self { norm_eps, rope_base, rope_scaling, cut_every, lora, .. } = *other;
        Self { norm_eps, rope_base, rope_scaling, cut_every, lora, ..*self } == *other
    }

    /// The model without its adapter, or with that merged into its weights.
    pub fn without_lora(&self) -> Self {
        Self { lora: None, ..*self }
    }

    /// Whether training updates an embedding that the LM head shares.
    pub fn trains_tied_head(&self) -> bool {
        self.tied && self.trainable_rows() > 0
    }

    /// Whether a cut lies before block `layer`.
    pub fn is_cut(&self, layer: usize) -> bool {
        (1..self.layers).contains(&layer) && layer.is_multiple_of(self.cut_every)
    }

    /// Checks that these sizes describe a valid model.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let extents = [
            ("width", self.width),
            ("layers", self.layers),
            ("heads", self.heads),
            ("kv_heads", self.kv_heads),
            ("head_dim", self.head_dim),
            ("ffn", self.ffn),
            ("vocab", self.vocab),
        ];
        for (key, value) in extents {
            errors.require_within(format!("model.{key}"), value, 1..=MAX_EXTENT);
        }
        if self.kv_heads > 0 && !self.heads.is_multiple_of(self.kv_heads) {
            errors.push(
                "model.kv_heads",
                format!("{} does not divide the {} query heads", self.kv_heads, self.heads),
            );
        }
        if !self.head_dim.is_multiple_of(2) {
            errors.push(
                "model.head_dim",
                format!("{} is odd; the rotary position embedding needs pairs", self.head_dim),
            );
        }
        if !(self.norm_eps.is_finite() && self.norm_eps > 0.0) {
            errors.push("model.norm_eps", format!("{} is not a positive number", self.norm_eps));
        }
        if !(self.rope_base.is_finite() && self.rope_base > 1.0) {
            errors.push("model.rope_base", format!("{} is not a number above 1", self.rope_base));
        }
        if let Some(scaling) = self.rope_scaling {
            scaling.validate(&mut errors);
        }
        if let Some(lora) = self.lora {
            lora.validate(self, &mut errors);
        }
        if self.qkv_bias && self.qk_norm {
            let reason = "no architecture that can be exported also has model.qkv_bias; choose one";
            errors.push("model.qk_norm", reason);
        }
        errors.into_result()
    }

    /// How the model differs from a Llama without RoPE scaling, for hashes: a tag for each option
    /// that is on, followed by its values.
    pub fn option_words(&self) -> Vec<u64> {
        let mut words = self.rope_scaling.map_or_else(Vec::new, RopeScaling::words);
        if self.qkv_bias {
            words.push(3);
        }
        if self.qk_norm {
            words.push(4);
        }
        if let Some(Lora { rank, alpha, base, tokens }) = self.lora {
            words.extend([5, rank as u64, alpha.to_bits()]);
            let base = base.map_or([0; 32], |hash| hash.0);
            words.extend(base.as_chunks().0.iter().copied().map(u64::from_le_bytes));
            for run in tokens.runs() {
                words.extend([7, run.tokens.start as u64, run.tokens.end as u64]);
            }
        }
        words
    }

    /// Width of a packed row of queries, keys and values: `(H + 2K)·D`.
    pub fn qkv_width(&self) -> usize {
        (self.heads + 2 * self.kv_heads) * self.head_dim
    }

    /// Width of all query heads: `H·D`.
    pub fn heads_width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Number of weights in the matrices of the transformer blocks.
    pub fn block_parameters(&self) -> u64 {
        let [c, f, layers] = [self.width, self.ffn, self.layers].map(|x| x as u64);
        let [qkv, heads] = [self.qkv_width(), self.heads_width()].map(|x| x as u64);
        layers * (qkv * c + c * heads + 3 * f * c)
    }

    /// Number of weights in matmuls: all except the embedding, the norms and the biases.
    pub fn matmul_parameters(&self) -> u64 {
        self.block_parameters() + (self.vocab * self.width) as u64
    }

    /// Number of all weights, without an adapter.
    pub fn parameters(&self) -> u64 {
        let [c, v, layers] = [self.width, self.vocab, self.layers].map(|x| x as u64);
        let embedding = if self.tied { 0 } else { v * c };
        let bias = if self.qkv_bias { self.qkv_width() as u64 } else { 0 };
        let qk_norms = if self.qk_norm { 2 * self.head_dim as u64 } else { 0 };
        self.matmul_parameters() + embedding + layers * (2 * c + bias + qk_norms) + c
    }

    /// Number of weights that training changes.
    pub fn trainable_parameters(&self) -> u64 {
        if self.lora.is_none() {
            return self.parameters();
        }
        let of_block: u64 = self.factor_shapes().iter().map(|it| (it[0] * it[1]) as u64).sum();
        let tables = if self.tied { 1 } else { 2 };
        let of_tokens = (tables * self.trainable_rows() * self.width) as u64;
        of_block.saturating_mul(self.layers as u64).saturating_add(of_tokens)
    }

    /// `6 · N_matmul`. Frozen weights have no gradient, which saves a third.
    fn matmul_flops_per_token(&self) -> u64 {
        match self.lora {
            Some(_) => 4 * self.matmul_parameters() + 6 * self.trainable_parameters(),
            None => 6 * self.matmul_parameters(),
        }
    }

    /// FLOPs for training on one token of a sequence of `seq_len` tokens, with the real cost of
    /// causal attention: `6 · N_matmul + 6 · L · H · D · T` (as in llm.c).
    pub fn flops_per_token_strict(&self, seq_len: usize) -> u64 {
        let attention = 6 * (self.layers * self.heads_width() * seq_len) as u64;
        self.matmul_flops_per_token() + attention
    }

    /// The same, but attention counts as if it were not causal (as in nanoGPT and torchtitan): `6 ·
    /// N_matmul + 12 · L · H · D · T`.
    pub fn flops_per_token_full(&self, seq_len: usize) -> u64 {
        let attention = 12 * (self.layers * self.heads_width() * seq_len) as u64;
        self.matmul_flops_per_token() + attention
    }
}

/// Larger sizes are typos. With this limit, the products below never overflow 64 bits.
const MAX_EXTENT: usize = 1 << 20;
