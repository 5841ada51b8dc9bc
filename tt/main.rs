//! t
#[path = "/work/w/simulate/tests/train/simulate/mod.rs"] mod simulate;
