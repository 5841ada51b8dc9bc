//! The model and Muon against independent references in f64, and against golden files.

mod bench;
#[allow(dead_code, reason = "shared with the tests of the operations")]
#[path = "../../../kernels/tests/ops/fixtures.rs"]
mod fixtures;
mod golden;
mod gradient_accuracy;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../support/gradients.rs"]
mod gradients;
mod model_reference;
mod muon;
mod packing;
mod reference;
