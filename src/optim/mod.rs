//! The inner optimizers AdamW and Muon, their learning rate, and gradient clipping.

mod adamw;
mod clip;
mod defaults;
mod muon;
mod schedule;

pub use adamw::AdamWStep;
pub use clip::GradNorm;
pub use clip::clip_scale;
pub use defaults::TrainingExtent;
pub use defaults::best_batch_tokens;
pub use defaults::suits_query_key_lr_factor;
pub use muon::MuonStep;
pub use muon::Orthogonalizer;
pub use muon::norms;
pub use schedule::Schedule;
pub use schedule::new_layer_factor;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::Serialize;

use crate::validation::ValidationErrors;

/// `[optim]`: the optimizer and its learning rate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// What moves the matrices of the transformer blocks. All other weights have AdamW. Default: `"muon"` if a step has ten
    /// times as many tokens as `model.width`, or more; `"adamw"` for smaller steps and private trainings, in scenario files, and
    /// where `betas` is set.
    #[serde(skip_serializing_if = "InnerOptimizer::is_adamw")]
    pub kind: InnerOptimizer,
    /// The highest learning rate. Default: follows from model and batch (docs/MUON.md); 6e-4 for private trainings and in
    /// scenario files.
    #[schemars(extend("default" = null))]
    pub lr: f64,
    /// The learning rate of embedding, LM head and norms, as a multiple of that of the matrices of the
    /// blocks. Default: with Muon 1, or 2 if the embedding is not scaled; with AdamW 4 if `lr` is not set either, else 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub embedding_lr_factor: Option<f64>,
    /// The embedding begins so many times as large as other weights, and its steps are so many times as long. Default: half the
    /// root of `model.width`, at most 10; none for tied and imported models, private trainings, in scenario files, and where
    /// `betas` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub embedding_scale: Option<f64>,
    /// With Muon, the steps of the matrices of queries and keys are so many times as long as those of the others. Default: 2 for
    /// new models up to the size of `tiny`; else 1, also in scenario files, and where `betas` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_key_lr_factor: Option<f64>,
    /// Decay rates of AdamW's first and second moments, each below 1. Default: 0.9, and 0.95 to 0.999, the more the fewer
    /// tokens a step has (docs/MUON.md); `[0.9, 0.95]` for private trainings and in scenario files.
    #[schemars(extend("default" = null))]
    pub betas: [f64; 2],
    /// Added to the square root of the second moment.
    pub eps: f64,
    /// Weight decay, multiplied by the learning rate (decoupled). Norm weights do not decay.
    pub weight_decay: f64,
    /// Maximum global norm of the gradients. Larger gradients are scaled down. 0: no clipping.
    pub clip: f64,
    /// How the learning rate changes after the warm-up. Default: `"linear"`; `"wsd"` if the model is to grow or `decay_steps` is
    /// set; `"cosine"` for private trainings and in scenario files.
    #[schemars(extend("default" = null))]
    pub schedule: Schedule,
    /// Number of steps with linear warm-up. Default: a fiftieth of all steps with Muon, a tenth with AdamW, at most 1000; 50
    /// for private trainings and in scenario files.
    #[schemars(extend("default" = null))]
    pub warmup_steps: u64,
    /// Learning rate at the end of the schedule; at most `lr`. Default: 0, but a tenth of `lr` for `cosine`. In a federation a
    /// tenth, and a quarter for `wsd`. 6e-5 for private trainings and in scenario files.
    #[schemars(extend("default" = null))]
    pub min_lr: f64,
    /// Number of steps at the end of `wsd` in which the learning rate decreases; 0: a fifth of all
    /// steps.
    pub decay_steps: u64,
}

/// What moves the matrices of the transformer blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InnerOptimizer {
    /// Loshchilov and Hutter 2019, arXiv:1711.05101.
    #[default]
    AdamW,
    /// Momentum that is made orthogonal (Jordan et al. 2024), with steps as long as those of AdamW (Liu et
    /// al. 2025, arXiv:2502.16982). A good `lr` is about 4e-3 for small models.
    Muon,
}

impl InnerOptimizer {
    /// Its name in a run file.
    pub fn name(self) -> &'static str {
        match self {
            Self::AdamW => "adamw",
            Self::Muon => "muon",
        }
    }

    /// Whether it is the default. Then the key stays out of files, as in those of the time before it.
    fn is_adamw(&self) -> bool {
        *self == Self::AdamW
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
            betas: [0.9, 0.95],
            eps: 1e-8,
            weight_decay: 0.1,
            clip: 1.0,
            schedule: Schedule::Cosine,
            warmup_steps: 50,
            min_lr: 6e-5,
            decay_steps: 0,
        }
    }
}

impl Config {
    /// The learning rate of embedding, LM head and norms, as a multiple of that of the matrices of the blocks.
    pub fn embedding_lr_factor(&self) -> f64 {
        self.embedding_lr_factor.unwrap_or(match self.kind {
            InnerOptimizer::AdamW => 1.0,
            InnerOptimizer::Muon if self.embedding_scale() != 1.0 => 1.0,
            InnerOptimizer::Muon => 2.0,
        })
    }

    /// How many times as large as other weights the embedding begins and moves.
    ///
    /// The model then learns as if it multiplied its embedding by this, so that the first blocks do not drown out which token it
    /// has read (Takase et al. 2023, arXiv:2312.16903, "Scaled Embed"). But its weights remain those of a plain Llama.
    pub fn embedding_scale(&self) -> f64 {
        self.embedding_scale.unwrap_or(1.0)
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
        errors.require(
            not_negative(self.min_lr) && self.min_lr <= self.lr,
            "optim.min_lr",
            format!("{} is not between 0 and optim.lr = {}", self.min_lr, self.lr),
        );
        for beta in self.betas {
            errors.require(
                (0.0..1.0).contains(&beta),
                "optim.betas",
                format!("{beta} is not in [0, 1)"),
            );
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
            "a linear schedule falls in all steps; set it to 0, or optim.schedule = \"wsd\"",
        );
        errors.into_result()
    }
}

/// Larger factors of the learning rate are typing errors.
const MAX_FACTOR: f64 = 1e6;
