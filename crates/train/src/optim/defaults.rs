//! Default hyperparameters of a new run, derived from the model and batch sizes.

use super::{Config, InnerOptimizer, Schedule};

/// The quantities that determine the default hyperparameters.
#[derive(Clone, Copy, Debug)]
pub struct TrainingExtent {
    /// Width of the model.
    pub width: usize,
    /// Weights of the transformer blocks, without embedding and LM head.
    pub block_parameters: u64,
    /// Tokens of a step.
    pub batch_tokens: u64,
    /// Optimizer steps of the whole schedule.
    pub steps: u64,
    /// Whether the LM head is the embedding table.
    pub is_tied: bool,
    /// Whether only a LoRA adapter is trained.
    pub is_lora: bool,
    /// If the model is to grow during the run: `block_parameters` in the end.
    pub grows_to: Option<u64>,
    /// Whether [`is_short_run`] holds, for one trainer that starts from random weights.
    pub is_short: bool,
}

impl Config {
    /// Whether the keys that every stored config has are set. Such a config omits the optional keys
    /// that were off or did not exist yet, so they must not get the defaults of a new run.
    pub fn is_resolved(is_open: impl Fn(&str) -> bool) -> bool {
        !["betas", "eps", "weight_decay", "clip"].into_iter().any(is_open)
    }

    /// This config, with every key for which `is_open` holds set to its default for a new run of
    /// this extent.
    pub fn fitted(&self, mut extent: TrainingExtent, is_open: impl Fn(&str) -> bool) -> Self {
        let is_pretraining = self.finetune_from.is_none() && !extent.is_lora;
        extent.steps = extent.steps.saturating_sub(self.first_step());
        let is_new = !Self::is_resolved(&is_open);
        let is_new_and_open = |key| is_new && is_open(key);
        extent.is_short &= is_new;
        let kind = match is_new_and_open("kind") {
            true if is_pretraining && extent.suits_muon() => InnerOptimizer::Muon,
            true => InnerOptimizer::AdamW,
            false => self.kind,
        };
        // New layers need a long phase at a high learning rate.
        let schedule = match is_open("schedule") {
            true if extent.grows_to.is_some() || self.decay_steps > 0 => Schedule::Wsd,
            true => Schedule::Linear,
            false => self.schedule,
        };
        let mut fitted = Self { kind, schedule, ..self.clone() };
        if is_new_and_open("embedding_scale") {
            fitted.embedding_scale = extent.embedding_scale();
        }
        if is_new_and_open("query_key_lr_factor") {
            let largest = extent.grows_to.unwrap_or(extent.block_parameters);
            let helps = kind == InnerOptimizer::Muon && suits_query_key_lr_factor(largest);
            fitted.query_key_lr_factor = helps.then_some(2.0);
        }
        let has_short_recipe = kind == InnerOptimizer::Muon && extent.suits_short_run_recipe();
        if is_new_and_open("newton_schulz_steps") {
            fitted.newton_schulz_steps = has_short_recipe.then_some(2);
        }
        if is_open("lr") {
            let lr = best_lr(extent.block_parameters as f64, extent.batch_tokens as f64, schedule);
            fitted.lr = two_digits(match kind {
                _ if extent.is_lora => lr / FINETUNE_LR_DIVISOR * LORA_LR_FACTOR,
                _ if !is_pretraining => lr / FINETUNE_LR_DIVISOR,
                InnerOptimizer::Muon if has_short_recipe => lr * SHORT_RUN_LR_FACTOR,
                InnerOptimizer::Muon => lr,
                InnerOptimizer::AdamW => lr / 4.0,
            });
            if is_open("embedding_lr_factor") {
                let is_faster = is_pretraining && kind == InnerOptimizer::AdamW;
                fitted.embedding_lr_factor = is_faster.then_some(4.0);
            }
        }
        if is_open("betas") {
            let beta1 = if has_short_recipe { SHORT_RUN_BETA1 } else { Self::default().betas[0] };
            fitted.betas = [beta1, extent.beta2(kind)];
        }
        if is_open("min_lr") {
            let ends_at_zero = matches!(schedule, Schedule::Wsd | Schedule::Linear);
            fitted.min_lr = if ends_at_zero { 0.0 } else { fitted.lr / 10.0 };
        }
        if is_open("warmup_steps") {
            // Muon's updates are normalized from the start; AdamW must first estimate second
            // moments.
            let part = if kind == InnerOptimizer::Muon { 50 } else { 10 };
            fitted.warmup_steps = (extent.steps / part).min(MAX_WARMUP);
        }
        fitted
    }
}

impl TrainingExtent {
    /// Whether the batch is large enough to amortize Muon's matmuls, whose cost per step is fixed.
    fn suits_muon(&self) -> bool {
        self.batch_tokens >= if self.is_short { 5 } else { 10 } * self.width as u64
    }

    /// Whether the run is short, and its batch so small that five Newton-Schulz steps would take
    /// more than about a tenth of the time.
    fn suits_short_run_recipe(&self) -> bool {
        self.is_short && self.batch_tokens < 16 * self.width as u64
    }

    /// Half the factor of the original Transformer (Vaswani et al. 2017, section 3.4), capped at
    /// the largest value tested (docs/results/hyperparameter-sweeps.md). A tied table would scale
    /// the logits too.
    fn embedding_scale(&self) -> Option<f64> {
        (!self.is_tied).then(|| ((self.width as f64).sqrt() / 2.0).round().clamp(1.0, 10.0))
    }

    /// The beta2 that keeps the second moments' horizon constant in tokens (Marek et al. 2025,
    /// arXiv:2507.07101).
    ///
    /// With a short horizon, the LM head forgets a rare token's gradient magnitude and pushes it
    /// down at full step size until it recurs. This hurts federation members most, since each sees
    /// only part of the text (docs/results/hyperparameter-sweeps.md).
    fn beta2(&self, kind: InnerOptimizer) -> f64 {
        let most_steps = match kind {
            InnerOptimizer::Muon => 1000,
            // The blocks have second moments too, and must soon forget the large gradients of the
            // first steps.
            InnerOptimizer::AdamW => (self.steps / 10).min(100),
        };
        let steps = (REMEMBERED_TOKENS / self.batch_tokens.max(1)).min(most_steps).max(20);
        (1e4 - 1e4 / steps as f64).round() / 1e4
    }
}

/// The best batch size in tokens for a run of `tokens` (Li et al. 2025, arXiv:2503.04715, eq. 1).
pub fn best_batch_tokens(tokens: f64) -> f64 {
    0.58 * libm::pow(tokens, 0.571)
}

/// Whether a model from `nano` to `tiny` trains on fewer `tokens` than its blocks have weights.
/// Such runs reach a loss sooner with smaller batches and a higher learning rate
/// (docs/results/time-to-loss.md).
pub fn is_short_run(block_parameters: u64, tokens: f64) -> bool {
    (1_000_000..=MAX_TUNED_PARAMETERS).contains(&block_parameters)
        && tokens <= block_parameters as f64
}

/// Whether the model is no larger than `tiny`, the largest tested with a higher learning rate for
/// queries and keys. In long runs of large models, Muon's attention logits can explode even without
/// it (Kimi Team 2025, arXiv:2507.20534).
pub fn suits_query_key_lr_factor(block_parameters: u64) -> bool {
    block_parameters <= MAX_TUNED_PARAMETERS
}

/// A good learning rate for the blocks, with Muon.
///
/// Nearly independent of the step count. From 76 million weights up, the values follow the runs
/// published by Li et al. (AdamW; Muon's updates have the same size). Below that, they are ours
/// (docs/results/hyperparameter-sweeps.md).
fn best_lr(block_parameters: f64, batch_tokens: f64, schedule: Schedule) -> f64 {
    let parameters = block_parameters.max(1.0);
    let of_large = 17.4 * libm::pow(parameters, -0.665);
    // Ours were tuned with `wsd`, whose mean learning rate is higher.
    let of_small =
        if schedule == Schedule::Linear { 0.033 } else { 0.0277 } * libm::pow(parameters, -0.31);
    of_large.min(of_small) * libm::pow(batch_tokens.max(1.0), 0.314)
}

/// Rounds to two significant digits, for readability.
pub fn two_digits(x: f64) -> f64 {
    format!("{x:.1e}").parse().unwrap_or(x)
}

/// Weights in the blocks, a little above those of `tiny`: the largest model that we have tuned on.
const MAX_TUNED_PARAMETERS: u64 = 10_000_000;
/// Matches the usual beta2 of 0.95 (a horizon of 20 steps) at half a million tokens per step.
const REMEMBERED_TOKENS: u64 = 20 << 19;
/// Fine-tuning takes this much less than [`best_lr`] (`scripts/studies/finetune-smollm.sh`).
const FINETUNE_LR_DIVISOR: f64 = 8.0;
/// An adapter takes this much more than that (Schulman et al. 2025, "LoRA Without Regret").
const LORA_LR_FACTOR: f64 = 10.0;
/// The beta1 of the embedding and LM head in a short run.
const SHORT_RUN_BETA1: f64 = 0.5;
/// Multiplies [`best_lr`] in a short run.
const SHORT_RUN_LR_FACTOR: f64 = 1.3;
/// Longer warm-ups do not help.
const MAX_WARMUP: u64 = 1000;
