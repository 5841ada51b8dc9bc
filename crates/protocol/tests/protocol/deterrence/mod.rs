//! What cheating achieves against the real ledger, without consensus or signatures.
//!
//! `numbers` measures I2 and I5, and `attacks` has the attacks that broke the second version of the
//! protocol. Run them with `--nocapture` to see what each attack gains.

mod attacks;
mod income;
mod numbers;
mod script;
