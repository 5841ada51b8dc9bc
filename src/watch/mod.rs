//! A live terminal dashboard for a run: loss, throughput, ETA, checkpoints and host load.
//!
//! It reads only the run directory: `metrics.jsonl` as it grows (also across a resume),
//! `config.toml`, `device.json` and the names in `checkpoints/`. It therefore works over ssh, from
//! any host that can see the directory, and never disturbs the run. [`RunMonitor`] holds the state,
//! [`render_text`] renders one snapshot for pipes, and [`run_live`] redraws it in a terminal, which
//! it always restores.

mod error;
mod frame;
mod gpu;
mod history;
mod keys;
mod machine;
mod monitor;
mod plots;
mod terminal;
mod text;

pub use error::Error;
pub use monitor::RunMonitor;
pub use terminal::run_live;
pub use text::render_text;
