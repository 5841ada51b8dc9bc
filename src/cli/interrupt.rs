//! Ends the process on a signal while it has nothing to save.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::files;
use neuroshard_collective as collective;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level;

use super::output::print_to_stderr;
use super::{STOPPED, terminal};
use crate::job::{StopReasons, StopSignal};

/// Makes the signals that end a command remove its drafts first. They still end it.
pub fn clean_up_on_signal() {
    let (registered, ready) = mpsc::channel::<()>();
    // The thread registers them, so that they keep their default effect if it cannot start.
    _ = thread::Builder::new().name("interrupt".into()).spawn(move || {
        let ending = [SIGHUP, SIGINT, SIGTERM].into_iter();
        let signals = Signals::new(ending.filter(|&signal| !StopSignal::is_ignored(signal)));
        drop(registered);
        if let Some(signal) = signals.ok().and_then(|mut signals| signals.forever().next()) {
            terminal::close();
            files::remove_temporaries();
            _ = low_level::emulate_default_handler(signal);
        }
    });
    _ = ready.recv();
}

/// While this value lives, Ctrl-C ends the process at once. The rendezvous, downloads and the
/// preparation of data do not poll the [`StopSignal`], and can take hours.
#[derive(Debug)]
pub struct ExitOnSignal {
    /// The thread exits when this is dropped.
    _watching: mpsc::Sender<()>,
}

impl ExitOnSignal {
    /// Starts to watch `stop`.
    pub fn new(stop: &StopSignal) -> Self {
        let (watching, end) = mpsc::channel();
        let stop = stop.clone();
        // If no thread can be started, a second Ctrl-C still ends the process.
        let _ = thread::Builder::new().name("interrupt".into()).spawn(move || {
            let mut requested = None;
            while end.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let reasons = stop.reasons();
                if reasons.contains(StopReasons::INTERRUPT) {
                    exit(reasons);
                }
                if !reasons.is_empty()
                    && requested.get_or_insert_with(Instant::now).elapsed() > GRACE
                {
                    exit(reasons);
                }
            }
        });
        Self { _watching: watching }
    }
}

fn exit(reasons: StopReasons) -> ! {
    terminal::close();
    if collective::is_rank_zero() {
        print_to_stderr(format_args!(
            "\nstopped by {reasons} before training began; run the same command again\n"
        ));
    }
    files::remove_temporaries();
    std::process::exit(i32::from(STOPPED))
}

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// After a scheduler's signal, ranks that are nearly ready get this long to stop together.
const GRACE: Duration = Duration::from_secs(10);
