//! Prints the library's warnings to stderr, formatted like all other messages.
//!
//! The library reports non-fatal problems through `tracing`. RUST_LOG sets the filter.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fmt};

use neuroshard_base::event;
use neuroshard_collective as collective;
use neuroshard_kernels::backend;
use neuroshard_run::progress::TARGET;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{FilterExt, LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, Layer};

use super::events::{render_message, utc_time};
use super::output::{Stderr, printable};
use super::preparations::Preparations;

/// How a log shows warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningStyle {
    /// Each one once.
    Once,
    /// With timestamps, and again after a while.
    #[allow(dead_code, reason = "only a federation has daemons")]
    Daemon,
}

/// Prints the warnings of this process from now on.
pub fn print_to_stderr(style: WarningStyle) {
    // This fails only if a subscriber is already installed.
    let _ = tracing::subscriber::set_global_default(subscriber(style, filter()));
}

fn subscriber(style: WarningStyle, filter: EnvFilter) -> impl Subscriber + Send + Sync {
    // With two nested filters, the transport would build and filter a span for every packet.
    let others = Targets::new().with_default(Level::TRACE).with_target(TARGET, LevelFilter::OFF);
    let format = MessageFormat { is_log: style == WarningStyle::Daemon, printed: Mutex::default() };
    let warnings = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .event_format(format)
        .with_writer(|| Stderr)
        .with_filter(filter.and(others));
    let preparations =
        Preparations::default().with_filter(Targets::new().with_target(TARGET, Level::INFO));
    tracing_subscriber::registry().with(warnings).with(preparations)
}

/// The filter of RUST_LOG, or by default warnings and errors.
fn filter() -> EnvFilter {
    match env::var("RUST_LOG") {
        Ok(directives) if !directives.trim().is_empty() => EnvFilter::new(directives),
        _ if collective::is_rank_zero() => EnvFilter::new(DEFAULT_FILTER),
        // All ranks have the same kind of device, so rank 0 warns for all.
        _ => EnvFilter::new(format!("{DEFAULT_FILTER},{}=error", backend::LOG_TARGET)),
    }
}

/// `warning: ` and the message. Each warning is printed once, also if many ranks are threads of
/// this process.
struct MessageFormat {
    is_log: bool,
    /// When each line was last printed.
    printed: Mutex<HashMap<String, Instant>>,
}

impl<S, N> FormatEvent<S, N> for MessageFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut message = String::new();
        context.format_fields(Writer::new(&mut message), event)?;
        let start = if self.is_log { format!("{} ", utc_time()) } else { String::new() };
        let level = match *event.metadata().level() {
            Level::ERROR => event::Level::Error,
            Level::WARN => event::Level::Warning,
            // These were requested through RUST_LOG, which filters by module.
            level => {
                let level = level.as_str().to_lowercase();
                let module = event.metadata().target();
                return writeln!(writer, "{start}{level}: {module}: {}", printable(&message));
            }
        };
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        if printed.len() >= MAX_REMEMBERED {
            printed.clear();
        }
        if printed.get(&message).is_some_and(|at| !self.is_log || at.elapsed() < REPEAT_INTERVAL) {
            return Ok(());
        }
        writer.write_str(&render_message(level, &message, &start))?;
        printed.insert(message, Instant::now());
        Ok(())
    }
}

/// The transport warns about every lost or unknown peer; the node itself reports who is missing.
/// The consensus engine warns about every invalid message, with which a peer could fill the disk.
const DEFAULT_FILTER: &str = "warn,iroh=error,arc_malachitebft=error";
/// A log repeats a warning at most this often.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// The number of warnings remembered for deduplication.
const MAX_REMEMBERED: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_printed_is_dropped_by_its_level_alone() {
        let subscriber = subscriber(WarningStyle::Daemon, EnvFilter::new(DEFAULT_FILTER));
        assert_eq!(subscriber.max_level_hint(), Some(LevelFilter::INFO));
    }

    #[test]
    fn invalid_consensus_messages_are_not_logged() {
        const ENGINE: &str = "arc_malachitebft_core_consensus::handle::vote";
        let subscriber = tracing_subscriber::fmt().with_env_filter(DEFAULT_FILTER).finish();
        tracing::subscriber::with_default(subscriber, || {
            assert!(tracing::enabled!(Level::WARN));
            assert!(!tracing::enabled!(target: ENGINE, Level::WARN));
        });
    }
}
