//! Forward and backward passes over this rank's layers, for training and for evaluation.

pub(crate) mod answer_endings;
pub(crate) mod evaluate;
pub(crate) mod gradients;
pub(crate) mod heldout;
pub(crate) mod model_stage;
pub(crate) mod non_finite;
pub(crate) mod tally;
