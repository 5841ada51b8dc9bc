//! Ends the process on a signal while it has nothing to save.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_train::collective;

use super::output::print_to_stderr;
use super::{STOPPED, terminal};
use crate::job::{StopReasons, StopSignal};

/// While this value lives, Ctrl-C ends the process at once. Downloads and the preparation of data
/// do not poll the [`StopSignal`], and can take hours.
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
    std::process::exit(i32::from(STOPPED))
}

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// After a scheduler's signal, ranks that are nearly ready get this long to stop together.
const GRACE: Duration = Duration::from_secs(10);
