//! The rules whose result is a weighted sum. They see only the Gram matrix.

pub(super) mod filtered_mean;
pub(super) mod krum;
