//! The config file of a run: one table per module, each owned by that module.
//!
//! Settings come in layers: a command's arguments, over the file, over another run. `defaults/`
//! derives whatever none of them sets. All validation errors are reported at once, each with its
//! file, line and key. Lower modules see only their own table.

pub use neuroshard_run::config::{
    Error, RunConfig, SettingError, changes, reference, settings_named,
};
#[cfg(feature = "federation")]
pub use neuroshard_run::config::{GenesisFile, load_genesis, load_new_genesis};
