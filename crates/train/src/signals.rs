//! Stop requests from a scheduler, a user or a test.
//!
//! SIGTERM, SIGUSR1 (Slurm's preemption warning), SIGHUP (the terminal closed) and SIGINT set a
//! flag that the run and evaluation loops poll. A second SIGINT kills the process at once.

use std::ops::{BitOr, BitOrAssign};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs, io, thread};

use neuroshard_base::files;
use neuroshard_collective::Communicator;
use signal_hook::consts::{SIGCONT, SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGXFSZ};

use super::{Error, all_reduce_or};

/// A flag that asks training to write a checkpoint and stop. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct StopSignal {
    /// The number of the signal that requested the stop; 0 if none has.
    signal: Arc<AtomicUsize>,
    replacement: Arc<AtomicBool>,
    /// Whether the process may be killed soon, so that the current step is not worth finishing.
    is_urgent: Arc<AtomicBool>,
}

impl StopSignal {
    /// A flag that no signal sets.
    pub fn new() -> Self {
        Self::default()
    }

    /// A flag that SIGTERM, SIGUSR1, SIGHUP and SIGINT set from now on. An ignored SIGHUP stays
    /// ignored, for `nohup`. From now on this process also waits out transient file errors.
    pub fn with_signal_handlers() -> io::Result<Self> {
        let stop = Self::default();
        let hang_up = (!Self::is_ignored(SIGHUP)).then_some(SIGHUP);
        for signal in [SIGTERM, SIGUSR1].into_iter().chain(hang_up) {
            signal_hook::flag::register_usize(signal, stop.signal.clone(), signal as usize)?;
            signal_hook::flag::register(signal, stop.is_urgent.clone())?;
        }
        // A write past the limit on file sizes then fails like any other, instead of killing the
        // process.
        signal_hook::flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false)))?;
        let interrupted = Arc::new(AtomicBool::new(false));
        // In this order: the first SIGINT finds the flag unset and sets it; the second kills the
        // process.
        signal_hook::flag::register_conditional_default(SIGINT, interrupted.clone())?;
        signal_hook::flag::register(SIGINT, interrupted)?;
        signal_hook::flag::register_usize(SIGINT, stop.signal.clone(), SIGINT as usize)?;
        signal_hook::flag::register(SIGINT, stop.is_urgent.clone())?;
        let watched = stop.clone();
        files::enable_retries(move || watched.is_requested())?;
        Ok(stop)
    }

    /// Whether this process ignores `signal`, as one under `nohup` does SIGHUP.
    pub fn is_ignored(signal: i32) -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        ignored_signals(&status) >> (signal - 1) & 1 == 1
    }

    /// Also set by the SIGCONT with which Open MPI's mpirun starts terminating its ranks. SIGTERM
    /// comes a second later, and SIGKILL after one more.
    pub fn add_open_mpi(&self) -> io::Result<()> {
        let stop = self.clone();
        let continued = Arc::new(AtomicBool::new(false));
        signal_hook::flag::register(SIGCONT, continued.clone())?;
        thread::Builder::new().name("sigcont".into()).spawn(move || {
            let mut before = Instant::now();
            loop {
                thread::sleep(POLL_PERIOD);
                let continued = continued.swap(false, Ordering::Relaxed);
                let now = Instant::now();
                // A suspended process also receives SIGCONT, but after a longer sleep.
                if continued && now - before < SHORTEST_SUSPENSION {
                    stop.request_once(MPIRUN);
                    stop.is_urgent.store(true, Ordering::Release);
                }
                before = now;
            }
        })?;
        Ok(())
    }

    /// Requests a stop after the current step.
    pub fn request(&self) {
        self.signal.store(SIGTERM as usize, Ordering::Relaxed);
    }

    /// Requests a stop as a signal does: a run abandons its step, and saves the previous one.
    pub fn interrupt(&self) {
        self.request();
        self.is_urgent.store(true, Ordering::Release);
    }

    /// Why the current step should be abandoned; empty if it should not. Never becomes empty again.
    pub(crate) fn interruption(&self) -> StopReasons {
        if self.is_urgent.load(Ordering::Acquire) { self.reasons() } else { StopReasons::NONE }
    }

    /// Requests a stop because of the time limit.
    pub fn request_for_time_limit(&self) {
        self.request_once(TIME);
    }

    /// Requests a stop, unless there is an earlier reason.
    fn request_once(&self, reason: usize) {
        let _ = self.signal.compare_exchange(0, reason, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Asks for a stop that loses no work, so that a pool can rebalance its layers: a run stops
    /// after its step, and a member after its span. This is not a stop request, and can be
    /// withdrawn.
    pub fn set_replacement(&self, is_wanted: bool) {
        self.replacement.store(is_wanted, Ordering::Relaxed);
    }

    /// [`StopReasons::REPLACEMENT`] if it has been requested.
    pub fn replacement(&self) -> StopReasons {
        let is_wanted = self.replacement.load(Ordering::Relaxed);
        if is_wanted { StopReasons::REPLACEMENT } else { StopReasons::NONE }
    }

    /// Whether a stop has been requested.
    pub fn is_requested(&self) -> bool {
        self.signal.load(Ordering::Relaxed) != 0
    }

    /// Why this rank wants to stop; empty if it does not.
    pub fn reasons(&self) -> StopReasons {
        let signal = self.signal.load(Ordering::Relaxed);
        match signal as i32 {
            0 => StopReasons::NONE,
            SIGINT => StopReasons::INTERRUPT,
            SIGUSR1 => StopReasons(1 << 2),
            _ if signal == TIME => StopReasons::TIME_LIMIT,
            SIGHUP => StopReasons(1 << 4),
            _ if signal == MPIRUN => StopReasons(1 << 5),
            _ => StopReasons::REQUESTED,
        }
    }
}

/// Why ranks want to stop: a set with one bit per reason. A job acts on the union over its ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopReasons(pub u64);

impl StopReasons {
    /// No stop request.
    pub const NONE: Self = Self(0);
    /// SIGTERM or [`StopSignal::request`].
    pub const REQUESTED: Self = Self(1);
    /// SIGINT, which Ctrl-C sends.
    pub const INTERRUPT: Self = Self(1 << 1);
    /// `train.wall_clock_s` or the scheduler's time limit.
    pub const TIME_LIMIT: Self = Self(1 << 3);
    /// A pool is rebalancing its layers.
    pub const REPLACEMENT: Self = Self(1 << 6);
    /// Not a stop: a checkpoint is due by the clock. It only travels with a step of a run.
    pub(crate) const CHECKPOINT: Self = Self(1 << 7);

    /// Whether no stop is requested.
    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    /// Whether all of `reasons` are in the set.
    pub fn contains(self, reasons: Self) -> bool {
        self.0 & reasons.0 == reasons.0
    }

    /// Removes `reasons`, and returns whether the set had them.
    pub(crate) fn take(&mut self, reasons: Self) -> bool {
        let had = self.contains(reasons);
        self.0 &= !reasons.0;
        had
    }

    /// The union over all ranks, for use between steps (a step gathers it itself). Collective.
    pub fn gather(self, comm: &dyn Communicator) -> Result<Self, Error> {
        all_reduce_or(comm, self.0).map(Self)
    }
}

impl BitOr for StopReasons {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for StopReasons {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl fmt::Display for StopReasons {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all =
            ["SIGTERM", "SIGINT", "SIGUSR1", "the wall clock", "SIGHUP", "mpirun", "the pool"];
        let set = all.iter().enumerate().filter(|(bit, _)| self.0 >> bit & 1 == 1);
        f.write_str(&set.map(|(_, name)| *name).collect::<Vec<_>>().join(" and "))
    }
}

/// The ignored signals of `/proc/self/status`: signal n is bit n - 1.
fn ignored_signals(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// A pseudo signal number for the wall clock.
const TIME: usize = 1 << 16;
/// A pseudo signal number: Open MPI's mpirun is terminating the job.
const MPIRUN: usize = 1 << 17;
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A sleep of [`POLL_PERIOD`] that takes this long was a suspension.
const SHORTEST_SUSPENSION: Duration = Duration::from_millis(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_reasons_are_merged_across_ranks() {
        let quiet = StopSignal::new();
        let asked = StopSignal::new();
        let late = StopSignal::new();
        asked.request();
        late.request_for_time_limit();
        assert_eq!((quiet.reasons(), quiet.is_requested()), (StopReasons::NONE, false));
        assert_eq!(
            (quiet.reasons() | asked.reasons() | late.reasons()).to_string(),
            "SIGTERM and the wall clock"
        );
        assert_eq!(StopReasons(0b11_0000).to_string(), "SIGHUP and mpirun");
        asked.request_for_time_limit();
        assert_eq!(asked.reasons().to_string(), "SIGTERM");
    }

    #[test]
    fn ignored_signals_are_read() {
        let status = "SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t0\n";
        assert_eq!(ignored_signals(status), 0x1001);
        assert_eq!(ignored_signals("Name:\tx\n"), 0);
    }
}
