//! Shows the library's slow preparations ([`crate::progress`]) on stderr: as a bar on a terminal,
//! and as one line each in a log.

use std::fmt;
use std::io::IsTerminal;
use std::sync::{Mutex, PoisonError};

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::output::{print_to_stderr, printable};

/// The layer that prints them.
#[derive(Default)]
pub struct Preparations {
    /// The bar of the running task. It is hidden unless stderr is a terminal.
    bar: Mutex<Option<ProgressBar>>,
}

impl<S: Subscriber> Layer<S> for Preparations {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut report = Report::default();
        event.record(&mut report);
        let mut bar = self.bar.lock().unwrap_or_else(PoisonError::into_inner);
        match report.total_bytes {
            Some(total) => {
                let bar = bar.get_or_insert_with(|| start_bar(&report.message, total));
                bar.set_position(report.done_bytes);
            }
            None if report.is_finished => {
                if let Some(bar) = bar.take() {
                    bar.finish_and_clear();
                }
            }
            None => print_to_stderr(format_args!("{}\n", report.message)),
        }
    }
}

fn start_bar(what: &str, total_bytes: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        print_to_stderr(format_args!("{what} ({})\n", HumanBytes(total_bytes)));
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left");
    ProgressBar::new(total_bytes)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(what.to_owned())
}

/// The fields of an event.
#[derive(Default)]
struct Report {
    message: String,
    done_bytes: u64,
    total_bytes: Option<u64>,
    is_finished: bool,
}

impl Visit for Report {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "total" => self.total_bytes = Some(value),
            _ => self.done_bytes = value,
        }
    }

    fn record_bool(&mut self, _: &Field, value: bool) {
        self.is_finished = value;
    }

    fn record_debug(&mut self, _: &Field, value: &dyn fmt::Debug) {
        self.message = printable(&format!("{value:?}"));
    }
}
