//! Shows the library's slow preparations ([`neuroshard_run::progress`]) on stderr: as a bar on a
//! terminal, and as one line each in a log.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use neuroshard_base::event::Level;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::events::print_message;
use super::terminal::{self, StatusLine, StatusPart};

/// The layer that prints them.
#[derive(Default)]
pub struct Preparations {
    task: Mutex<Option<RunningTask>>,
}

struct RunningTask {
    line: StatusLine,
    /// When it first had any bytes done, and how many. A download may resume.
    first: Option<(Instant, u64)>,
}

impl<S: Subscriber> Layer<S> for Preparations {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut report = Report::default();
        event.record(&mut report);
        let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
        match report.total_bytes {
            Some(total) => {
                let task = task.get_or_insert_with(|| RunningTask::start(&report.message, total));
                task.show(&report.message, report.done_bytes, total);
            }
            None if report.is_finished => *task = None,
            None => print_message(Level::Info, &report.message),
        }
    }
}

impl RunningTask {
    fn start(what: &str, total_bytes: u64) -> Self {
        if !terminal::has_status_line() {
            print_message(Level::Info, &format!("{what} ({})", binary_size(total_bytes)));
        }
        Self { line: StatusLine::new(), first: None }
    }

    fn show(&mut self, what: &str, done_bytes: u64, total_bytes: u64) {
        let mut parts = StatusPart::bytes(what, done_bytes, total_bytes);
        match self.first {
            _ if done_bytes >= total_bytes => {}
            Some((since, first_bytes)) if done_bytes > first_bytes => {
                let rate = (done_bytes - first_bytes) as f64 / since.elapsed().as_secs_f64();
                let seconds = total_bytes.saturating_sub(done_bytes) as f64 / rate;
                parts.push(StatusPart::time_left(2, seconds));
            }
            _ => self.first = (done_bytes > 0).then(|| (Instant::now(), done_bytes)),
        }
        self.line.set(parts);
    }
}

/// Such as `256.60 MiB`.
fn binary_size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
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
        self.message = format!("{value:?}");
    }
}
