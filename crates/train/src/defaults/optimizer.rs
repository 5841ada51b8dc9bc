//! The defaults of `[optim]` (docs/internals/default-hyperparameters.md).

use neuroshard_model::Dims;
use neuroshard_model::optim::{Config, InnerOptimizer, Schedule};

use super::{Choice, Choices, two_digits};

/// Everything outside `[optim]` that its defaults depend on.
#[derive(Clone, Copy, Debug)]
pub struct OptimizerRules<'a> {
    /// The model at the first step.
    pub dims: Dims,
    /// The model's final size, if it grows when the run starts or later.
    pub grows_to: Option<Dims>,
    /// Tokens of a step.
    pub batch_tokens: u64,
    /// Optimizer steps of the schedule.
    pub steps: u64,
    /// The run's [`shortness`], or 0 if the recipe for short runs was not measured on its kind.
    pub shortness: f64,
    /// Whether the run is differentially private.
    pub is_private: bool,
    pub weights: Weights<'a>,
    /// The outer loop, in a federation.
    pub outer: Option<OuterLoop>,
}

/// Where the weights of a run come from.
#[derive(Clone, Copy, Debug)]
pub enum Weights<'a> {
    /// A random initialization.
    Random,
    /// Another run or an import. The run begins a schedule of its own.
    Loaded,
    /// Another run, whose optimizer this one continues.
    Continued(Continued<'a>),
}

/// The run whose optimizer is continued.
#[derive(Clone, Copy, Debug)]
pub struct Continued<'a> {
    pub optim: &'a Config,
    /// Tokens of its steps.
    pub batch_tokens: u64,
    /// The steps that it has done, of so many `steps`.
    pub step: u64,
    pub steps: u64,
}

/// How a federation's outer optimizer amplifies the inner steps (docs/evidence/benchmarks.md).
#[derive(Clone, Copy, Debug)]
pub struct OuterLoop {
    /// Inner steps of a round.
    pub inner_steps: u64,
    /// The peak gain that a single member would have.
    pub gain_alone: f64,
    /// The peak gain of the founding members.
    pub gain: f64,
    /// Whether the outer step has momentum.
    pub has_momentum: bool,
    /// Whether that momentum falls in the second half of the run.
    pub momentum_decays: bool,
}

impl OptimizerRules<'_> {
    /// Derives every open key of `optim`. Each rule reads only keys that come before it.
    pub fn apply(&self, optim: &mut Config, choices: &mut Choices) {
        let kind = self.kind(optim);
        choices.apply("optim.kind", &mut optim.kind, kind);
        match self.weights {
            Weights::Continued(parent) if optim.first_step() > parent.optim.first_step() => {
                self.begin_schedule(parent, optim, choices);
            }
            _ => self.apply_schedule(optim, choices),
        }
        let betas = self.betas(optim);
        choices.apply("optim.betas", &mut optim.betas, betas);
        if let Some(outer) = self.outer() {
            let decay = two_digits(Config::default().weight_decay / outer.gain);
            let gain = outer.gain;
            let reason = format!("The outer step multiplies the decay by up to {gain:.1}.");
            let decay = Choice::new(decay, reason);
            choices.apply("optim.weight_decay", &mut optim.weight_decay, decay);
        }
        // A loaded model keeps the scale with which it was initialized.
        if matches!(self.weights, Weights::Random) {
            let scale = self.embedding_scale().some();
            choices.apply("optim.embedding_scale", &mut optim.embedding_scale, scale);
        }
        optim.embedding_scale = Some(optim.embedding_scale());
        let factor = self.embedding_lr_factor(optim).some();
        choices.apply("optim.embedding_lr_factor", &mut optim.embedding_lr_factor, factor);
        self.apply_to_muon(optim, choices);
        if self.dims.lora.is_some() {
            optim.lora_a_lr_factor.get_or_insert(1.0);
        } else {
            choices.clear("optim.lora_a_lr_factor", &mut optim.lora_a_lr_factor);
        }
    }

    /// Derives the first schedule of a model or a fine-tuning, or one that goes on.
    fn apply_schedule(&self, optim: &mut Config, choices: &mut Choices) {
        if !matches!(self.weights, Weights::Continued(_)) {
            choices.clear("optim.decay_steps", &mut optim.decay_steps);
        }
        let schedule = self.schedule(optim);
        choices.apply("optim.schedule", &mut optim.schedule, schedule);
        let warmup = self.warmup_steps(optim);
        choices.apply("optim.warmup_steps", &mut optim.warmup_steps, warmup);
        let lr = self.lr(optim);
        choices.apply("optim.lr", &mut optim.lr, lr);
        let min_lr = self.min_lr(optim);
        choices.apply("optim.min_lr", &mut optim.min_lr, min_lr);
    }

    /// Derives the keys that only Muon reads.
    fn apply_to_muon(&self, optim: &mut Config, choices: &mut Choices) {
        if optim.kind != InnerOptimizer::Muon {
            choices.clear("optim.query_key_lr_factor", &mut optim.query_key_lr_factor);
            choices.clear("optim.newton_schulz_steps", &mut optim.newton_schulz_steps);
            choices.clear("optim.muon_momentum", &mut optim.muon_momentum);
            return;
        }
        let factor = self.query_key_lr_factor(optim).some();
        choices.apply("optim.query_key_lr_factor", &mut optim.query_key_lr_factor, factor);
        let steps = self.newton_schulz_steps(optim).some();
        choices.apply("optim.newton_schulz_steps", &mut optim.newton_schulz_steps, steps);
        if self.has_outer_momentum() {
            let reason = "It is lower than 0.95, because the outer step adds a second momentum.";
            let momentum = Choice::new(Some(FEDERATION_MUON_MOMENTUM), reason);
            choices.apply("optim.muon_momentum", &mut optim.muon_momentum, momentum);
        }
        optim.muon_momentum = Some(optim.muon_momentum());
    }

    /// Whether a step of `batch_tokens` pays for Muon's matmuls, whose cost per step is fixed.
    pub fn suits_muon(dims: &Dims, batch_tokens: u64, shortness: f64) -> bool {
        batch_tokens >= least_muon_tokens(dims, shortness)
    }

    fn kind(&self, optim: &Config) -> Choice<InnerOptimizer> {
        if let Weights::Continued(parent) = self.weights {
            return Choice::new(parent.optim.kind, INHERITED);
        }
        let tokens = self.batch_tokens;
        let least = least_muon_tokens(&self.dims, self.shortness);
        let size = format!("Muon pays off from {least} tokens per step, and a step has {tokens}.");
        let reason = if self.dims.lora.is_some() {
            "LoRA adapters are trained with AdamW."
        } else if self.has_private_recipe() {
            PRIVATE
        } else if !self.is_pretraining(optim) {
            "Fine-tuning uses AdamW."
        } else if tokens < least {
            &size
        } else {
            return Choice::announced(InnerOptimizer::Muon, size);
        };
        Choice::announced(InnerOptimizer::AdamW, reason)
    }

    fn schedule(&self, optim: &Config) -> Choice<Schedule> {
        let usual = match self.weights {
            Weights::Continued(parent) => Choice::new(parent.optim.schedule, INHERITED),
            _ if self.has_private_recipe() => Choice::new(Config::default().schedule, PRIVATE),
            _ => {
                Choice::new(Schedule::Linear, "A linear decay gave the lowest loss in our sweeps.")
            }
        };
        if usual.value != Schedule::Linear {
            usual
        } else if self.grows_to.is_some() {
            Choice::announced(Schedule::Wsd, GROWS)
        } else if optim.decay_steps > 0 {
            Choice::new(Schedule::Wsd, DECAYS_AT_END)
        } else {
            usual
        }
    }

    pub(super) fn warmup_steps(&self, optim: &Config) -> Choice<u64> {
        if let Weights::Continued(parent) = self.weights {
            return Choice::new(parent.optim.warmup_steps, INHERITED);
        }
        if self.has_private_recipe() && Config::default().warmup_steps <= self.steps / 5 * 4 {
            return Choice::new(Config::default().warmup_steps, PRIVATE);
        }
        // Muon's updates are normalized from the start; AdamW must first estimate second moments.
        let (part, name) = match optim.kind {
            InnerOptimizer::Muon => (50, "Muon"),
            InnerOptimizer::AdamW => (10, "AdamW"),
        };
        let percent = 100 / part;
        let reason = format!("{name} warms up for {percent}% of the steps, at most {MAX_WARMUP}.");
        Choice::new((self.steps / part).min(MAX_WARMUP), reason)
    }

    pub(super) fn lr(&self, optim: &Config) -> Choice<f64> {
        let tokens = self.batch_tokens;
        if let Some(parent) = self.parent_with(optim.kind) {
            let Continued { optim: &Config { lr, .. }, batch_tokens: before, .. } = parent;
            if before == tokens {
                return Choice::new(lr, INHERITED);
            }
            let scale = libm::pow(tokens as f64 / before.max(1) as f64, BATCH_EXPONENT);
            let reason =
                format!("The parent's {lr} is scaled from {before} to {tokens} tokens per step.");
            return Choice::announced(two_digits(lr * scale), reason);
        }
        if self.has_private_recipe() {
            return Choice::new(Config::default().lr, PRIVATE);
        }
        let parameters = self.dims.block_parameters() as f64;
        let best = best_lr(parameters, tokens as f64, optim.schedule);
        let short = self.short_recipe_share(optim);
        let (lr, remark) = match optim.kind {
            _ if self.dims.lora.is_some() => (
                best / FINETUNE_LR_DIVISOR * LORA_LR_FACTOR,
                " LoRA takes ten times the rate of fine-tuning.",
            ),
            _ if !self.is_pretraining(optim) => {
                (best / FINETUNE_LR_DIVISOR, " Fine-tuning takes an eighth of Muon's rate.")
            }
            InnerOptimizer::AdamW => {
                (best / ADAMW_LR_DIVISOR, " AdamW takes a quarter of Muon's rate.")
            }
            InnerOptimizer::Muon if short > 0.0 => {
                (best * (1.0 + SHORT_RUN_LR_GAIN * short), " A short run takes up to 30% more.")
            }
            InnerOptimizer::Muon => (best, ""),
        };
        let millions = parameters / 1e6;
        let reason = format!(
            "It suits {millions:.1}M weights in the blocks and {tokens} tokens per step.{remark}"
        );
        match self.outer().filter(|_| optim.kind == InnerOptimizer::Muon) {
            Some(outer) => Choice::new(
                two_digits(two_digits(lr) * outer.muon_lr_factor()),
                reason + " It is lowered as far as the outer loop lengthens the steps.",
            ),
            None => Choice::new(two_digits(lr), reason),
        }
    }

    pub(super) fn min_lr(&self, optim: &Config) -> Choice<f64> {
        let lr = optim.lr;
        if let Some(Continued { optim: parent, .. }) = self.parent_with(optim.kind) {
            if lr == parent.lr {
                return Choice::new(parent.min_lr, INHERITED);
            }
            let scaled = two_digits(lr * parent.min_lr / parent.lr).min(lr);
            return Choice::new(scaled, "It is the same share of optim.lr as in the parent run.");
        }
        let fixed = Config::default().min_lr;
        match (self.outer().filter(|outer| outer.momentum_decays), optim.schedule) {
            _ if self.has_private_recipe() && fixed <= lr => Choice::new(fixed, PRIVATE),
            (Some(outer), _) => Choice::new(
                two_digits(lr * FEDERATION_FINAL_LR_SHARE * (1.0 - 1.0 / outer.gain)),
                "The falling outer momentum does most of the decay.",
            ),
            (None, Schedule::Wsd | Schedule::Linear) => {
                Choice::new(0.0, "This schedule works best if it decays to zero.")
            }
            (None, Schedule::Cosine | Schedule::Constant) => {
                Choice::new(lr / 10.0, "It is a tenth of optim.lr.")
            }
        }
    }

    /// Beta2 keeps the second moments' horizon constant in tokens (Marek et al. 2025,
    /// arXiv:2507.07101).
    ///
    /// With a short horizon, the LM head forgets a rare token's gradient magnitude and pushes it
    /// down at full step size until it recurs. This hurts federation members most, since each sees
    /// only part of the text (docs/evidence/benchmarks.md).
    fn betas(&self, optim: &Config) -> Choice<[f64; 2]> {
        if let Some(parent) = self.parent_with(optim.kind) {
            return Choice::new(parent.optim.betas, INHERITED);
        }
        let usual = Config::default().betas;
        if self.has_private_recipe() {
            return Choice::new(usual, PRIVATE);
        }
        let most_steps = match optim.kind {
            InnerOptimizer::Muon => 1000,
            // The blocks have second moments too, and must soon forget the large gradients of the
            // first steps.
            InnerOptimizer::AdamW => (self.steps / 10).min(100),
        };
        let steps = (REMEMBERED_TOKENS / self.batch_tokens.max(1)).min(most_steps).max(20);
        let beta2 = (1e4 - 1e4 / steps as f64).round() / 1e4;
        let short = self.short_recipe_share(optim);
        let (beta1, remark) = if self.has_outer_momentum() {
            (LOW_BETA1, " Beta1 is low, because the outer step adds a second momentum.")
        } else if short > 0.0 {
            let beta1 = two_digits(usual[0] + (LOW_BETA1 - usual[0]) * short);
            (beta1, " The shorter a run, the lower its beta1, down to 0.5.")
        } else {
            (usual[0], "")
        };
        let reason = format!("Second moments average over {steps} steps of this size.{remark}");
        Choice::new([beta1, beta2], reason)
    }

    /// Half the factor of the original Transformer (Vaswani et al. 2017, section 3.4), capped at
    /// the largest value tested (docs/evidence/benchmarks.md).
    fn embedding_scale(&self) -> Choice<f64> {
        if self.has_private_recipe() {
            Choice::new(1.0, PRIVATE)
        } else if self.dims.tied {
            Choice::new(1.0, "Scaling a tied embedding would scale the logits too.")
        } else {
            let scale = ((self.dims.width as f64).sqrt() / 2.0).round().clamp(1.0, 10.0);
            Choice::new(scale, "It is half the square root of the width, and at most 10.")
        }
    }

    fn embedding_lr_factor(&self, optim: &Config) -> Choice<f64> {
        if let Some(parent) = self.parent_with(optim.kind) {
            return Choice::new(parent.optim.embedding_lr_factor(), INHERITED);
        }
        match optim.kind {
            InnerOptimizer::Muon if optim.embedding_scale() == 1.0 => {
                Choice::new(2.0, "An embedding that is not scaled needs a higher rate.")
            }
            InnerOptimizer::Muon => Choice::new(1.0, "A scaled embedding needs no higher rate."),
            InnerOptimizer::AdamW if self.has_private_recipe() => Choice::new(1.0, PRIVATE),
            InnerOptimizer::AdamW if !self.is_pretraining(optim) => {
                Choice::new(1.0, "Fine-tuning uses the same rate for all weights.")
            }
            InnerOptimizer::AdamW => {
                let usual = self.lr(optim).value;
                let factor = two_digits(ADAMW_LR_DIVISOR * usual / optim.lr.max(usual)).max(1.0);
                let reason = "With AdamW, the embedding and LM head take four times the blocks' \
                              rate, and less if optim.lr is above its default.";
                Choice::new(factor, reason)
            }
        }
    }

    /// In long runs of large models, Muon's attention logits can explode even without a higher rate
    /// (Kimi Team 2025, arXiv:2507.20534).
    fn query_key_lr_factor(&self, optim: &Config) -> Choice<f64> {
        let largest = self.grows_to.unwrap_or(self.dims);
        let is_too_large = largest.block_parameters() > SMALL_MODEL_PARAMETERS.1;
        match self.parent_with(optim.kind) {
            Some(parent) if !(is_too_large && self.grows_to.is_some()) => {
                Choice::new(parent.optim.query_key_lr_factor.unwrap_or(1.0), INHERITED)
            }
            _ if self.has_private_recipe() => Choice::new(1.0, PRIVATE),
            _ if is_too_large => {
                Choice::new(1.0, "In a large model, a higher rate could blow up attention logits.")
            }
            _ if matches!(self.weights, Weights::Random) => {
                Choice::new(2.0, "A small model forms its attention patterns sooner this way.")
            }
            _ => Choice::new(1.0, "A higher rate helps only if it is used from the first step."),
        }
    }

    fn newton_schulz_steps(&self, optim: &Config) -> Choice<usize> {
        match self.parent_with(optim.kind) {
            Some(parent) if self.grows_to.is_none() => {
                Choice::new(parent.optim.newton_schulz().steps(), INHERITED)
            }
            _ if self.short_recipe_share(optim) > 0.0 => {
                let reason = "A cheaper, rougher optimizer step makes a short run finish sooner.";
                Choice::announced(2, reason)
            }
            // Only a run from random weights could have had two.
            _ if matches!(self.weights, Weights::Random) => Choice::announced(5, USUAL_PRECISION),
            _ => Choice::new(5, USUAL_PRECISION),
        }
    }

    /// The run that this one continues, if it has the optimizer `kind`. Rates and betas suit only
    /// the optimizer for which they were chosen.
    fn parent_with(&self, kind: InnerOptimizer) -> Option<Continued<'_>> {
        match self.weights {
            Weights::Continued(parent) if parent.optim.kind == kind => Some(parent),
            _ => None,
        }
    }

    fn is_pretraining(&self, optim: &Config) -> bool {
        optim.finetune_from.is_none() && self.dims.lora.is_none()
    }

    /// Whether the run takes the constants of private training.
    fn has_private_recipe(&self) -> bool {
        self.is_private && self.dims.lora.is_none()
    }

    fn outer(&self) -> Option<OuterLoop> {
        self.outer.filter(|_| !self.has_private_recipe())
    }

    fn has_outer_momentum(&self) -> bool {
        self.outer().is_some_and(|outer| outer.has_momentum)
    }

    /// How far the run follows the recipe for short runs, from 0 to 1. The recipe is for steps so
    /// small that five Newton-Schulz iterations would take more than about a tenth of their time.
    fn short_recipe_share(&self, optim: &Config) -> f64 {
        let has_small_steps = self.batch_tokens < 16 * self.dims.width as u64;
        if optim.kind == InnerOptimizer::Muon && has_small_steps { self.shortness } else { 0.0 }
    }
}

impl OuterLoop {
    /// The gain of one member offsets the inner rate. More members then get longer outer steps, as
    /// a synchronous trainer with more data gets a higher rate.
    ///
    /// Rounds of more than 50 steps lower the rate further, so that members drift no further apart
    /// in one. That is fitted at 200 steps, and not extrapolated beyond 800.
    fn muon_lr_factor(&self) -> f64 {
        let of_round = (50.0 / self.inner_steps.clamp(50, 800) as f64).sqrt();
        (FEDERATION_MUON_GAIN / self.gain_alone).min(1.0) * of_round
    }
}

/// Whether the model is in the range from `nano` to `tiny`, on which we have tuned.
pub fn is_small_model(dims: &Dims) -> bool {
    let (least, most) = SMALL_MODEL_PARAMETERS;
    (least..=most).contains(&dims.block_parameters())
}

/// How short a run of `tokens` is for a small model: 1 up to half a token per weight in its blocks,
/// and then falling linearly to 0 at one and a half (docs/evidence/benchmarks.md).
pub fn shortness(dims: &Dims, tokens: f64) -> f64 {
    let tokens_per_weight = tokens / dims.block_parameters() as f64;
    if is_small_model(dims) { (1.5 - tokens_per_weight).clamp(0.0, 1.0) } else { 0.0 }
}

/// Lowers the learning rates of a model that grows `from` one size `to` another, in the proportion
/// of their defaults. A small model's rate would make a much larger one diverge.
pub fn lower_lr_for_growth(optim: &mut Config, from: &Dims, to: &Dims) {
    let best = |dims: &Dims| best_lr(dims.block_parameters() as f64, 1.0, optim.schedule);
    let factor = best(to) / best(from);
    optim.lr = two_digits(optim.lr * factor);
    optim.min_lr = two_digits(optim.min_lr * factor);
}

/// A short run can halve this, because it takes fewer Newton-Schulz steps.
fn least_muon_tokens(dims: &Dims, shortness: f64) -> u64 {
    dims.width as u64 * if shortness > 0.0 { 5 } else { 10 }
}

/// A good learning rate for the blocks, with Muon.
///
/// Nearly independent of the step count. From 76 million weights up, the values follow the runs
/// published by Li et al. (AdamW; Muon's updates have the same size). Below that, they are ours
/// (docs/evidence/benchmarks.md).
fn best_lr(block_parameters: f64, batch_tokens: f64, schedule: Schedule) -> f64 {
    let parameters = block_parameters.max(1.0);
    let of_large = 17.4 * libm::pow(parameters, -0.665);
    // Ours were tuned with `wsd`, whose mean learning rate is higher.
    let of_small =
        if schedule == Schedule::Linear { 0.033 } else { 0.0277 } * libm::pow(parameters, -0.31);
    of_large.min(of_small) * libm::pow(batch_tokens.max(1.0), BATCH_EXPONENT)
}

const USUAL_PRECISION: &str = "It is the usual precision of the optimizer's steps.";
const INHERITED: &str = "It is the parent's.";
pub(super) const GROWS: &str =
    "The model grows, and new layers need a long phase at the peak rate.";
pub(super) const DECAYS_AT_END: &str = "The rate decays only in the last optim.decay_steps.";
const PRIVATE: &str = "Private training takes a constant value.";
/// The least and the most weights in the blocks of a small model.
const SMALL_MODEL_PARAMETERS: (u64, u64) = (1_000_000, 10_000_000);
/// The best learning rate grows with this power of the batch size.
const BATCH_EXPONENT: f64 = 0.314;
/// Matches the usual beta2 of 0.95 (a horizon of 20 steps) at half a million tokens per step.
const REMEMBERED_TOKENS: u64 = 20 << 19;
/// With AdamW, the blocks take this much less than [`best_lr`].
const ADAMW_LR_DIVISOR: f64 = 4.0;
/// Fine-tuning takes this much less than [`best_lr`] (`scripts/studies/finetune-smollm.sh`).
const FINETUNE_LR_DIVISOR: f64 = 8.0;
/// An adapter takes this much more than that (Schulman et al. 2025, "LoRA Without Regret").
const LORA_LR_FACTOR: f64 = 10.0;
/// The shortest runs add this share to [`best_lr`].
const SHORT_RUN_LR_GAIN: f64 = 0.3;
/// The beta1 of the shortest runs, and of federations, where a second long delay beside the outer
/// momentum makes the weights oscillate.
const LOW_BETA1: f64 = 0.5;
const FEDERATION_MUON_MOMENTUM: f64 = 0.92;
/// The best product of a single member's peak gain and Muon's rate, in units of [`best_lr`].
const FEDERATION_MUON_GAIN: f64 = 2.0;
/// The final learning rate of a federation with a high gain, relative to the peak.
const FEDERATION_FINAL_LR_SHARE: f64 = 0.35;
/// Longer warm-ups do not help.
const MAX_WARMUP: u64 = 1000;
