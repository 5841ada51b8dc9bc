//! Groups the weights into buckets: the units of computation, communication and optimizer updates.
//!
//! There is a bucket for the embedding (in the first stage), one for each block, and one for final
//! norm and LM head (in the last stage). All buckets in order give the canonical order of
//! [`Params`](super::Params). With LoRA the buckets are the same in number, but hold only the
//! adapter, whose tables have just the rows of the tokens that it trains.

use std::ops::Range;

use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};

use super::config::Dims;
use super::lora::LORA_FACTORS;
use super::params::{BlockParams, HeadParams, is_embedding, is_norm};

/// One value per weight of a bucket.
#[derive(Clone, Debug, PartialEq)]
pub enum Bucket<T> {
    /// `(V, C)`: a row per token.
    Embedding(T),
    /// A transformer block.
    Block {
        /// Number of the block in the model.
        layer: usize,
        weights: BlockParams<T>,
    },
    /// The layers after the last block.
    Head {
        /// `(C)`: scale of the norm before the LM head. `None` if it is frozen.
        final_norm: Option<T>,
        /// `(V, C)`. `None` if the embedding table is used.
        lm_head: Option<T>,
    },
    /// The adapter of a frozen block.
    Adapter {
        /// Number of the block in the model.
        layer: usize,
        /// One for each of [`LORA_FACTORS`].
        factors: Vec<T>,
    },
    /// A frozen embedding or head.
    Empty,
}

/// Whether a tied LM head has its own tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TiedHead {
    /// Yes: for gradients, which are summed separately, and for weights if another stage has the
    /// embedding.
    Separate,
    /// No: the embedding table is used.
    Shared,
}

impl<T> Bucket<T> {
    /// Applies `f` to all names and values in canonical order. Stops at the first error.
    pub fn try_map<U, E>(self, mut f: impl FnMut(&str, T) -> Result<U, E>) -> Result<Bucket<U>, E> {
        Ok(match self {
            Self::Embedding(value) => Bucket::Embedding(f("embedding", value)?),
            Self::Block { layer, weights } => {
                let named = |name: &str, value| f(&format!("blocks.{layer}.{name}"), value);
                Bucket::Block { layer, weights: weights.try_map(named)? }
            }
            Self::Head { final_norm, lm_head } => {
                let final_norm = final_norm.map(|value| f("final_norm", value)).transpose()?;
                let lm_head = lm_head.map(|value| f("lm_head", value)).transpose()?;
                Bucket::Head { final_norm, lm_head }
            }
            Self::Adapter { layer, factors } => {
                let named = |(name, value)| f(&format!("blocks.{layer}.{name}"), value);
                let factors = LORA_FACTORS.into_iter().zip(factors).map(named);
                Bucket::Adapter { layer, factors: factors.collect::<Result<_, _>>()? }
            }
            Self::Empty => Bucket::Empty,
        })
    }

    /// Borrows every value.
    pub fn as_ref(&self) -> Bucket<&T> {
        match self {
            Self::Embedding(value) => Bucket::Embedding(value),
            Self::Block { layer, weights } => {
                Bucket::Block { layer: *layer, weights: weights.as_ref() }
            }
            Self::Head { final_norm, lm_head } => {
                Bucket::Head { final_norm: final_norm.as_ref(), lm_head: lm_head.as_ref() }
            }
            Self::Adapter { layer, factors } => {
                Bucket::Adapter { layer: *layer, factors: factors.iter().collect() }
            }
            Self::Empty => Bucket::Empty,
        }
    }

    /// Borrows every value mutably.
    pub fn as_mut(&mut self) -> Bucket<&mut T> {
        match self {
            Self::Embedding(value) => Bucket::Embedding(value),
            Self::Block { layer, weights } => {
                Bucket::Block { layer: *layer, weights: weights.as_mut() }
            }
            Self::Head { final_norm, lm_head } => {
                Bucket::Head { final_norm: final_norm.as_mut(), lm_head: lm_head.as_mut() }
            }
            Self::Adapter { layer, factors } => {
                Bucket::Adapter { layer: *layer, factors: factors.iter_mut().collect() }
            }
            Self::Empty => Bucket::Empty,
        }
    }

    /// Pairs each value with its counterpart. A tied head that only one of them has is left out.
    ///
    /// # Panics
    /// If the buckets have different kinds.
    pub fn zip<U>(self, other: Bucket<U>) -> Bucket<(T, U)> {
        match (self, other) {
            (Self::Embedding(a), Bucket::Embedding(b)) => Bucket::Embedding((a, b)),
            (Self::Block { layer, weights }, Bucket::Block { weights: other, .. }) => {
                Bucket::Block { layer, weights: weights.zip(other) }
            }
            (
                Self::Head { final_norm, lm_head },
                Bucket::Head { final_norm: other, lm_head: other_head },
            ) => {
                Bucket::Head { final_norm: final_norm.zip(other), lm_head: lm_head.zip(other_head) }
            }
            (Self::Adapter { layer, factors }, Bucket::Adapter { factors: other, .. }) => {
                Bucket::Adapter { layer, factors: factors.into_iter().zip(other).collect() }
            }
            (Self::Empty, Bucket::Empty) => Bucket::Empty,
            _ => panic!("buckets of different kinds"),
        }
    }

    /// The embedding.
    ///
    /// # Panics
    /// If this is a different kind of bucket. The functions below do the same.
    pub fn embedding(&self) -> &T {
        let Self::Embedding(value) = self else { panic!("not the bucket of the embedding") };
        value
    }

    /// The weights of a block.
    pub fn block(&self) -> &BlockParams<T> {
        let Self::Block { weights, .. } = self else { panic!("not the bucket of a block") };
        weights
    }

    /// The weights of a block.
    pub fn block_mut(&mut self) -> &mut BlockParams<T> {
        let Self::Block { weights, .. } = self else { panic!("not the bucket of a block") };
        weights
    }

    /// Final norm and LM head. A tied head without its own tensor is `table`.
    pub fn head<'a>(&'a self, table: Option<&'a T>) -> HeadParams<&'a T> {
        match self {
            Self::Head { final_norm: Some(final_norm), lm_head } => {
                match lm_head.as_ref().or(table) {
                    Some(lm_head) => HeadParams { final_norm, lm_head },
                    None => panic!("a tied head without an embedding table"),
                }
            }
            _ => panic!("not the bucket of the head"),
        }
    }

    /// The values in canonical order.
    pub fn into_vec(self) -> Vec<T> {
        match self {
            Self::Embedding(table) => vec![table],
            Self::Block { weights, .. } => weights.into_vec(),
            Self::Head { final_norm, lm_head } => final_norm.into_iter().chain(lm_head).collect(),
            Self::Adapter { factors, .. } => factors,
            Self::Empty => Vec::new(),
        }
    }

    /// The number of its block, if it belongs to one.
    pub fn layer(&self) -> Option<usize> {
        match self {
            Self::Block { layer, .. } | Self::Adapter { layer, .. } => Some(*layer),
            Self::Embedding(_) | Self::Head { .. } | Self::Empty => None,
        }
    }

    /// Names and values in canonical order.
    pub fn into_named(self) -> Vec<(String, T)> {
        let mut named = Vec::new();
        let Ok(_) = self.try_map(|name, value| {
            named.push((name.to_owned(), value));
            Ok::<_, std::convert::Infallible>(())
        });
        named
    }
}

impl Bucket<Vec<usize>> {
    /// The shapes of the trainable weights of a stage with the blocks `layers`.
    pub fn shapes(dims: &Dims, layers: Range<usize>, tied: TiedHead) -> Vec<Self> {
        let table = || vec![dims.trainable_rows(), dims.width];
        if let Some(lora) = dims.lora {
            let adapt = |bucket| match bucket {
                Self::Block { layer, .. } => Self::Adapter { layer, factors: dims.factor_shapes() },
                _ if lora.tokens.is_empty() => Self::Empty,
                Self::Head { lm_head, .. } => {
                    Self::Head { final_norm: None, lm_head: lm_head.map(|_| table()) }
                }
                _ => Self::Embedding(table()),
            };
            return Self::shapes(&dims.without_lora(), layers, tied)
                .into_iter()
                .map(adapt)
                .collect();
        }
        let mut all = Vec::new();
        if layers.start == 0 {
            all.push(Self::Embedding(table()));
        }
        let block = |layer| Self::Block { layer, weights: BlockParams::shapes(dims) };
        all.extend(layers.clone().map(block));
        if layers.end == dims.layers {
            let apart = !dims.tied || tied == TiedHead::Separate;
            let lm_head = apart.then(table);
            all.push(Self::Head { final_norm: Some(vec![dims.width]), lm_head });
        }
        all
    }
}

impl Dims {
    /// The names and shapes of the weights that training changes, in canonical order. Checkpoints
    /// and updates hold these.
    pub fn trainable_shapes(&self) -> Vec<(String, Vec<usize>)> {
        let buckets = Bucket::shapes(self, 0..self.layers, TiedHead::Shared);
        buckets.into_iter().flat_map(Bucket::into_named).collect()
    }
}

impl Bucket<Tensor> {
    /// Zeros of the given shapes.
    pub fn zeros(kernels: &dyn Kernels, shapes: Bucket<Vec<usize>>) -> Result<Self, OpError> {
        shapes.try_map(|_, shape| kernels.zeros(DType::F32, &shape))
    }

    /// Resets gradients for a new sum. Matrices and biases are skipped, because the first matmul
    /// overwrites them (`matmul::AccumulatorInit::Zero`).
    pub fn start_accumulation(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        self.as_mut().try_map(|name, x| {
            if is_norm(name) || is_embedding(name) {
                elementwise::fill(kernels, x.view_mut(), 0.0)
            } else {
                Ok(())
            }
        })?;
        Ok(())
    }

    /// `self = self + other`.
    pub fn add(&mut self, kernels: &dyn Kernels, other: &Self) -> Result<(), OpError> {
        self.as_mut()
            .zip(other.as_ref())
            .try_map(|_, (sum, x)| elementwise::add(kernels, sum.view_mut(), x.view()))?;
        Ok(())
    }
}
