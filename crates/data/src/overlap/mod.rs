//! Finds trained text by its words (docs/internals/scores.md, "Trained text").
//!
//! The n-grams of the text to score go into an [`NgramIndex`], and each training corpus is streamed
//! past that once. So the memory follows from the scored text alone.

mod index;
mod ngrams;
mod passages;
mod seen;

pub use index::NgramIndex;
pub(crate) use ngrams::{is_mostly_trained, ngrams_of_text};
pub use passages::{ScoredTokens, shares_text};
pub use seen::{Overlap, SeenText};

/// A text or a task that models are scored on.
pub trait ScoredText {
    /// The hashes of its n-grams, in any order.
    fn ngrams(&self) -> Vec<u64>;

    /// What a model has read of it, if the training text has the n-grams that `is_trained` accepts.
    fn overlap(&self, is_trained: &dyn Fn(u64) -> bool) -> Overlap;
}
