//! Per-sequence gradient clipping, which bounds what one sequence adds to a step.

use rayon::prelude::*;

use crate::model::Bucket;
use crate::ops::{Kernels, norm};
use crate::tensor::{Tensor, View, ViewMut};
use crate::train::communication::pipeline_peers::{MessageKind, PipelinePeers};
use crate::train::{Error, Plan};

/// The norms of the sequences' gradients, and the factors that follow from them.
#[derive(Debug)]
pub(in crate::train) struct Clipping {
    /// The largest norm of a sequence's gradient.
    clip: f64,
    /// The expected batch size, which the sum is divided by.
    batch: usize,
    /// Whether the head is tied to the embedding table.
    is_tied: bool,
    pub pass: ClippingPass,
    /// Of each sequence of this rank.
    norms: Vec<SequenceNorm>,
    /// The clip factor of each gradient.
    factors: Vec<f32>,
}

/// The purpose of a pass over all sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::train) enum ClippingPass {
    /// A sequence's full gradient is available at once, so it is measured and added.
    Whole,
    /// Only some layers have memory for a gradient, or are on this rank. So norms come first, ...
    Measure,
    /// ... and a second pass recomputes the gradients and adds them.
    Add,
}

/// The components of one sequence's gradient norm.
#[derive(Clone, Debug, Default)]
struct SequenceNorm {
    /// Sums of squares of each bucket's blocks.
    sums: Vec<Vec<f32>>,
    /// Of a tied head: the rows of its gradient that belong to the tokens of the sequence,
    /// `(T, C)`.
    head_rows: Vec<f32>,
    /// With a tied head: the gradient of the embedding's output, `(T, C)`.
    embedding_rows: Vec<f32>,
}

impl Clipping {
    /// For this many `sequences` on this rank, each with gradients in `buckets` buckets.
    pub fn new(plan: &Plan, pass: ClippingPass, sequences: usize, buckets: usize) -> Self {
        let norm = SequenceNorm { sums: vec![Vec::new(); buckets], ..SequenceNorm::default() };
        Self {
            clip: plan.privacy.clip(),
            batch: plan.train.batch_sequences,
            is_tied: plan.dims.tied,
            pass,
            norms: vec![norm; sequences],
            factors: vec![0.0; sequences],
        }
    }

    /// Whether the dot product of the gradients of embedding and head must be known.
    pub fn needs_rows(&self) -> bool {
        self.is_tied && self.pass != ClippingPass::Add
    }

    /// Measures the gradient of a sequence in bucket `b`.
    pub fn measure(
        &mut self,
        kernels: &dyn Kernels,
        b: usize,
        sequence: usize,
        gradient: &Bucket<Tensor>,
    ) -> Result<(), Error> {
        let named = gradient.as_ref().into_named();
        let views: Vec<_> = named.iter().map(|(_, gradient)| gradient.view()).collect();
        let blocks = views.iter().map(|view| norm::block_count(view.shape().len())).sum();
        let sums = &mut self.norms[sequence].sums[b];
        sums.resize(blocks, 0.0);
        Ok(norm::block_sums(kernels, sums, &views)?)
    }

    /// The buffer for the rows of a tied head's gradient.
    pub fn head_rows(&mut self, sequence: usize) -> &mut Vec<f32> {
        &mut self.norms[sequence].head_rows
    }

    /// The buffer for the gradient of the embedding's output, if the head is tied.
    pub fn embedding_rows(&mut self, sequence: usize) -> &mut Vec<f32> {
        &mut self.norms[sequence].embedding_rows
    }

    /// The gradient of this sequence has been measured as a whole.
    pub fn finish_norm(&mut self, sequence: usize) {
        let norm = std::mem::take(&mut self.norms[sequence]);
        let product = dot(&norm.head_rows, &norm.embedding_rows);
        self.factors[sequence] = self.factor(norm.add_to(0.0), product);
    }

    /// Every stage has measured its layers. Collective over the stages of these sequences.
    pub fn finish_norms(&mut self, peers: &mut PipelinePeers) -> Result<(), Error> {
        let (stage, last) = (peers.stage().0, peers.stage().1 - 1);
        let mut squares = vec![0.0f64; self.norms.len()];
        let len = [2 * squares.len()];
        if stage > 0 {
            let before: &mut [u32] = bytemuck::cast_slice_mut(&mut squares);
            let before = ViewMut::from_slice(before, &len);
            peers.receive(stage - 1, MessageKind::SquaredNorms, before)?;
        }
        squares.iter_mut().zip(&self.norms).for_each(|(sum, norm)| *sum = norm.add_to(*sum));
        let of_all = |rows: fn(&SequenceNorm) -> &[f32]| self.norms.iter().flat_map(rows).copied();
        let mut embedding_rows: Vec<f32> = of_all(|norm| &norm.embedding_rows).collect();
        if stage < last {
            let squares: &[u32] = bytemuck::cast_slice(&squares);
            let squares = View::from_slice(squares, &len);
            peers.send(stage + 1, MessageKind::SquaredNorms, squares)?;
            if stage == 0 && !embedding_rows.is_empty() {
                let rows = View::from_slice(&embedding_rows, &[embedding_rows.len()]);
                peers.send(last, MessageKind::EmbeddingRows, rows)?;
            }
            let factors = ViewMut::from_slice(&mut self.factors, &[squares.shape().len() / 2]);
            peers.receive(last, MessageKind::ClippingFactors, factors)?;
        } else {
            let count: usize = self.norms.iter().map(|norm| norm.head_rows.len()).sum();
            if stage > 0 && count > 0 {
                embedding_rows.resize(count, 0.0);
                let rows = ViewMut::from_slice(&mut embedding_rows, &[count]);
                peers.receive(0, MessageKind::EmbeddingRows, rows)?;
            }
            let mut rest = &embedding_rows[..];
            for (sequence, squares) in squares.into_iter().enumerate() {
                let head_rows = &self.norms[sequence].head_rows;
                let (rows, others) = rest.split_at(head_rows.len());
                rest = others;
                self.factors[sequence] = self.factor(squares, dot(head_rows, rows));
            }
            let factors = View::from_slice(&self.factors, &[self.factors.len()]);
            (0..last).try_for_each(|to| peers.send(to, MessageKind::ClippingFactors, factors))?;
        }
        peers.flush()
    }

    /// The factor for a gradient whose tensors have this sum of `squares`. The gradient of a tied
    /// head is a part of that of the embedding; `product` is the dot product of the two.
    fn factor(&self, squares: f64, product: f64) -> f32 {
        let norm = (squares * MARGIN + 2.0 * product).max(0.0).sqrt();
        let clipped = if norm > self.clip { self.clip / norm } else { 1.0 };
        (clipped / self.batch as f64) as f32
    }

    /// Scales the gradient of a sequence, and adds it to the sum of its shard. Returns the gradient
    /// if its memory is not needed any more.
    pub fn add(
        &self,
        sequence: usize,
        sum: &mut Option<Bucket<Tensor>>,
        mut gradient: Bucket<Tensor>,
    ) -> Option<Bucket<Tensor>> {
        let factor = self.factors[sequence];
        let Some(sum) = sum else {
            for (_, tensor) in gradient.as_mut().into_named() {
                tensor.host_mut::<f32>().par_iter_mut().for_each(|x| *x *= factor);
            }
            *sum = Some(gradient);
            return None;
        };
        for (_, (sum, tensor)) in sum.as_mut().zip(gradient.as_ref()).into_named() {
            let pairs = sum.host_mut::<f32>().par_iter_mut().zip(tensor.host::<f32>());
            pairs.for_each(|(sum, x)| *sum += factor * x);
        }
        Some(gradient)
    }
}

impl SequenceNorm {
    /// Continues with a sum of squares, in the order of the tensors.
    fn add_to(&self, before: f64) -> f64 {
        self.sums.iter().map(Vec::as_slice).fold(before, norm::add_in_order)
    }
}

/// Accumulated sequentially in f64.
fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).fold(0.0, |sum, (&a, &b)| sum + f64::from(a) * f64::from(b))
}

/// Exceeds all rounding errors: of the 4096-element sums of squares, and of the factor.
const MARGIN: f64 = 1.0 + 2e-5;
