//! The inner optimizers (AdamW, Muon), learning-rate schedules and gradient clipping.

mod adamw;
mod clip;
mod muon;
mod newton_schulz;
mod schedule;

pub use adamw::AdamWStep;
pub use clip::{GradNorm, clip_scale};
pub use muon::{MuonStep, Orthogonalizer, norms};
use neuroshard_base::validation::ValidationErrors;
pub use newton_schulz::{NewtonSchulz, NewtonSchulzOp, ScaleAndShift};
pub use schedule::{Rates, Schedule, new_layer_factor};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[optim]`: the optimizer and its learning rate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The optimizer for the matrices of the transformer blocks; all other weights use AdamW.
    /// Default: `"muon"` if a step has at least ten times `model.width` tokens (five times in a
    /// short run); `"adamw"` for smaller steps, fine-tuning and private runs.
    #[schemars(extend("default" = null))]
    pub kind: InnerOptimizer,
    /// Peak learning rate. Default: derived from the model and batch size
    /// (docs/internals/default-hyperparameters.md); 6e-4 for private runs.
    #[schemars(extend("default" = null))]
    pub lr: f64,
    /// Learning-rate multiplier for the embedding, LM head and norms. Default: with Muon 1, or 2 if
    /// the embedding is not scaled; with AdamW 4 in pretraining (less if `lr` is above its
    /// default), else 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub embedding_lr_factor: Option<f64>,
    /// Multiplier for the embedding's initialization and step size. Default: `sqrt(model.width) /
    /// 2`, at most 10; 1 for tied and imported models, and for private runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub embedding_scale: Option<f64>,
    /// With Muon, the learning-rate multiplier for the query and key projections. Default: 2 for
    /// new models up to the size of `tiny`; 1 otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_key_lr_factor: Option<f64>,
    /// With LoRA: the learning-rate multiplier for the factor A, from 0 to 1. With 0, only B is
    /// trained (FFA-LoRA; Sun et al. 2024, arXiv:2403.12313). Default: `1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lora_a_lr_factor: Option<f64>,
    /// With Muon, the steps of the Newton-Schulz iteration: 2 or 5. Two suit only narrow matrices,
    /// and are untested above `tiny`. Default: 2 in a short run of a small model
    /// (docs/internals/default-hyperparameters.md), otherwise 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newton_schulz_steps: Option<usize>,
    /// Decay rate of Muon's momentum, below 1. Default: 0.95; `federation create` lowers it,
    /// because the outer step adds a second momentum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub muon_momentum: Option<f64>,
    /// Decay rates of AdamW's first and second moments, each below 1. Default: 0.9 (down to 0.5 in
    /// a short run), and 0.95 to 0.999, higher for smaller batches
    /// (docs/internals/default-hyperparameters.md); `[0.9, 0.95]` for private runs.
    #[schemars(extend("default" = null))]
    pub betas: [f64; 2],
    /// Added to the square root of the second moment.
    pub eps: f64,
    /// Decoupled weight decay, multiplied by the learning rate. Norm weights do not decay.
    pub weight_decay: f64,
    /// Gradient clipping: the maximum global norm. 0: no clipping.
    pub clip: f64,
    /// Learning-rate schedule after warm-up. Default: `"linear"`; `"wsd"` if the model will grow or
    /// `decay_steps` is set; `"cosine"` for private runs.
    #[schemars(extend("default" = null))]
    pub schedule: Schedule,
    /// Steps of linear warm-up. Default: 2% of all steps with Muon, 10% with AdamW, at most 1000;
    /// 50 for private runs.
    #[schemars(extend("default" = null))]
    pub warmup_steps: u64,
    /// Learning rate at the end of the schedule; at most `lr`. Default: 0, but a tenth of `lr` for
    /// `cosine`. 6e-5 for private runs.
    #[schemars(extend("default" = null))]
    pub min_lr: f64,
    /// Length of the decay phase of `wsd`, in steps; 0: a fifth of the schedule.
    pub decay_steps: u64,
    /// The step at which fine-tuning of a trained model begins. Warm-up and schedule start there,
    /// and unset keys get the defaults for fine-tuning (docs/train/import-and-export.md). Default:
    /// none; `--from` sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finetune_from: Option<u64>,
    /// The step at which the schedule of a later stage begins. Default: with `--from`, the parent's
    /// step if the run is given a length, a rate or a schedule. Otherwise it is the step at which
    /// the parent's schedule began, and that one continues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule_from: Option<u64>,
}

/// The optimizer for the matrices of the transformer blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InnerOptimizer {
    /// Loshchilov and Hutter 2019, arXiv:1711.05101.
    #[default]
    AdamW,
    /// Orthogonalized momentum (Jordan et al. 2024), scaled to match AdamW's update size (Liu et
    /// al. 2025, arXiv:2502.16982). A good `lr` is about 4e-3 for small models.
    Muon,
}

impl InnerOptimizer {
    /// Its name in a config file.
    pub fn name(self) -> &'static str {
        match self {
            Self::AdamW => "adamw",
            Self::Muon => "muon",
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            kind: InnerOptimizer::AdamW,
            lr: 6e-4,
            embedding_lr_factor: None,
            embedding_scale: None,
            query_key_lr_factor: None,
            lora_a_lr_factor: None,
            newton_schulz_steps: None,
            muon_momentum: None,
            betas: [0.9, 0.95],
            eps: 1e-8,
            weight_decay: 0.1,
            clip: 1.0,
            schedule: Schedule::Cosine,
            warmup_steps: 50,
            min_lr: 6e-5,
            decay_steps: 0,
            finetune_from: None,
            schedule_from: None,
        }
    }
}

impl Config {
    /// The learning-rate multiplier for the embedding, LM head and norms.
    pub fn embedding_lr_factor(&self) -> f64 {
        self.embedding_lr_factor.unwrap_or(match self.kind {
            InnerOptimizer::AdamW => 1.0,
            InnerOptimizer::Muon if self.embedding_scale() != 1.0 => 1.0,
            InnerOptimizer::Muon => 2.0,
        })
    }

    /// The multiplier for the embedding's initialization and step size.
    ///
    /// This is equivalent to scaling the embedding's output, which keeps the first blocks from
    /// drowning out the token identity (Takase et al. 2023, arXiv:2312.16903, "Scaled Embed"), but
    /// the weights remain those of a plain Llama.
    pub fn embedding_scale(&self) -> f64 {
        self.embedding_scale.unwrap_or(1.0)
    }

    /// The decay rate of Muon's momentum.
    pub fn muon_momentum(&self) -> f64 {
        self.muon_momentum.unwrap_or(0.95)
    }

    /// Muon's orthogonalization.
    pub fn newton_schulz(&self) -> NewtonSchulz {
        match self.newton_schulz_steps {
            Some(2) => NewtonSchulz::POLAR_EXPRESS,
            _ => NewtonSchulz::JORDAN,
        }
    }

    /// The largest multiplier of the learning rate that any weight has.
    pub fn max_lr_factor(&self) -> f64 {
        let embedding = self.embedding_lr_factor() * self.embedding_scale().max(1.0);
        embedding.max(self.query_key_lr_factor.unwrap_or(1.0)).max(1.0)
    }

    /// All errors in this table for a run of `steps` steps.
    pub fn validate(&self, steps: u64) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let positive = |x: f64| x.is_finite() && x > 0.0;
        let not_negative = |x: f64| x.is_finite() && x >= 0.0;
        errors.require_positive("optim.lr", self.lr);
        for (key, factor) in [
            ("embedding_lr_factor", self.embedding_lr_factor),
            ("embedding_scale", self.embedding_scale),
            ("query_key_lr_factor", self.query_key_lr_factor),
        ] {
            let factor = factor.unwrap_or(1.0);
            errors.require(
                positive(factor) && factor <= MAX_FACTOR,
                format!("optim.{key}"),
                format!("{factor} is not a positive number up to {MAX_FACTOR}"),
            );
        }
        if let Some(steps) = self.newton_schulz_steps {
            errors.require(
                steps == self.newton_schulz().steps(),
                "optim.newton_schulz_steps",
                format!("{steps} is neither 2 nor 5"),
            );
        }
        errors.require(
            not_negative(self.min_lr) && self.min_lr <= self.lr,
            "optim.min_lr",
            format!("{} is not between 0 and optim.lr = {}", self.min_lr, self.lr),
        );
        let betas = self.betas.map(|beta| ("optim.betas", beta));
        for (key, beta) in betas.into_iter().chain([("optim.muon_momentum", self.muon_momentum())])
        {
            errors.require((0.0..1.0).contains(&beta), key, format!("{beta} is not in [0, 1)"));
        }
        errors.require_positive("optim.eps", self.eps);
        errors.require(
            not_negative(self.weight_decay),
            "optim.weight_decay",
            format!("{} is not a number >= 0", self.weight_decay),
        );
        errors.require(
            not_negative(self.clip),
            "optim.clip",
            format!("{} is not a number >= 0", self.clip),
        );
        errors.require(
            self.decay_steps <= steps,
            "optim.decay_steps",
            format!("{} is more than the {steps} steps", self.decay_steps),
        );
        errors.require(
            self.decay_steps == 0 || self.schedule != Schedule::Linear,
            "optim.decay_steps",
            "a linear schedule decays over all steps; set it to 0, or \
             optim.schedule = \"wsd\"",
        );
        errors.into_result()
    }
}

/// Larger factors of the learning rate are typos.
const MAX_FACTOR: f64 = 1e6;
