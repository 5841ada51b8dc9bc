//! Aggregation tests: determinism, references, attacks and malformed updates.

mod attacks;
mod bits;
mod caps;
mod exemption;
mod hostile;
mod kappa;
mod reference;
mod updates;
mod weights;
