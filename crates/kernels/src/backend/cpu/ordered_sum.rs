//! A sum that several tasks extend in a fixed order, so that the number of threads changes no bit.
//!
//! Tasks compute their terms in parallel, and take turns only to add them. This cannot deadlock if
//! the turns follow the order of the tasks in one `parallel_for`. Threads take those in order, so a
//! task waits only for tasks that are running, and the first of them never waits.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::Cpu;

/// Running sums, and the number of the term that is added next. The alignment keeps threads that
/// wait for neighboring sums off each other's cache lines.
#[repr(align(64))]
pub(super) struct OrderedSum<'a> {
    /// It changes only while `state` is locked.
    next_term: AtomicUsize,
    state: Mutex<State<'a>>,
    advanced: Condvar,
}

struct State<'a> {
    sums: &'a mut [f32],
    sleepers: usize,
}

impl<'a> OrderedSum<'a> {
    /// Starts from the values in `sums`, with term 0.
    pub fn new(sums: &'a mut [f32]) -> Self {
        let state = Mutex::new(State { sums, sleepers: 0 });
        Self { next_term: AtomicUsize::new(0), state, advanced: Condvar::new() }
    }

    /// Waits until all terms before `term` have been added, and then calls `add` with the sums.
    pub fn extend(&self, cpu: &Cpu, term: usize, add: &mut dyn FnMut(&mut [f32])) {
        let is_due = || self.next_term.load(Ordering::Relaxed) == term;
        for _ in 0..SPINS {
            if is_due() {
                break;
            }
            std::hint::spin_loop();
        }
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        while !is_due() {
            assert!(cpu.panicked_tasks.load(Ordering::Relaxed) == 0, "another task has panicked");
            state.sleepers += 1;
            let woken = self.advanced.wait_timeout(state, PANIC_POLL);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
            state.sleepers -= 1;
        }
        add(state.sums);
        self.next_term.store(term + 1, Ordering::Relaxed);
        let has_sleepers = state.sleepers > 0;
        drop(state);
        if has_sleepers {
            self.advanced.notify_all();
        }
    }
}

/// Enough to wait for a few terms. A longer wait means that another thread has lost its core, and
/// sleeping frees one for it.
const SPINS: usize = 1 << 11;
/// How often a sleeping task checks that the term before its own can still come.
const PANIC_POLL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::cpu::SimdLevel;

    #[test]
    #[should_panic(expected = "a bug in the first task")]
    fn a_panic_does_not_leave_later_tasks_waiting() {
        let cpu = Cpu::new(SimdLevel::PORTABLE, 2).unwrap();
        let mut sums = [0.0];
        let sum = OrderedSum::new(&mut sums);
        cpu.parallel_for(2, &|term| {
            assert!(term > 0, "a bug in the first task");
            sum.extend(&cpu, term, &mut |sums| sums[0] += 1.0);
        });
    }
}
