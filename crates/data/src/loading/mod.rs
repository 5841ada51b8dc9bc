//! From prepared datasets to the batches of training and evaluation.

pub(crate) mod batch;
pub(crate) mod corpus;
pub(crate) mod eval_data;
pub(crate) mod labels;
pub(crate) mod loader;
pub(crate) mod mixture;
pub(crate) mod permutation;
pub(crate) mod positions;
pub(crate) mod privacy_units;
pub(crate) mod validation;
pub(crate) mod weights;
