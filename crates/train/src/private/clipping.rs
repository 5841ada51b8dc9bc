//! Per-sequence gradient clipping, which bounds what one sequence adds to a step.

use neuroshard_kernels::ops::{Kernels, blas, elementwise, embedding, norm};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};
use neuroshard_model::Bucket;

use crate::communication::pipeline_peers::{MessageKind, PipelinePeers};
use crate::{Error, Plan};

/// The norms of the sequences' gradients, and the factors that follow from them.
#[derive(Debug)]
pub(crate) struct Clipping {
    /// The largest norm of a sequence's gradient.
    clip: f64,
    /// The expected batch size, which the sum is divided by.
    batch: usize,
    /// If the head is tied to the embedding table: a buffer `(T, C)` of f32 on the device.
    rows: Option<Tensor>,
    pub pass: ClippingPass,
    /// One per sequence of this rank.
    norms: Vec<SequenceNorm>,
    /// The clip factor of each gradient.
    factors: Vec<f32>,
}

/// The purpose of a pass over all sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClippingPass {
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
    /// With a tied head: the rows of its gradient that belong to the tokens of the sequence,
    /// `(T, C)`.
    head_rows: Vec<f32>,
    /// With a tied head: the gradient of the embedding's output, `(T, C)`.
    embedding_rows: Vec<f32>,
}

impl Clipping {
    /// For this many `sequences` on this rank, each with gradients in `buckets` buckets.
    pub fn new(
        kernels: &dyn Kernels,
        plan: &Plan,
        pass: ClippingPass,
        sequences: usize,
        buckets: usize,
    ) -> Result<Self, Error> {
        let rows = || kernels.zeros(DType::F32, &[plan.train.seq_len, plan.dims.width]);
        let norm = SequenceNorm { sums: vec![Vec::new(); buckets], ..SequenceNorm::default() };
        Ok(Self {
            clip: plan.privacy.clip(),
            batch: plan.train.batch_sequences,
            rows: plan.dims.trains_tied_head().then(rows).transpose()?,
            pass,
            norms: vec![norm; sequences],
            factors: vec![0.0; sequences],
        })
    }

    /// The buffer for rows, if the dot product of the gradients of embedding and head is needed.
    fn row_buffer(&mut self) -> Option<&mut Tensor> {
        self.rows.as_mut().filter(|_| self.pass != ClippingPass::Add)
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

    /// Keeps the rows `tokens (T)` of the gradient `head (V, C)`, if the norm needs them.
    pub fn keep_head_rows(
        &mut self,
        kernels: &dyn Kernels,
        sequence: usize,
        head: &Tensor,
        tokens: &Tensor,
    ) -> Result<(), Error> {
        let Some(rows) = self.row_buffer() else { return Ok(()) };
        let args =
            embedding::Forward { out: rows.view_mut(), tokens: tokens.view(), table: head.view() };
        embedding::forward(kernels, args)?;
        self.norms[sequence].head_rows =
            elementwise::to_host(kernels, rows.view())?.host().to_vec();
        Ok(())
    }

    /// Keeps the `gradient (T, C)` of the embedding's output, if the norm needs it.
    pub fn keep_embedding_rows(
        &mut self,
        kernels: &dyn Kernels,
        sequence: usize,
        gradient: &Tensor,
    ) -> Result<(), Error> {
        let Some(rows) = self.row_buffer() else { return Ok(()) };
        let widened = if gradient.dtype() == DType::Bf16 {
            elementwise::widen(kernels, rows.view_mut(), gradient.view())?;
            rows
        } else {
            gradient
        };
        self.norms[sequence].embedding_rows =
            elementwise::to_host(kernels, widened.view())?.host().to_vec();
        Ok(())
    }

    /// Finishes the norm of a sequence whose whole gradient has been measured.
    pub fn finish_norm(&mut self, sequence: usize) {
        let norm = std::mem::take(&mut self.norms[sequence]);
        let product = dot(&norm.head_rows, &norm.embedding_rows);
        self.factors[sequence] = self.factor(norm.add_to(0.0), product);
    }

    /// Finishes the norms once every stage has measured its layers. Collective over the stages of
    /// these sequences.
    pub fn finish_norms(&mut self, peers: &mut PipelinePeers) -> Result<(), Error> {
        let stage = peers.stage().0;
        let last = peers.stage().1 - 1;
        let mut squares = vec![0.0f64; self.norms.len()];
        let len = [2 * squares.len()];
        if stage > 0 {
            let before: &mut [u32] = bytemuck::cast_slice_mut(&mut squares);
            let before = ViewMut::from_slice(before, &len);
            peers.receive(stage - 1, MessageKind::SquaredNorms, before)?;
        }
        for (sum, norm) in squares.iter_mut().zip(&self.norms) {
            *sum = norm.add_to(*sum);
        }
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
            for to in 0..last {
                peers.send(to, MessageKind::ClippingFactors, factors)?;
            }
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
        kernels: &dyn Kernels,
        sequence: usize,
        sum: &mut Option<Bucket<Tensor>>,
        mut gradient: Bucket<Tensor>,
    ) -> Result<Option<Bucket<Tensor>>, Error> {
        let factor = self.factors[sequence];
        let Some(sum) = sum else {
            for (_, tensor) in gradient.as_mut().into_named() {
                blas::scale(kernels, tensor.view_mut(), factor)?;
            }
            *sum = Some(gradient);
            return Ok(None);
        };
        for (_, (sum, tensor)) in sum.as_mut().zip(gradient.as_ref()).into_named() {
            blas::add_scaled(kernels, sum.view_mut(), tensor.view(), factor)?;
        }
        Ok(Some(gradient))
    }
}

impl SequenceNorm {
    /// Accumulates sums of squares, in the order of the tensors.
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
