//! This rank's weights and optimizer state, and how a step updates them.

pub(crate) mod decision;
pub(crate) mod loss_spike;
pub(crate) mod muon;
pub(crate) mod state;
pub(crate) mod token_rows;
pub(crate) mod update;
