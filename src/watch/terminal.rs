//! The live view. The terminal is restored however it ends: on a key press, a signal, an error or a
//! panic. It also ends when the terminal hangs up.

use std::io::IsTerminal;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use ratatui::DefaultTerminal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use super::keys::Input;
use super::{Error, RunMonitor, frame, keys};

/// Shows `monitor` until q, Esc or Ctrl-C, or until the terminal is gone. A signal ends the process
/// as it would have without us.
pub fn run_live(monitor: &mut RunMonitor) -> Result<(), Error> {
    check()?;
    let signal = catch_signals().map_err(Error::Terminal)?;
    // Before the terminal is taken: it can wait for a GPU's driver, or fail.
    monitor.refresh()?;
    let mut screen = Screen::take().map_err(Error::Terminal)?;
    let shown = show(monitor, &mut screen, &signal);
    drop(screen);
    let number = signal.load(Ordering::Relaxed);
    if number != 0 {
        emulate_default_handler(number as i32).map_err(Error::Terminal)?;
    }
    shown
}

/// The number of the signal that came, or 0.
fn catch_signals() -> io::Result<Arc<AtomicUsize>> {
    let signal = Arc::new(AtomicUsize::new(0));
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    let seen = signal.clone();
    thread::Builder::new().name("signals".into()).spawn(move || {
        for number in signals.forever() {
            seen.store(number as usize, Ordering::Relaxed);
            // An unread terminal or a hung file system can block drawing forever.
            thread::sleep(END_TIMEOUT);
            let _ = emulate_default_handler(number);
        }
    })?;
    Ok(signal)
}

/// Whether there is a terminal to draw on and to take keys from.
fn check() -> Result<(), Error> {
    let why = match () {
        _ if !io::stdout().is_terminal() => "standard output is not a terminal",
        _ if !io::stdin().is_terminal() => "standard input is not a terminal",
        _ if env::var_os("TERM").is_some_and(|name| name == "dumb") => {
            "this terminal (TERM=dumb) cannot draw"
        }
        _ => return Ok(()),
    };
    Err(Error::NoTerminal { why })
}

/// The terminal in raw mode. Dropping ratatui's terminal prints an error if the terminal is gone,
/// which panics if stderr was that terminal, so it is never dropped.
struct Screen(ManuallyDrop<DefaultTerminal>);

impl Screen {
    fn take() -> io::Result<Self> {
        // A panic restores the terminal before it prints.
        match ratatui::try_init() {
            Ok(terminal) => Ok(Self(ManuallyDrop::new(terminal))),
            Err(error) => {
                let _ = ratatui::try_restore();
                Err(error)
            }
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = self.0.show_cursor();
        let _ = ratatui::try_restore();
    }
}

fn show(monitor: &mut RunMonitor, screen: &mut Screen, signal: &AtomicUsize) -> Result<(), Error> {
    let mut read = Instant::now();
    while signal.load(Ordering::Relaxed) == 0 {
        if read.elapsed() >= PERIOD {
            monitor.refresh()?;
            read = Instant::now();
        }
        let draw =
            |f: &mut ratatui::Frame<'_>| frame::draw(&monitor.status, f.area(), f.buffer_mut());
        if let Err(error) = screen.0.draw(draw) {
            // If the terminal is gone, there is nowhere to report the error.
            return if keys::is_gone() { Ok(()) } else { Err(Error::Terminal(error)) };
        }
        let until = Instant::now() + PERIOD;
        while signal.load(Ordering::Relaxed) == 0 && Instant::now() < until {
            let left = until.saturating_duration_since(Instant::now()).min(SIGNAL_POLL_PERIOD);
            match keys::wait(left).map_err(Error::Terminal)? {
                Input::End | Input::Gone => return Ok(()),
                Input::None => {}
            }
        }
    }
    Ok(())
}

/// Between two readings.
const PERIOD: Duration = Duration::from_millis(500);
/// So soon a signal is noticed.
const SIGNAL_POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long a signal waits for the view to exit on its own.
const END_TIMEOUT: Duration = Duration::from_secs(1);
