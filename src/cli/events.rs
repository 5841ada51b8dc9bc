//! Prints events: as the timestamped lines of a log, or above the status line of a terminal.

use neuroshard_base::event::{Event, Level};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::output::{print_rendered, print_to_stderr, printable};
use super::terminal::{self, Appearance, ScreenLine, Tone};

/// Prints an event to stderr. A terminal leaves out routine events.
pub fn report(event: &impl Event) {
    let notice = event.notice();
    if terminal::is_live() && notice.level > Level::Routine {
        terminal::show(&ScreenLine::from_notice(&notice));
    } else {
        log(&notice);
    }
}

/// Prints an event only to a log, because a terminal shows enough of its kind.
pub fn log(event: &impl Event) {
    if !terminal::is_live() {
        print_to_stderr(format_args!("{} {}\n", utc_time(), event.notice()));
    }
}

/// Prints lines among the events, such as a sample of a model's text.
pub fn show(lines: &[ScreenLine]) {
    let appearance = if terminal::is_live() { Appearance::detect() } else { Appearance::PLAIN };
    print_rendered(&String::from_iter(lines.iter().map(|line| line.render(&appearance))));
}

/// Prints a message of any command, which may have several lines. A log has no timestamp for it.
pub fn print_message(level: Level, text: &str) {
    print_rendered(&render_message(level, text, ""));
}

/// Lays out such a message. In a log, it begins with `prefix`.
pub fn render_message(level: Level, text: &str, prefix: &str) -> String {
    let (tone, label) = match level {
        Level::Error => (Tone::Bad, "error: "),
        Level::Warning => (Tone::Warning, "warning: "),
        Level::Routine | Level::Info | Level::Success => (Tone::Plain, ""),
    };
    if !terminal::is_live() {
        return printable(&format!("{prefix}{label}{text}\n"));
    }
    // The mark says enough about a warning.
    let label = if level == Level::Error { label } else { "" };
    let lines = ScreenLine::event_with_details(tone, &format!("{label}{text}"));
    let appearance = Appearance::detect();
    lines.iter().map(|line| line.render(&appearance)).collect()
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
