//! The schema of `metrics.jsonl`, shared by writers and readers.
//!
//! A missing number, or null (JSON's encoding of non-finite values), reads as NaN. Everything
//! except timings is deterministic across machines.

use serde::{Deserialize, Deserializer, Serialize};

use super::{Estimate, Metric, Samples};

/// One line: a JSON object, tagged by `kind`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum MetricsRecord {
    /// An optimizer step.
    Step(StepRecord),
    /// An evaluation on held-out data.
    Eval(EvalRecord),
    /// The part of the next evaluation that is about one dataset of a mixture, or a validation set.
    SourceEval(SourceEvalRecord),
    /// The part of the next evaluation that is about one multiple-choice task.
    TaskEval(TaskEvalRecord),
    /// The norms of one layer in the last step.
    Norms(NormsRecord),
    /// A line of another kind, such as an annotation in a node's log.
    #[serde(other)]
    Unknown,
}

/// An optimizer step.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepRecord {
    /// Number of the step, from 1; 0 if it is missing.
    pub step: u64,
    /// Mean loss of its tokens in nats, before the update.
    #[serde(deserialize_with = "number")]
    pub loss: f64,
    /// Learning rate.
    #[serde(deserialize_with = "number")]
    pub lr: f64,
    /// Global gradient norm before clipping.
    #[serde(deserialize_with = "number")]
    pub grad_norm: f64,
    /// Whether the update was skipped as a loss spike.
    pub skipped: bool,
    /// Tokens trained on so far, this step included; 0 if they are missing.
    pub tokens: u64,
    /// Duration of the step.
    #[serde(deserialize_with = "number")]
    pub step_ms: f64,
    /// The part of that time spent waiting for other ranks.
    #[serde(deserialize_with = "number")]
    pub exchange_ms: f64,
    /// Tokens of this step over its duration.
    #[serde(deserialize_with = "number")]
    pub tokens_per_s: f64,
    /// Model GFLOP/s of this step: matmuls and causal attention, without recomputation.
    #[serde(deserialize_with = "number")]
    pub gflops: f64,
    /// Model FLOP utilization (MFU), if the device's peak is known.
    pub mfu: Option<f64>,
    /// Memory used by rank 0, if known: the run's GPU memory, or else the process's resident set.
    pub memory_bytes: Option<u64>,
    /// The model's parameters, if the run has grown it just before this step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grown_to: Option<u64>,
}

/// An evaluation on held-out data.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EvalRecord {
    /// Steps done before it.
    pub step: u64,
    /// Mean loss in nats.
    #[serde(deserialize_with = "number")]
    pub loss: f64,
    /// `exp(loss)`.
    #[serde(deserialize_with = "number")]
    pub perplexity: f64,
    /// The same in bits per byte of the text, if there is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bits_per_byte: Option<f64>,
    /// The privacy budget spent so far, in a private run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// Tokens it was computed on.
    pub eval_tokens: u64,
    /// The standard error of the loss over the sequences, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_se: Option<f64>,
    /// The same for the bits per byte.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bits_per_byte_se: Option<f64>,
    /// The sequences with a target; 0 if that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub eval_sequences: u64,
    /// The tokens that are left out, because the model is trained on them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub left_out_tokens: u64,
    /// Whether some of the model's training text could not be searched for this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    #[serde(deserialize_with = "number")]
    pub eval_ms: f64,
}

/// An evaluation on the held-out data of one dataset of a mixture, or on a validation set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SourceEvalRecord {
    /// Steps done before it.
    pub step: u64,
    /// The name of the corpus or the evaluation text, such as `books`.
    pub source: String,
    /// Mean loss in nats.
    #[serde(deserialize_with = "number")]
    pub loss: f64,
    /// The same in bits per byte of the text, if there is text.
    pub bits_per_byte: Option<f64>,
    /// Tokens it was computed on.
    pub eval_tokens: u64,
    /// The standard error of the loss over the sequences, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_se: Option<f64>,
    /// The same for the bits per byte.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bits_per_byte_se: Option<f64>,
    /// The sequences with a target; 0 if that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub eval_sequences: u64,
    /// The tokens that are left out, because the model is trained on them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub left_out_tokens: u64,
    /// Whether some of the model's training text could not be searched for this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
}

/// An evaluation on a multiple-choice task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskEvalRecord {
    /// Steps done before it.
    pub step: u64,
    /// The task's name.
    pub source: String,
    /// The share of items whose likeliest choice is the right one.
    #[serde(deserialize_with = "number")]
    pub acc: f64,
    /// Its standard error, if there are several items.
    pub acc_se: Option<f64>,
    /// The same share, with each log-likelihood divided by the characters of its choice.
    #[serde(deserialize_with = "number")]
    pub acc_norm: f64,
    /// Its standard error, if there are several items.
    pub acc_norm_se: Option<f64>,
    /// Items it was computed on.
    pub items: u64,
}

impl TaskEvalRecord {
    /// The means of the results of a task's items.
    pub fn from_samples(step: u64, source: &str, samples: &Samples) -> Self {
        let [acc, acc_norm] = [Metric::Accuracy, Metric::NormalizedAccuracy].map(|metric| {
            samples.estimate(metric).unwrap_or(Estimate { value: f64::NAN, standard_error: None })
        });
        Self {
            step,
            source: source.to_owned(),
            acc: acc.value,
            acc_se: acc.standard_error,
            acc_norm: acc_norm.value,
            acc_norm_se: acc_norm.standard_error,
            items: samples.count(),
        }
    }
}

/// The Euclidean norms of one layer's trained weights in a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NormsRecord {
    /// Number of the step, from 1.
    pub step: u64,
    /// `embedding`, `blocks.0` and so on, or `head`. A tied LM head counts as the embedding.
    pub layer: String,
    /// Of the weights after the step.
    #[serde(deserialize_with = "number")]
    pub weight: f64,
    /// Of their gradient, before clipping.
    #[serde(deserialize_with = "number")]
    pub gradient: f64,
    /// Of their change in this step, weight decay included.
    #[serde(deserialize_with = "number")]
    pub update: f64,
}

impl Default for StepRecord {
    /// Every value is unknown.
    fn default() -> Self {
        Self {
            step: 0,
            loss: f64::NAN,
            lr: f64::NAN,
            grad_norm: f64::NAN,
            skipped: false,
            tokens: 0,
            step_ms: f64::NAN,
            exchange_ms: f64::NAN,
            tokens_per_s: f64::NAN,
            gflops: f64::NAN,
            mfu: None,
            memory_bytes: None,
            grown_to: None,
        }
    }
}

impl Default for EvalRecord {
    /// Every value is unknown.
    fn default() -> Self {
        Self {
            step: 0,
            loss: f64::NAN,
            perplexity: f64::NAN,
            bits_per_byte: None,
            epsilon: None,
            eval_tokens: 0,
            loss_se: None,
            bits_per_byte_se: None,
            eval_sequences: 0,
            left_out_tokens: 0,
            is_unchecked: false,
            eval_ms: f64::NAN,
        }
    }
}

impl StepRecord {
    /// Its duration; 0 if that is not known.
    pub fn seconds(&self) -> f64 {
        self.step_ms.max(0.0) / 1e3
    }
}

impl EvalRecord {
    /// Its duration; 0 if that is not known.
    pub fn seconds(&self) -> f64 {
        self.eval_ms.max(0.0) / 1e3
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A number; NaN for null.
fn number<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::NAN))
}

impl MetricsRecord {
    /// Its step; 0 if that is not known.
    pub fn step(&self) -> u64 {
        match self {
            Self::Step(step) => step.step,
            Self::Eval(eval) => eval.step,
            Self::SourceEval(eval) => eval.step,
            Self::TaskEval(eval) => eval.step,
            Self::Norms(norms) => norms.step,
            Self::Unknown => 0,
        }
    }

    /// Its values by TensorBoard tag; the part before a slash is the group.
    pub fn scalars(&self) -> Vec<(String, f64)> {
        let scalars = match self {
            Self::Step(step) => vec![
                ("train/loss", Some(step.loss)),
                ("train/learning_rate", Some(step.lr)),
                ("train/gradient_norm", Some(step.grad_norm)),
                ("train/skipped", Some(f64::from(u8::from(step.skipped)))),
                ("train/tokens", Some(step.tokens as f64)),
                ("speed/tokens_per_s", Some(step.tokens_per_s)),
                ("speed/step_ms", Some(step.step_ms)),
                ("speed/exchange_ms", Some(step.exchange_ms)),
                ("speed/mfu", step.mfu),
                ("memory/bytes", step.memory_bytes.map(|bytes| bytes as f64)),
            ],
            Self::Eval(eval) => vec![
                ("eval/loss", Some(eval.loss)),
                ("eval/bits_per_byte", eval.bits_per_byte),
                ("eval/perplexity", Some(eval.perplexity)),
                ("eval/ms", Some(eval.eval_ms)),
                ("privacy/epsilon", eval.epsilon),
            ],
            Self::SourceEval(eval) => {
                return vec![(format!("eval_loss/{}", eval.source), eval.loss)];
            }
            Self::TaskEval(TaskEvalRecord { source, acc, acc_norm, .. }) => {
                let shares = [("acc", *acc), ("acc_norm", *acc_norm)];
                return shares.map(|(of, share)| (format!("eval_{of}/{source}"), share)).into();
            }
            Self::Norms(NormsRecord { layer, weight, gradient, update, .. }) => {
                let norms = [("weight", *weight), ("gradient", *gradient), ("update", *update)];
                return norms.map(|(of, norm)| (format!("{of}_norm/{layer}"), norm)).into();
            }
            Self::Unknown => Vec::new(),
        };
        scalars.into_iter().filter_map(|(tag, value)| Some((tag.to_owned(), value?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_format_is_stable_and_round_trips() {
        let step = StepRecord {
            step: 3,
            loss: 1.5,
            lr: 1e-3,
            grad_norm: f64::INFINITY,
            tokens: 96,
            step_ms: 2.0,
            exchange_ms: 0.0,
            tokens_per_s: 16_000.0,
            gflops: 0.25,
            memory_bytes: Some(4096),
            ..StepRecord::default()
        };
        let text = serde_json::to_string(&MetricsRecord::Step(step)).unwrap();
        assert_eq!(
            text,
            "{\"kind\":\"step\",\"step\":3,\"loss\":1.5,\"lr\":0.001,\"grad_norm\":null,\
             \"skipped\":false,\"tokens\":96,\"step_ms\":2.0,\"exchange_ms\":0.0,\
             \"tokens_per_s\":16000.0,\"gflops\":0.25,\"mfu\":null,\"memory_bytes\":4096}"
        );
        let MetricsRecord::Step(read) = serde_json::from_str(&text).unwrap() else { panic!() };
        assert!(read.grad_norm.is_nan());
        assert_eq!(StepRecord { grad_norm: f64::INFINITY, ..read }, step);
        let loss = 0.0;
        let perplexity = 1.0;
        let eval = EvalRecord {
            step: 3,
            loss,
            perplexity,
            eval_tokens: 10,
            eval_ms: 0.5,
            ..EvalRecord::default()
        };
        let text = serde_json::to_string(&MetricsRecord::Eval(eval)).unwrap();
        assert_eq!(
            text,
            "{\"kind\":\"eval\",\"step\":3,\"loss\":0.0,\"perplexity\":1.0,\"eval_tokens\":10,\
             \"eval_ms\":0.5}"
        );
        assert_eq!(
            serde_json::from_str::<MetricsRecord>(&text).unwrap(),
            MetricsRecord::Eval(eval)
        );
    }

    #[test]
    fn missing_numbers_and_unknown_kinds_are_read() {
        let read = |text: &str| serde_json::from_str::<MetricsRecord>(text);
        let known = read(r#"{"step":7,"new":[1],"kind":"step","loss":2}"#).unwrap();
        let MetricsRecord::Step(step) = known else { panic!("{known:?}") };
        assert!(step.step == 7 && step.loss == 2.0 && step.lr.is_nan() && step.mfu.is_none());
        assert_eq!(read(r#"{"kind":"news","what":[1]}"#).unwrap(), MetricsRecord::Unknown);
        assert!(read(r#"{"step":3}"#).is_err());
    }
}
