//! Defines the weights of the model. Each has one line with its field, shape and Hugging Face
//! names.
//!
//! Weights, gradients, moments and names are all [`Params<T>`] for some `T`, so a new weight needs
//! only one new line here. The canonical order is: embedding, blocks ascending, final norm, LM
//! head.

use std::convert::Infallible;
use std::ops::Range;

use neuroshard_base::rng;
use neuroshard_kernels::ops::{Kernels, OpError, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};

use super::config::Dims;
use super::lora::{LORA_FACTORS, fill_initial_factor, is_lora_factor};

macro_rules! weights {
    ($(#[$doc:meta])* $name:ident($m:ident) {
        $($(#[$field_doc:meta])* $field:ident: [$($extent:expr),*] $hf:expr,)*
    } optional {
        $($(#[$opt_doc:meta])* $opt:ident if $flag:ident: [$len:expr] $opt_hf:expr,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct $name<T> {
            $($(#[$field_doc])* pub $field: T,)*
            $($(#[$opt_doc])* pub $opt: Option<T>,)*
            /// The adapter: one for each of [`LORA_FACTORS`], or none.
            pub lora: Vec<T>,
        }

        impl<T> $name<T> {
            /// Applies `f` to all names and values in canonical order. Stops at the first error.
            pub fn try_map<U, E>(
                self,
                mut f: impl FnMut(&'static str, T) -> Result<U, E>,
            ) -> Result<$name<U>, E> {
                Ok($name {
                    $($field: f(stringify!($field), self.$field)?,)*
                    $($opt: self.$opt.map(|value| f(stringify!($opt), value)).transpose()?,)*
                    lora: std::iter::zip(LORA_FACTORS, self.lora)
                        .map(|(name, value)| f(name, value))
                        .collect::<Result<_, _>>()?,
                })
            }
            /// Borrows every value.
            pub fn as_ref(&self) -> $name<&T> {
                let lora = self.lora.iter().collect();
                $name { $($field: &self.$field,)* $($opt: self.$opt.as_ref(),)* lora }
            }
            /// Borrows every value mutably.
            pub fn as_mut(&mut self) -> $name<&mut T> {
                let lora = self.lora.iter_mut().collect();
                $name { $($field: &mut self.$field,)* $($opt: self.$opt.as_mut(),)* lora }
            }
            /// The values in canonical order.
            pub fn into_vec(self) -> Vec<T> {
                let own = [$(Some(self.$field),)* $(self.$opt,)*];
                own.into_iter().flatten().chain(self.lora).collect()
            }
            /// Pairs every value with its counterpart. A weight that only one has is left out.
            pub fn zip<U>(self, other: $name<U>) -> $name<(T, U)> {
                $name {
                    $($field: (self.$field, other.$field),)*
                    $($opt: self.$opt.zip(other.$opt),)*
                    lora: self.lora.into_iter().zip(other.lora).collect(),
                }
            }
        }

        impl $name<Vec<usize>> {
            /// The shape of every weight.
            pub fn shapes($m: &Dims) -> Self {
                Self {
                    $($field: vec![$($extent),*],)*
                    $($opt: $m.$flag.then(|| vec![$len]),)*
                    lora: $m.factor_shapes(),
                }
            }
        }

        impl $name<&'static [&'static str]> {
            /// The names in a Hugging Face checkpoint, after `model.layers.N.`. Several names if
            /// the checkpoint stores one weight in several parts.
            pub const HF_NAMES: Self =
                Self { $($field: &$hf,)* $($opt: Some(&$opt_hf),)* lora: Vec::new() };
        }
    };
}

weights! {
    /// One value per weight of a transformer block.
    BlockParams(m) {
        /// `(C)`: scale of the norm before attention.
        attn_norm: [m.width]                  ["input_layernorm.weight"],
        /// `((H + 2K)·D, C)`: queries, keys, values.
        qkv: [m.qkv_width(), m.width]         ["self_attn.q_proj.weight",
                                               "self_attn.k_proj.weight",
                                               "self_attn.v_proj.weight"],
        /// `(C, H·D)`: from heads back to the width of the model.
        attn_out: [m.width, m.heads_width()]  ["self_attn.o_proj.weight"],
        /// `(C)`: scale of the norm before the feed-forward.
        ffn_norm: [m.width]                   ["post_attention_layernorm.weight"],
        /// `(2F, C)`: gate, then up.
        ffn_in: [2 * m.ffn, m.width]          ["mlp.gate_proj.weight", "mlp.up_proj.weight"],
        /// `(C, F)`: back to the width of the model.
        ffn_out: [m.width, m.ffn]             ["mlp.down_proj.weight"],
    } optional {
        /// `((H + 2K)·D)`: added to queries, keys and values.
        qkv_bias if qkv_bias: [m.qkv_width()] ["self_attn.q_proj.bias",
                                               "self_attn.k_proj.bias",
                                               "self_attn.v_proj.bias"],
        /// `(D)`: scale of the norm of each query head.
        q_norm if qk_norm: [m.head_dim]       ["self_attn.q_norm.weight"],
        /// `(D)`: scale of the norm of each key head.
        k_norm if qk_norm: [m.head_dim]       ["self_attn.k_norm.weight"],
    }
}

/// The weights of the head, or their gradients.
#[derive(Clone, Copy, Debug)]
pub struct HeadParams<T> {
    /// `(C)`.
    pub final_norm: T,
    /// `(V, C)`: the embedding table if the head is tied.
    pub lm_head: T,
}

impl<T> HeadParams<T> {
    /// The values in canonical order.
    pub fn into_vec(self) -> Vec<T> {
        vec![self.final_norm, self.lm_head]
    }
}

/// A matrix of a transformer block. Some weights stack several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockMatrix {
    /// The weight that has it.
    pub weight: MatrixWeight,
    /// Its rows there.
    pub rows: Range<usize>,
    /// Number of columns.
    pub columns: usize,
    /// Whether it is the query or key projection.
    pub is_query_or_key: bool,
}

/// A matrix field of [`BlockParams`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatrixWeight {
    Qkv,
    AttnOut,
    FfnIn,
    FfnOut,
}

impl BlockMatrix {
    /// All matrices of a block, in canonical order.
    pub fn all(m: &Dims) -> Vec<Self> {
        let c = m.width;
        let f = m.ffn;
        let heads = m.heads_width();
        let kv = m.kv_heads * m.head_dim;
        let mut all = Vec::new();
        for (weight, matrices, columns) in [
            (MatrixWeight::Qkv, &[heads, kv, kv][..], c),
            (MatrixWeight::AttnOut, &[c], heads),
            (MatrixWeight::FfnIn, &[f, f], c),
            (MatrixWeight::FfnOut, &[c], f),
        ] {
            let mut end = 0;
            for (i, rows) in matrices.iter().enumerate() {
                let is_query_or_key = weight == MatrixWeight::Qkv && i < 2;
                all.push(Self { weight, rows: end..end + rows, columns, is_query_or_key });
                end += rows;
            }
        }
        all
    }

    /// Rows and columns.
    pub fn shape(&self) -> [usize; 2] {
        [self.rows.len(), self.columns]
    }
}

impl MatrixWeight {
    /// The name of its field.
    pub fn name(self) -> &'static str {
        match self {
            Self::Qkv => "qkv",
            Self::AttnOut => "attn_out",
            Self::FfnIn => "ffn_in",
            Self::FfnOut => "ffn_out",
        }
    }

    /// Selects the value of this weight.
    pub fn select<T>(self, weights: BlockParams<T>) -> T {
        match self {
            Self::Qkv => weights.qkv,
            Self::AttnOut => weights.attn_out,
            Self::FfnIn => weights.ffn_in,
            Self::FfnOut => weights.ffn_out,
        }
    }
}

/// One value per weight of the model.
#[derive(Clone, Debug, PartialEq)]
pub struct Params<T> {
    /// `(V, C)`: a row per token.
    pub embedding: T,
    /// The blocks, first to last.
    pub blocks: Vec<BlockParams<T>>,
    /// `(C)`: scale of the norm before the LM head.
    pub final_norm: T,
    /// `(V, C)`. `None` if the embedding table is used.
    pub lm_head: Option<T>,
}

impl<T> Params<T> {
    /// Applies `f` to all names and values in canonical order. Stops at the first error.
    pub fn try_map<U, E>(self, mut f: impl FnMut(&str, T) -> Result<U, E>) -> Result<Params<U>, E> {
        let embedding = f("embedding", self.embedding)?;
        let mut blocks = Vec::with_capacity(self.blocks.len());
        for (layer, block) in self.blocks.into_iter().enumerate() {
            blocks.push(block.try_map(|name, value| f(&format!("blocks.{layer}.{name}"), value))?);
        }
        let final_norm = f("final_norm", self.final_norm)?;
        let lm_head = self.lm_head.map(|value| f("lm_head", value)).transpose()?;
        Ok(Params { embedding, blocks, final_norm, lm_head })
    }

    /// Applies `f` to all names and values in canonical order.
    pub fn map<U>(self, mut f: impl FnMut(&str, T) -> U) -> Params<U> {
        let Ok(params) = self.try_map(|name, value| Ok::<_, Infallible>(f(name, value)));
        params
    }

    /// Borrows every value.
    pub fn as_ref(&self) -> Params<&T> {
        Params {
            embedding: &self.embedding,
            blocks: self.blocks.iter().map(BlockParams::as_ref).collect(),
            final_norm: &self.final_norm,
            lm_head: self.lm_head.as_ref(),
        }
    }

    /// Borrows every value mutably.
    pub fn as_mut(&mut self) -> Params<&mut T> {
        Params {
            embedding: &mut self.embedding,
            blocks: self.blocks.iter_mut().map(BlockParams::as_mut).collect(),
            final_norm: &mut self.final_norm,
            lm_head: self.lm_head.as_mut(),
        }
    }

    /// Pairs each value with that of another model of the same shape.
    pub fn zip<U>(self, other: Params<U>) -> Params<(T, U)> {
        Params {
            embedding: (self.embedding, other.embedding),
            blocks: self.blocks.into_iter().zip(other.blocks).map(|(a, b)| a.zip(b)).collect(),
            final_norm: (self.final_norm, other.final_norm),
            lm_head: self.lm_head.zip(other.lm_head),
        }
    }

    /// Names and values in canonical order.
    pub fn into_named(self) -> Vec<(String, T)> {
        let mut named = Vec::new();
        self.map(|name, value| named.push((name.to_owned(), value)));
        named
    }
}

impl Params<Vec<usize>> {
    /// The shape of every weight.
    pub fn shapes(dims: &Dims) -> Self {
        Self {
            embedding: vec![dims.vocab, dims.width],
            blocks: (0..dims.layers).map(|_| BlockParams::shapes(dims)).collect(),
            final_norm: vec![dims.width],
            lm_head: (!dims.tied).then(|| vec![dims.vocab, dims.width]),
        }
    }
}

impl Params<Tensor> {
    /// Weights with the value 0.
    pub fn zeros(kernels: &dyn Kernels, dims: &Dims) -> Result<Self, OpError> {
        Params::shapes(dims).try_map(|_, shape| kernels.zeros(DType::F32, &shape))
    }

    /// Random initial weights; see [`fill_initial_weight`].
    pub fn random(kernels: &dyn Kernels, dims: &Dims, seed: u64) -> Result<Self, OpError> {
        let unscaled = Initialization { seed, embedding_scale: 1.0 };
        Params::shapes(dims).try_map(|name, shape| {
            let dims = if is_table(name) { &dims.without_lora() } else { dims };
            let mut host = Tensor::zeros(DType::F32, &shape);
            fill_initial_weight(dims, unscaled, name, 0, host.host_mut());
            elementwise::to_device(kernels, host.view())
        })
    }
}

/// The inputs of weight initialization, besides the model's sizes.
#[derive(Clone, Copy, Debug)]
pub struct Initialization {
    pub seed: u64,
    /// The standard deviation of the embedding is multiplied by this.
    pub embedding_scale: f64,
}

/// Fills `values` with the initial weight `name` from its element `first` on, in parallel.
///
/// Norms are 1, and biases 0. All other weights are normally distributed with standard deviation
/// 0.02. For the two projections back to the residual stream this is divided by sqrt(2L). Tensor
/// `i` in a Llama's canonical order uses the random numbers of step `i` of the stream `Init`, so
/// any rank can create any part, and the optional weights change no other.
///
/// With LoRA, `embedding` and `lm_head` are the adapter's, which start at zero.
pub fn fill_initial_weight(
    dims: &Dims,
    init: Initialization,
    name: &str,
    first: usize,
    values: &mut [f32],
) {
    if is_lora_factor(name) {
        return fill_initial_factor(dims, init.seed, name, first, values);
    }
    if dims.lora.is_some() && is_table(name) {
        return values.fill(0.0);
    }
    if is_vector(name) {
        return values.fill(if is_norm(name) { 1.0 } else { 0.0 });
    }
    // A tied head with its own tensor has no name of its own in the canonical order.
    let names =
        Params::shapes(&Dims { qkv_bias: false, qk_norm: false, lora: None, ..*dims }).into_named();
    let step = names.iter().position(|(known, _)| known == name).unwrap_or(0) as u64;
    let purpose = rng::Purpose::Init;
    let index = first as u64;
    let back = name.ends_with("attn_out") || name.ends_with("ffn_out");
    let std = if back { INIT_STD / (2.0 * dims.layers as f64).sqrt() } else { INIT_STD };
    let is_scaled = is_embedding(name) || dims.tied && name == "lm_head";
    let std = if is_scaled { std * init.embedding_scale } else { std };
    rng::fill_normal(rng::Address { seed: init.seed, purpose, step, index }, std, values);
}

/// The type of the weight `name` in passes of `precision`.
pub fn compute_dtype(precision: Profile, name: &str) -> DType {
    if is_norm(name) { DType::F32 } else { precision.activation_dtype() }
}

/// Converts the f32 weight `name` to the type for passes of `precision`.
pub fn to_compute_dtype(
    kernels: &dyn Kernels,
    precision: Profile,
    name: &str,
    weight: Tensor,
) -> Result<Tensor, OpError> {
    let dtype = compute_dtype(precision, name);
    if weight.dtype() == dtype {
        return Ok(weight);
    }
    let mut rounded = kernels.zeros(dtype, &weight.shape())?;
    elementwise::round(kernels, rounded.view_mut(), weight.view())?;
    Ok(rounded)
}

/// Whether the weight `name` is the scale of a norm.
pub fn is_norm(name: &str) -> bool {
    name.ends_with("_norm")
}

/// Whether the weight `name` is a norm or a bias. These have no weight decay, and never use Muon.
pub fn is_vector(name: &str) -> bool {
    is_norm(name) || name.ends_with("_bias")
}

/// Whether the weight `name` is the embedding table.
pub fn is_embedding(name: &str) -> bool {
    name == "embedding"
}

/// Whether the weight `name` has a row per token.
pub fn is_table(name: &str) -> bool {
    is_embedding(name) || name == "lm_head"
}

/// Whether the weight `name` is a matrix of a transformer block, or several of them.
pub fn is_block_matrix(name: &str) -> bool {
    name.starts_with("blocks.") && !is_vector(name)
}

/// Standard deviation of initial weights, as in GPT-2.
pub(super) const INIT_STD: f64 = 0.02;
