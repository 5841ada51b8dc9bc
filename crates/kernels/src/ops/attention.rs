//! Causal grouped-query attention with FlashAttention-style tiling and online softmax (Dao et al.
//! 2022, arXiv:2205.14135, algorithm 1). The `T x T` scores are never materialized.
//!
//! Rows of `qkv` are `[H query heads | K key heads | K value heads]`, and each head has `D`
//! elements. Groups of `G = H / K` consecutive query heads share one key/value head.
//!
//! For the query at position `t` of one head, the keys `0..=t` are used in tiles of [`KEY_TILE`],
//! ascending. `dot` and `acc` are matmuls as in [`Profile`]. Other sums are chains of additions.
//!
//! ```text
//! s[j]  = dot_d(q[d], k[j][d]) * scale
//! m'    = max(m, max_j s[j])                p[j] = exp(s[j] - m')
//! alpha = exp(m - m')                       (first tile: no rescaling; sums start at 0)
//! l     = fma(l, alpha, ts), ts = chain_j p[j]   (ts starts at 0, j ascending in the tile)
//! o[d]  = (o[d] * alpha) then the product's chain over j ascending of p[j] * v[j][d]
//! out[d] = o[d] * (1 / l) + 0               lse = m + log(l)
//! ```
//!
//! Keys after `t` are ignored. A kernel may also include them with `p = 0`. Adding these exact
//! zeros can only change the sign of a zero, and the final `+ 0` removes that.
//!
//! In [`Profile::Bf16`], `qkv`, `out`, their gradients and the cache are bf16, `lse` is f32 in
//! units of log2, and docs/internals/arithmetic.md, 16.7 has the formulas. [`Profile::Grid`] has
//! the same types, and the formulas of 21.5.

use std::ops::Range;

use super::{Kernels, OpError, OperandFormat, Profile, expect_dtype, expect_shape};
use crate::tensor::{Tensor, View, ViewMut};

/// Keys in a tile of the online softmax. Results depend on it.
pub const KEY_TILE: usize = 128;

/// Queries in a tile of the backward pass in [`Profile::Bf16`], and both queries and keys in
/// [`Profile::Grid`]. Results depend on it.
pub const QUERY_TILE: usize = 64;

/// Interleaved partial sums of a tile's probabilities in mixed precision. Results depend on it.
pub(crate) const TILE_PARTIALS: usize = 8;

/// A KV cache consists of blocks of this many positions, each in as many rows. See [`cache_shape`].
pub const CACHE_BLOCK: usize = 16;

/// The sizes of an attention operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extents {
    /// Sequences (B).
    pub sequences: usize,
    /// Tokens in a sequence (T).
    pub seq_len: usize,
    /// Query heads (H), a multiple of `kv_heads`.
    pub heads: usize,
    /// Key/value heads (K).
    pub kv_heads: usize,
    /// Head width (D), even.
    pub head_dim: usize,
}

impl Extents {
    /// Rows: `N = B * T`.
    pub fn rows(&self) -> usize {
        self.sequences * self.seq_len
    }

    /// The same heads, for one sequence of `seq_len` tokens.
    pub fn single(&self, seq_len: usize) -> Self {
        Self { sequences: 1, seq_len, ..*self }
    }

    /// Width of a packed row: `(H + 2K) * D`.
    pub fn qkv_width(&self) -> usize {
        (self.heads + 2 * self.kv_heads) * self.head_dim
    }

    /// `1 / sqrt(D)`, computed in f64 and rounded once.
    pub fn scale(&self) -> f32 {
        (1.0 / (self.head_dim as f64).sqrt()) as f32
    }

    /// `log2(e) / sqrt(D)`, computed in f64 and rounded once. It converts scores to exponents of 2.
    pub fn log2_scale(&self) -> f32 {
        (std::f64::consts::LOG2_E / (self.head_dim as f64).sqrt()) as f32
    }
}

/// Arguments of [`forward`].
#[derive(Debug)]
pub struct Forward<'a> {
    /// `(N, H·D)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(B, H, T)`, overwritten; backward needs it.
    pub lse: ViewMut<'a>,
    /// `(N, (H + 2K)·D)`, after rotation.
    pub qkv: View<'a>,
    pub extents: Extents,
    /// Rounding and summation order of the matmuls.
    pub precision: Profile,
}

/// Arguments of [`backward`].
#[derive(Debug)]
pub struct Backward<'a> {
    /// `(N, (H + 2K)·D)`, overwritten.
    pub dqkv: ViewMut<'a>,
    /// `(N, H·D)`.
    pub dout: View<'a>,
    /// `(N, H·D)`, from forward.
    pub out: View<'a>,
    /// `(B, H, T)`, from forward.
    pub lse: View<'a>,
    /// `(N, (H + 2K)·D)`, after rotation.
    pub qkv: View<'a>,
    pub extents: Extents,
    /// Rounding and summation order of the matmuls.
    pub precision: Profile,
}

/// Arguments of [`decode`]: new tokens of several sequences, and their KV caches.
#[derive(Debug)]
pub struct Decode<'a> {
    /// `(N, H·D)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(N, (H + 2K)·D)`, after rotation: the new tokens of one sequence after the other.
    pub qkv: View<'a>,
    /// The sequences, in the order of their rows.
    pub sequences: Vec<CachedSequence<'a>>,
    /// Which of each sequence's caches to use.
    pub layer: usize,
    /// Query heads (H), a multiple of `kv_heads`.
    pub heads: usize,
    /// Key/value heads (K).
    pub kv_heads: usize,
    /// Head width (D), even.
    pub head_dim: usize,
    /// Rounding and summation order of the matmuls.
    pub precision: Profile,
}

/// One sequence of [`Decode`].
#[derive(Debug)]
pub struct CachedSequence<'a> {
    /// A tensor of [`cache_shape`] for each layer. A call changes only that of its layer, but it is
    /// given all, so that a GPU can upload their addresses once per token.
    pub caches: &'a mut [Tensor],
    /// The positions of the new tokens. The cache has all earlier ones, and loses any later ones.
    pub positions: Range<usize>,
}

/// The shape of one layer's KV cache with room for `positions` tokens. Its elements have the type
/// of activations, and may start with any value.
///
/// A row has the keys and then the values of one position, except in [`Profile::Grid`]. There
/// they are stored rounded, with their steps, and each backend has its own layout within a block of
/// [`CACHE_BLOCK`] rows. So a prefix of a cache is copied in whole blocks, on the same device.
pub fn cache_shape(
    positions: usize,
    kv_heads: usize,
    head_dim: usize,
    precision: Profile,
) -> [usize; 2] {
    let width = match precision.operand_format() {
        OperandFormat::Plain => 2 * kv_heads * head_dim,
        OperandFormat::Grid => {
            // A step is an f32, and takes the room of two elements.
            let head = head_dim.next_multiple_of(CACHE_BLOCK) + 2;
            (2 * kv_heads * head).next_multiple_of(CACHE_BLOCK)
        }
    };
    [positions.next_multiple_of(CACHE_BLOCK), width]
}

/// Attention of each token to itself and to all tokens before it.
pub fn forward(kernels: &dyn Kernels, args: Forward<'_>) -> Result<(), OpError> {
    check_forward(&args)?;
    kernels.attention_forward(args)
}

/// [`forward`] with document masking: the `N` rows are documents of these `lengths`, and each is
/// computed as a sequence of its own. `lse` holds `(H, length)` of one document after the other.
pub fn forward_varlen(
    kernels: &dyn Kernels,
    args: Forward<'_>,
    lengths: &[usize],
) -> Result<(), OpError> {
    check_forward(&args)?;
    expect_shape("attention::forward lengths", &[lengths.iter().sum()], &[args.extents.rows()])?;
    if lengths.iter().all(|&length| length == args.extents.seq_len) {
        return kernels.attention_forward(args);
    }
    kernels.attention_forward_varlen(args, lengths)
}

fn check_forward(args: &Forward<'_>) -> Result<(), OpError> {
    let e = check_extents("attention::forward extents", args.extents)?;
    let width = e.heads * e.head_dim;
    expect_shape("attention::forward qkv", &args.qkv.shape(), &[e.rows(), e.qkv_width()])?;
    expect_shape("attention::forward out", &args.out.shape(), &[e.rows(), width])?;
    let lse = [e.sequences, e.heads, e.seq_len];
    expect_shape("attention::forward lse", &args.lse.shape(), &lse)
}

/// Gradients of [`forward`]. Recomputes the probabilities from `lse`.
///
/// ```text
/// delta[t] = chain_d dout[t][d] * out[t][d]        (fma from 0, d ascending, unrounded)
/// p  = exp(s - lse)      dp = dot_d(dout[t][d], v[j][d])      ds = (p * (dp - delta)) * scale
/// dv[j][d] = product's chain over (head of the group, t ascending, t >= j) of p * dout[t][d]
/// dk[j][d] = the same for ds * q[t][d]
/// dq[t][d] = product's chain over j ascending, j <= t, of ds * k[j][d]
/// ```
///
/// Each chain starts at 0, and there is a `+ 0` at the end.
pub fn backward(kernels: &dyn Kernels, args: Backward<'_>) -> Result<(), OpError> {
    check_backward(&args)?;
    kernels.attention_backward(args)
}

/// Gradients of [`forward_varlen`].
pub fn backward_varlen(
    kernels: &dyn Kernels,
    args: Backward<'_>,
    lengths: &[usize],
) -> Result<(), OpError> {
    check_backward(&args)?;
    expect_shape("attention::backward lengths", &[lengths.iter().sum()], &[args.extents.rows()])?;
    if lengths.iter().all(|&length| length == args.extents.seq_len) {
        return kernels.attention_backward(args);
    }
    kernels.attention_backward_varlen(args, lengths)
}

/// The rows of consecutive documents with these `lengths`.
pub fn document_rows(lengths: &[usize]) -> impl Iterator<Item = Range<usize>> {
    lengths.iter().scan(0, |end, length| {
        *end += length;
        Some(*end - length..*end)
    })
}

fn check_backward(args: &Backward<'_>) -> Result<(), OpError> {
    let e = check_extents("attention::backward extents", args.extents)?;
    let width = e.heads * e.head_dim;
    expect_shape("attention::backward qkv", &args.qkv.shape(), &[e.rows(), e.qkv_width()])?;
    expect_shape("attention::backward dqkv", &args.dqkv.shape(), &[e.rows(), e.qkv_width()])?;
    expect_shape("attention::backward out", &args.out.shape(), &[e.rows(), width])?;
    expect_shape("attention::backward dout", &args.dout.shape(), &[e.rows(), width])?;
    let lse = [e.sequences, e.heads, e.seq_len];
    expect_shape("attention::backward lse", &args.lse.shape(), &lse)
}

/// Appends the keys and values of new tokens to their KV caches, and computes their attention,
/// bitwise identical to [`forward`].
pub fn decode(kernels: &dyn Kernels, args: Decode<'_>) -> Result<(), OpError> {
    const CACHE: &str = "attention::decode cache";
    let rows = args.sequences.iter().map(|sequence| sequence.positions.len()).sum();
    let e = check_extents("attention::decode extents", args.extents(rows))?;
    expect_shape("attention::decode qkv", &args.qkv.shape(), &[rows, e.qkv_width()])?;
    expect_shape("attention::decode out", &args.out.shape(), &[rows, e.heads * e.head_dim])?;
    for CachedSequence { caches, positions } in &args.sequences {
        let Some(cache) = caches.get(args.layer) else {
            let why = format!("layer {} of {}", args.layer, caches.len());
            return Err(OpError::Extent { what: CACHE, why });
        };
        let room = cache.shape().first().copied().unwrap_or(0).max(positions.end);
        let shape = cache_shape(room, e.kv_heads, e.head_dim, args.precision);
        expect_shape(CACHE, &cache.shape(), &shape)?;
        expect_dtype(CACHE, cache.dtype(), args.precision.activation_dtype())?;
    }
    kernels.attention_decode(args)
}

impl Forward<'_> {
    /// Calls `forward` for one document of [`forward_varlen`] after the other.
    pub(crate) fn each(
        self,
        lengths: &[usize],
        forward: impl Fn(Forward<'_>) -> Result<(), OpError>,
    ) -> Result<(), OpError> {
        let Self { mut out, lse, qkv, extents: e, precision } = self;
        let mut lse = lse.reshape(&[e.rows(), e.heads]);
        document_rows(lengths).try_for_each(|rows| {
            forward(Forward {
                out: out.reborrow().rows(rows.clone()),
                lse: lse.reborrow().rows(rows.clone()).reshape(&[1, e.heads, rows.len()]),
                qkv: qkv.rows(rows.clone()),
                extents: e.single(rows.len()),
                precision,
            })
        })
    }
}

impl Backward<'_> {
    /// Calls `backward` for one document of [`backward_varlen`] after the other.
    pub(crate) fn each(
        self,
        lengths: &[usize],
        backward: impl Fn(Backward<'_>) -> Result<(), OpError>,
    ) -> Result<(), OpError> {
        let Self { mut dqkv, dout, out, lse, qkv, extents: e, precision } = self;
        let lse = lse.reshape(&[e.rows(), e.heads]);
        document_rows(lengths).try_for_each(|rows| {
            let [dout, out, lse, qkv] = [dout, out, lse, qkv].map(|all| all.rows(rows.clone()));
            let lse = lse.reshape(&[1, e.heads, rows.len()]);
            let extents = e.single(rows.len());
            let dqkv = dqkv.reborrow().rows(rows);
            backward(Backward { dqkv, dout, out, lse, qkv, extents, precision })
        })
    }
}

impl Decode<'_> {
    /// The sizes for a sequence with `new_tokens`.
    pub fn extents(&self, new_tokens: usize) -> Extents {
        let Self { heads, kv_heads, head_dim, .. } = *self;
        Extents { sequences: 1, seq_len: new_tokens, heads, kv_heads, head_dim }
    }
}

/// Implemented by each backend. Shapes are already checked.
pub trait Kernel {
    fn attention_forward(&self, args: Forward<'_>) -> Result<(), OpError>;
    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError>;
    fn attention_forward_varlen(
        &self,
        args: Forward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        args.each(lengths, |one| self.attention_forward(one))
    }
    fn attention_backward_varlen(
        &self,
        args: Backward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        args.each(lengths, |one| self.attention_backward(one))
    }
    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError>;
}

fn check_extents(what: &'static str, e: Extents) -> Result<Extents, OpError> {
    if e.kv_heads == 0 || !e.heads.is_multiple_of(e.kv_heads) {
        let why = format!("{} query heads over {} key/value heads", e.heads, e.kv_heads);
        return Err(OpError::Extent { what, why });
    }
    if e.head_dim == 0 || !e.head_dim.is_multiple_of(2) {
        let why = format!("head width {} is not even", e.head_dim);
        return Err(OpError::Extent { what, why });
    }
    Ok(e)
}
