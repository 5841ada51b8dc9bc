//! Tests of aggregation: equal bits, comparison with references, attackers, malicious updates.

mod attacks;
mod bits;
mod coordinates;
mod hostile;
mod kappa;
mod reference;
mod updates;
mod weights;
