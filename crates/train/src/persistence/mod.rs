//! The files of a run: checkpoints, receipts, logs and exports.

pub(crate) mod attachments;
pub(crate) mod base_model;
pub(crate) mod hugging_face;
pub(crate) mod parent;
mod parent_state;
pub(crate) mod receipts;
pub(crate) mod resume;
pub(crate) mod run_dir;
pub(crate) mod run_log;
pub(crate) mod save;
