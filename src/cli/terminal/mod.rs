//! The terminal as people see it: events that scroll, above one live status line.
//!
//! All output of the process passes through [`write_above`], so threads never tear each other's
//! lines. The cursor rests at the start of the status line, and no mode of the terminal is changed.
//! So a resized window or a killed process leaves nothing that needs a repair.

mod appearance;
mod lines;
mod status_line;

use std::io::{self, IsTerminal, Write};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;
use std::{env, panic, thread};

pub use appearance::{Appearance, Tone, printable};
pub use lines::{ScreenLine, short_hash, stop_cause};
use neuroshard_collective as collective;
pub use neuroshard_page::count;
use rustix::{process, termios};
pub use status_line::{StatusLine, StatusPart};

/// What a command would like to print, if it has a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputMode {
    /// The log, exactly as it goes to a file.
    Log,
    /// Its results on stdout, and its progress in a status line on stderr.
    Progress,
    /// The events that are not routine, and the status line.
    Live,
}

/// What is on the terminal's last line.
struct Screen {
    /// The status line as it was drawn. Empty if there is none.
    drawn: String,
    /// Whether the last output has not ended its line, like a prompt.
    is_mid_line: bool,
}

static WANTED: Mutex<OutputMode> = Mutex::new(OutputMode::Log);
static MODE: Mutex<OutputMode> = Mutex::new(OutputMode::Log);
static SCREEN: Mutex<Screen> = Mutex::new(Screen { drawn: String::new(), is_mid_line: false });

/// Sets the mode of this process: the `wanted` one, as far as its streams allow.
pub fn choose_mode(wanted: OutputMode) {
    let is_dumb = env::var_os("TERM").is_some_and(|term| term == "dumb");
    // The processes of several ranks would overwrite each other's lines.
    let is_shared = collective::launched_processes() > 1;
    let possible = match (io::stdout().is_terminal(), io::stderr().is_terminal()) {
        _ if is_dumb || is_shared => OutputMode::Log,
        (true, true) => OutputMode::Live,
        (false, true) => OutputMode::Progress,
        // Such as under mpirun, which gives a rank a terminal for stdout only.
        (_, false) => OutputMode::Log,
    };
    *lock(&MODE) = wanted.min(possible);
    *lock(&WANTED) = wanted;
}

/// Whether the command would show its events, and not a log, if it had a terminal.
#[allow(dead_code, reason = "only the commands of federations use it")]
pub fn would_be_live() -> bool {
    *lock(&WANTED) == OutputMode::Live
}

/// Whether the command shows its events on a terminal, instead of printing a log.
pub fn is_live() -> bool {
    *lock(&MODE) == OutputMode::Live
}

/// Whether a [`StatusLine`] is visible.
pub fn has_status_line() -> bool {
    *lock(&MODE) >= OutputMode::Progress
}

/// Prints lines on the terminal, together. A closed terminal is ignored.
pub fn show(lines: &[ScreenLine]) {
    let appearance = Appearance::detect();
    let text = String::from_iter(lines.iter().map(|line| line.render(&appearance)));
    _ = write_above(&mut io::stderr(), text.as_bytes());
}

/// Writes `bytes` to a stream that may share the terminal, above the status line.
pub fn write_above(stream: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    let mut write = || stream.write_all(bytes).and_then(|()| stream.flush());
    if !has_status_line() || bytes.is_empty() {
        return write();
    }
    let mut screen = lock(&SCREEN);
    screen.draw(String::new());
    let written = write();
    screen.is_mid_line = !bytes.ends_with(b"\n");
    screen.refresh();
    written
}

/// Removes the status line for good. Call this before the process exits without unwinding.
pub fn close() {
    let mut screen = lock(&SCREEN);
    *lock(&MODE) = OutputMode::Log;
    screen.draw(String::new());
}

/// Starts the thread that draws the status line. Whoever updates the line then never waits for a
/// slow terminal.
fn start_painter() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        clear_on_panic();
        // If no thread can be started, the line is only drawn after each event.
        _ = thread::Builder::new().name("status line".into()).spawn(|| {
            loop {
                thread::sleep(FRAME_PERIOD);
                lock(&SCREEN).refresh();
            }
        });
    });
}

/// Gives the message of a panic lines of its own.
fn clear_on_panic() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // The thread that panics may hold the lock itself.
        let mut screen = (0..PANIC_ATTEMPTS).find_map(|_| {
            SCREEN.try_lock().inspect_err(|_| thread::sleep(Duration::from_millis(10))).ok()
        });
        if let Some(screen) = &mut screen {
            screen.draw(String::new());
        }
        // An earlier hook may print. In this mode, that does not need the lock.
        let mode = std::mem::replace(&mut *lock(&MODE), OutputMode::Log);
        before(info);
        if mode != OutputMode::Log {
            *lock(&MODE) = mode;
        }
    }));
}

impl Screen {
    fn refresh(&mut self) {
        // The last line belongs to the shell while the process runs in the background.
        let is_background =
            termios::tcgetpgrp(io::stderr()).is_ok_and(|group| group != process::getpgrp());
        if is_background {
            self.drawn.clear();
        } else if has_status_line() && !self.is_mid_line {
            self.draw(status_line::render_current(&Appearance::detect()));
        }
    }

    fn draw(&mut self, line: String) {
        if line != self.drawn {
            // It also clears the rows into which a narrower window has wrapped the old line.
            _ = io::stderr().write_all(format!("\r{CLEAR_BELOW}{line}\r").as_bytes());
            self.drawn = line;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const CLEAR_BELOW: &str = "\x1b[J";
const FRAME_PERIOD: Duration = Duration::from_millis(200);
const PANIC_ATTEMPTS: usize = 20;
