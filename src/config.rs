//! The config file of a run: one table per module, each owned by that module.
//!
//! Settings come in layers: a command's arguments, over the file, over another run. `defaults/`
//! derives whatever none of them sets. All validation errors are reported at once, each with its
//! file, line and key. Lower modules see only their own table.

#[cfg(feature = "federation")]
pub use neuroshard_run::config::GenesisFile;
#[cfg(feature = "federation")]
pub use neuroshard_run::config::load_genesis;
#[cfg(feature = "federation")]
pub use neuroshard_run::config::load_new_genesis;
pub use neuroshard_run::config::{
    Error, RunConfig, SettingError, changes, reference, settings_named,
};
