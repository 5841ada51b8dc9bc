//! A terminal progress bar that counts bytes.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// The progress bar. `None` if stderr is not a terminal.
pub fn bytes_bar() -> Option<ProgressBar> {
    std::io::stderr().is_terminal().then(|| {
        let style =
            ProgressStyle::with_template("{msg:25} {bar:30} {bytes}/{total_bytes} {elapsed}");
        let bar =
            ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        // Keep the clock ticking during stages that report no progress.
        bar.enable_steady_tick(Duration::from_secs(1));
        bar
    })
}
