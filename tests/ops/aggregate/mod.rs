//! Tests of aggregation: equal bits, comparison with references, attackers, malicious updates.

mod bits;
mod coordinates;
mod hostile;
mod kappa;
mod liars;
mod reference;
mod updates;
mod weights;
