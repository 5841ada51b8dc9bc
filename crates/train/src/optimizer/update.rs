//! The optimizer update: from reduced gradients to new weights.

use std::ops::Range;

use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::DType;
use neuroshard_model::optim::{AdamWStep, InnerOptimizer, MuonStep};
use neuroshard_model::{Bucket, Growth, is_block_matrix, is_embedding, is_lora_a, optim};

use super::decision::StepUpdate;
use super::state::{Rounding, State, slice, slice_mut};
use crate::communication::comm::Comm;
use crate::communication::pipeline_peers::{MessageKind, PipelinePeers};
use crate::parallel::{Zero, ZeroLayout};
use crate::passes::gradients::GradAccumulator;
use crate::{Checksums, Error, Plan};

/// A step of the optimizer for all weights.
#[derive(Debug)]
pub struct WeightSteps {
    all: LayerSteps,
    /// The steps of layers added by growth.
    new_layers: Option<(LayerSteps, Growth)>,
}

/// The optimizer steps of layers that share a step count.
#[derive(Debug)]
struct LayerSteps {
    /// For block matrices, if they use Muon.
    muon: Option<MuonStep>,
    /// For block matrices, if they use AdamW.
    matrices: AdamWStep,
    /// For the factor A of adapters.
    lora_a: AdamWStep,
    /// `others`, scaled by `optim.embedding_scale`.
    embedding: AdamWStep,
    /// For an LM head that is not tied.
    head: AdamWStep,
    /// For all other weights.
    others: AdamWStep,
}

impl LayerSteps {
    /// `adamw` returns AdamW's step for a learning rate.
    fn new(
        config: &optim::Config,
        lr: f64,
        grad_scale: f32,
        adamw: impl Fn(f64) -> AdamWStep,
    ) -> Self {
        let muon = || MuonStep::new(config, lr, grad_scale);
        let others = adamw(lr * config.embedding_lr_factor());
        Self {
            muon: (config.kind == InnerOptimizer::Muon).then(muon),
            matrices: adamw(lr),
            lora_a: adamw(lr * config.lora_a_lr_factor.unwrap_or(1.0)),
            embedding: others.scaled(config.embedding_scale()),
            head: others,
            others,
        }
    }
}

impl WeightSteps {
    /// Step `updates` (from 0) with the learning rate `lr`. Gradients are multiplied by
    /// `grad_scale`.
    ///
    /// New layers count steps from their growth, and use a slightly higher learning rate.
    pub fn new(plan: &Plan, updates: u64, lr: f64, grad_scale: f32) -> Self {
        let config = &plan.optim;
        let steps = |updates, lr| {
            let adamw = |lr| AdamWStep::new(config, updates, lr, grad_scale);
            LayerSteps::new(config, lr, grad_scale, adamw)
        };
        let growth = plan.growth.zip(plan.parent);
        let new_layers = growth.map(|(growth, parent)| {
            let updates = updates.saturating_sub(parent.step);
            (steps(updates, lr * optim::new_layer_factor(updates)), growth)
        });
        Self { all: steps(updates, lr), new_layers }
    }

    /// A step of a span, whose gradient is the mean over `tokens` tokens. All moments were reset
    /// together, so no layer is new.
    ///
    /// Without a history, the LM head's second moments know only the tiny gradients of a token that
    /// has not occurred yet, and AdamW would push its logit down at the full step size. That error
    /// is the same for all members, so averaging does not remove it. A prior prevents it
    /// (docs/internals/arithmetic.md, section 17).
    pub fn in_span(plan: &Plan, update: StepUpdate, lr: f64, tokens: u64) -> Self {
        let config = &plan.optim;
        let StepUpdate { updates, grad_scale } = update;
        let adamw = |lr| AdamWStep::after_restart(config, updates, lr, grad_scale);
        let mut all = LayerSteps::new(config, lr, grad_scale, adamw);
        let prior = HEAD_PRIOR * f64::from(grad_scale) / tokens as f64;
        let head = if plan.dims.tied { &mut all.embedding } else { &mut all.head };
        *head = head.with_prior(config, updates, prior);
        Self { all, new_layers: None }
    }

    /// Muon's step of the matrices of block `layer`, if they use Muon.
    pub fn muon(&self, layer: usize) -> Option<&MuonStep> {
        self.steps_of(&format!("blocks.{layer}.qkv")).muon.as_ref()
    }

    /// AdamW's step of the weight `name`, if it uses AdamW.
    pub fn adamw(&self, name: &str) -> Option<&AdamWStep> {
        let steps = self.steps_of(name);
        match (is_block_matrix(name), &steps.muon) {
            (true, Some(_)) => None,
            (true, None) if is_lora_a(name) => Some(&steps.lora_a),
            (true, None) => Some(&steps.matrices),
            (false, _) if is_embedding(name) => Some(&steps.embedding),
            (false, _) if name == "lm_head" => Some(&steps.head),
            (false, _) => Some(&steps.others),
        }
    }

    fn steps_of(&self, name: &str) -> &LayerSteps {
        match &self.new_layers {
            Some((steps, growth)) if growth.is_new(name) => steps,
            _ => &self.all,
        }
    }
}

/// The elements of a weight that one call updates. Without ZeRO, a rank also updates those before
/// and after its own, which are not part of its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Portion {
    Before,
    Owned,
    After,
}

impl Portion {
    fn range(self, division: &ZeroLayout, len: usize) -> Range<usize> {
        let updated = division.updated(len);
        let owned = division.owned(len);
        match self {
            Self::Before => updated.start..owned.start,
            Self::Owned => owned,
            Self::After => owned.end..updated.end,
        }
    }
}

impl State {
    /// Updates all weights, and all-gathers them if ranks hold full weights but update partitions.
    /// With `check`, Muon orthogonalizes twice, and adds the checksums of both results to it.
    pub fn update(
        &mut self,
        kernels: &dyn Kernels,
        steps: &WeightSteps,
        gradients: &GradAccumulator,
        comm: &mut Comm,
        check: Option<&mut Checksums<4>>,
    ) -> Result<(), Error> {
        self.update_with_muon(kernels, steps, gradients, &mut comm.buckets, check)?;
        self.update_with_adamw(kernels, steps, gradients, Portion::Owned)?;
        if self.division.zero == Zero::Nothing {
            self.update_with_adamw(kernels, steps, gradients, Portion::Before)?;
            self.update_with_adamw(kernels, steps, gradients, Portion::After)?;
        }
        if self.layout.is_tied {
            self.copy_tied_table(&mut comm.peers)?;
        }
        // Muon divides its work among the ranks even without ZeRO.
        if self.division.zero == Zero::Nothing && self.muon.is_none() {
            self.round(kernels, &mut comm.buckets, Rounding::NotUpdated)?;
        } else {
            self.share_partitions(kernels, &mut comm.buckets, Rounding::NotUpdated)?;
        }
        comm.peers.flush()
    }

    /// Updates the weights that use AdamW, with one call per learning rate. Also writes their
    /// rounded copies, except those that are read in f32.
    fn update_with_adamw(
        &mut self,
        kernels: &dyn Kernels,
        steps: &WeightSteps,
        gradients: &GradAccumulator,
        portion: Portion,
    ) -> Result<(), Error> {
        let division = self.division;
        let moments = self.m.iter_mut().zip(&mut self.v);
        let all = gradients.total.iter().zip(moments).zip(&self.shapes);
        let mut rounded = self.rounded.iter_mut().flatten();
        let mut moved: Vec<(&AdamWStep, Vec<_>)> = Vec::new();
        for (bucket, ((grads, (m, v)), shapes)) in self.weights.iter_mut().zip(all) {
            let Some(grads) = grads else { unreachable!("every bucket has been summed") };
            let mut copies = rounded.next().into_iter().flat_map(|it| it.as_mut().into_named());
            let moments = m.as_mut().zip(v.as_mut());
            let tensors = bucket.as_mut().zip(moments).zip(grads.as_ref()).zip(shapes.as_ref());
            for (name, (((weight, (m, v)), grad), shape)) in tensors.into_named() {
                // The copies of norms are f32, and are refreshed later.
                let copy = copies.next().filter(|(_, copy)| copy.dtype() == DType::Bf16);
                let len = shape.iter().product();
                let range = portion.range(&division, len);
                let Some(step) = steps.adamw(&name).filter(|_| !range.is_empty()) else { continue };
                let tensors = step.tensors(
                    &name,
                    slice_mut(weight.view_mut(), &division.weights(len), &range),
                    slice_mut(m.view_mut(), &division.updated(len), &range),
                    slice_mut(v.view_mut(), &division.updated(len), &range),
                    slice(grad.view(), &division.gradient(len), &range),
                    copy.map(|(_, copy)| slice_mut(copy.view_mut(), &(0..len), &range)),
                );
                match moved.iter_mut().find(|(other, _)| *other == step) {
                    Some((_, all)) => all.push(tensors),
                    None => moved.push((step, vec![tensors])),
                }
            }
        }
        for (step, mut tensors) in moved {
            let checksum = (portion == Portion::Owned).then(|| self.checksum.running());
            step.apply(kernels, &mut tensors, checksum)?;
        }
        Ok(())
    }

    /// If embedding and tied head are in different stages, sends the table's new elements from the
    /// first stage to the copy in the last.
    fn copy_tied_table(&mut self, peers: &mut PipelinePeers) -> Result<(), Error> {
        let len = self.table_shape.iter().product();
        let held = self.division.weights(len);
        let range = self.division.updated(len);
        let b = if self.layout.has_embedding() { 0 } else { self.layout.head() };
        match &mut self.weights[b] {
            Bucket::Embedding(table) if !self.layout.has_head() => {
                let last_stage = peers.stage().1 - 1;
                let new = slice(table.view(), &held, &range);
                peers.send(last_stage, MessageKind::EmbeddingTable, new)
            }
            Bucket::Head { lm_head: Some(copy), .. } => {
                let new = slice_mut(copy.view_mut(), &held, &range);
                peers.receive(0, MessageKind::EmbeddingTable, new)
            }
            _ => Ok(()),
        }
    }
}

/// The LM head's prior gradient at the start of a span. One occurrence of a token adds the hidden
/// state, whose elements are about 1, to its row of the summed gradient.
const HEAD_PRIOR: f64 = 10.0;
