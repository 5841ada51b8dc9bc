//! The exact Gram matrix: dot products of all pairs of updates.

use std::ops::Range;

use rayon::prelude::*;
use tracing::trace_span;

use super::block::{Block, BlockError};
use super::exact_sum::ExactSum;
use super::products::{Pairs, add_products};
use super::{Contribution, int2, signs};
use crate::codec::{CHUNK, Layout, Packing};

/// The Gram matrix of several vectors, as exact integers. The matrices of different blocks can
/// be merged in any order.
#[derive(Clone, Debug)]
pub(super) struct Gram {
    /// Lower triangle, row by row.
    products: Vec<ExactSum>,
}

impl Gram {
    /// The matrix of `vectors` empty vectors.
    pub fn new(vectors: usize) -> Self {
        Self { products: vec![ExactSum::ZERO; vectors * (vectors + 1) / 2] }
    }

    /// The matrix of some blocks of `vectors`. Threads divide the blocks. With [`Pairs::Squares`]
    /// only the squares are summed. Each thread needs memory for one decoded block of every vector,
    /// and for the matrix.
    pub fn from_blocks(
        layout: &Layout,
        vectors: &[&dyn Contribution],
        blocks: Range<usize>,
        pairs: Pairs,
    ) -> Result<Self, BlockError> {
        let n = vectors.len();
        let start = || Partial { gram: Self::new(n), block: None, fault: None };
        let _region = trace_span!("parallel_region").entered();
        let sum = blocks.into_par_iter().fold(start, |mut partial, index| {
            let _task = trace_span!("task").entered();
            let (block, rows) = partial.block.get_or_insert_with(|| (Block::new(n), Vec::new()));
            let elements = layout.blocks()[index].len();
            let gram = &mut partial.gram.products;
            let added = block.read_packed(vectors, index).and_then(|packing| {
                match packing {
                    Some(Packing::Int2) => block.for_each_packed_chunk(elements, |_, all| {
                        int2::add_products(all, pairs, rows, gram);
                    }),
                    Some(Packing::Sign) => block.for_each_packed_chunk(elements, |_, all| {
                        signs::add_products(all, pairs, gram);
                    }),
                    None => {
                        block.read(vectors, layout, index)?;
                        block.for_each_chunk(elements, |_, all| add_products(all, pairs, gram));
                    }
                }
                Ok(())
            });
            partial.fault = BlockError::first(partial.fault.take(), added.err());
            partial
        });
        let whole = sum.reduce(start, |mut a, b| {
            a.gram.merge(&b.gram);
            Partial { gram: a.gram, block: None, fault: BlockError::first(a.fault, b.fault) }
        });
        whole.fault.map_or(Ok(whole.gram), Err)
    }

    /// Adds the matrix of other elements of the same vectors.
    fn merge(&mut self, other: &Self) {
        self.products.iter_mut().zip(&other.products).for_each(|(sum, other)| sum.merge(other));
    }

    /// The exact dot product of two vectors.
    pub fn product(&self, i: usize, j: usize) -> &ExactSum {
        &self.products[pair_index(i, j)]
    }

    /// The Euclidean norm. The square is rounded once, then its root.
    pub fn norm(&self, i: usize) -> f64 {
        self.product(i, i).to_f64().sqrt()
    }

    /// The cosine of two vectors; 0 if one of them is zero.
    pub fn cosine(&self, i: usize, j: usize) -> f64 {
        let squares = self.product(i, i).to_f64() * self.product(j, j).to_f64();
        if squares > 0.0 { (self.product(i, j).to_f64() / squares.sqrt()).min(1.0) } else { 0.0 }
    }

    /// The squared distance of two vectors, rounded once.
    pub fn squared_distance(&self, i: usize, j: usize) -> f64 {
        if i == j {
            return 0.0;
        }
        let mut sum = self.product(i, i).clone();
        sum.merge(self.product(j, j));
        sum.add_multiple(self.product(i, j), -2);
        sum.to_f64()
    }
}

struct Partial {
    gram: Gram,
    block: Option<(Block, Vec<[i16; CHUNK]>)>,
    fault: Option<BlockError>,
}

/// Index of a pair in the lower triangle.
pub(super) fn pair_index(i: usize, j: usize) -> usize {
    let (row, column) = if i > j { (i, j) } else { (j, i) };
    row * (row + 1) / 2 + column
}
