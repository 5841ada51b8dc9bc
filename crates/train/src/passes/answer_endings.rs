//! Whether a model ends its answers.
//!
//! An evaluation already computes the probability of the stop token after each held-out answer. So
//! this needs no decoding and no copy of the weights, and works however the model is split over
//! ranks. It cannot see a model that repeats itself before it gets to the end of an answer.

use std::fmt;
use std::ops::AddAssign;

use neuroshard_base::naming::named;
use neuroshard_data::{Batch, token_id};

/// How often a model stops where the answers of a dataset do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerEndings {
    /// The answers that end with a stop token in the dataset.
    pub answers: u64,
    /// Those after which the model finds that token likelier than all others together.
    pub ended: u64,
}

impl AnswerEndings {
    /// Counts the answers in a `batch` of chats, whose targets have these `losses` `(B, T)`.
    pub fn count(&mut self, batch: &Batch, losses: &[f32], stop_tokens: &[u32]) {
        for ((&input, target), &loss) in batch.inputs.iter().zip(&batch.targets).zip(losses) {
            if stop_tokens.contains(target) && !stop_tokens.contains(&token_id(input)) {
                self.answers += 1;
                self.ended += u64::from(loss < MAX_LOSS);
            }
        }
    }

    /// Warns if fewer than a quarter end. A good model may go on where a given answer stops, so it
    /// does not end all of them.
    pub fn warn_if_rare(self) {
        if 4 * self.ended < self.answers {
            tracing::warn!(
                "the model may not stop: it chooses its stop token after only {} of {} held-out \
                 answers. Train it for more {steps} or with a higher {lr}; if it has an adapter, \
                 try it without {lora}, or start from an instruction-tuned model",
                self.ended,
                self.answers,
                steps = named("steps"),
                lr = named("optim.lr"),
                lora = named("model.lora_rank")
            );
        }
    }
}

impl AddAssign for AnswerEndings {
    fn add_assign(&mut self, other: Self) {
        self.answers += other.answers;
        self.ended += other.ended;
    }
}

impl fmt::Display for AnswerEndings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.answers == 0 {
            return f.write_str("not checked: no held-out answer with a stop token was evaluated");
        }
        write!(f, "{} of {} end where they should", self.ended, self.answers)
    }
}

/// Just below ln 2, so that a tie between two untrained tokens does not count.
const MAX_LOSS: f32 = 0.69;
