//! What may depend on a private text. docs/internals/privacy-accounting.md states the invariant.

use neuroshard_base::metrics::{EvalRecord, MetricsRecord, StepRecord};

use super::PrivacyConfig;

/// Something that the program derives from a run or a member, and that may reach other people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disclosure {
    /// Whatever follows from gradients with noise: weights, updates, and samples from a fixed
    /// prompt.
    Weights,
    /// The vocabulary and the chat template.
    Tokenizer,
    /// A default, such as the size of the model, its context, or the tokens that an adapter trains.
    Settings,
    /// Hashes, sizes, counts and names of the text in a manifest, a card, a receipt or a page. They
    /// would confirm a guess.
    Provenance,
    /// Losses in `metrics.jsonl`, which feeds pages, TensorBoard and W&B.
    Losses,
    /// Passages of the text in the report of a dataset.
    Quotations,
}

impl PrivacyConfig {
    /// Whether `disclosure` may depend on the training text. All that is published asks this.
    pub fn may_depend_on_text(&self, disclosure: Disclosure) -> bool {
        !self.is_on() || disclosure == Disclosure::Weights
    }

    /// `record` without what it must not disclose. Norms of gradients include the noise, and a
    /// validation set is another text.
    pub fn redact(&self, record: MetricsRecord) -> MetricsRecord {
        match record {
            _ if self.may_depend_on_text(Disclosure::Losses) => record,
            MetricsRecord::Step(step) => MetricsRecord::Step(StepRecord { loss: f64::NAN, ..step }),
            MetricsRecord::Eval(EvalRecord { step, epsilon, eval_ms, .. }) => {
                MetricsRecord::Eval(EvalRecord { step, epsilon, eval_ms, ..EvalRecord::default() })
            }
            MetricsRecord::SourceEval(_)
            | MetricsRecord::TaskEval(_)
            | MetricsRecord::Norms(_)
            | MetricsRecord::Unknown => record,
        }
    }
}
