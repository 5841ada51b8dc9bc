//! Prints events: as the timestamped lines of a log, or above the status line of a terminal.

use neuroshard_base::event::{Event, Level};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::output::{print_to_stderr, printable};
use super::terminal::{self, ScreenLine};

/// Prints an event to stderr. A terminal leaves out routine events.
#[allow(dead_code, reason = "the commands are being moved to it")]
pub fn report(event: &impl Event) {
    let notice = event.notice();
    if !terminal::is_live() {
        print_to_stderr(format_args!("{} {}\n", utc_time(), printable(&notice.to_string())));
    } else if notice.level > Level::Routine {
        terminal::show(&ScreenLine::from_notice(&notice));
    }
}

/// The time as `2026-01-31T12:00:00Z`.
pub fn utc_time() -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    match text.split_once('.') {
        Some((seconds, _)) => format!("{seconds}Z"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_the_time_in_utc() {
        let time = utc_time();
        assert!(time.len() == 20 && time.starts_with("20") && time.ends_with('Z'), "{time}");
    }
}
