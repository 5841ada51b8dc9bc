//! Records how the CPU kernels divide their work, to predict its time on cores that are not there.
//!
//! A [`Cpu`](super::Cpu) with a [`Recorder`] splits every operation as it would for some number of
//! threads, and then runs the tasks one after the other. All times are CPU times, so other programs
//! on the machine hardly affect them. `benches/scaling` turns such a trace into a prediction.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Collects the operations, parallel regions and tasks of one computation.
///
/// A region within a task counts as a part of that task.
#[derive(Debug)]
pub struct Recorder {
    threads: AtomicUsize,
    /// What reading the clock adds to each measurement.
    clock_cost: Duration,
    state: Mutex<State>,
}

/// An operation, and whatever its caller does until the next one begins.
#[derive(Clone, Debug, Default)]
pub struct RecordedOperation {
    pub name: &'static str,
    /// Bytes that it reads plus bytes that it writes, if it accesses each argument only once.
    pub bytes: usize,
    /// CPU time of the whole process outside the tasks.
    pub serial: Duration,
    pub regions: Vec<ParallelRegion>,
}

/// Tasks that may run at the same time. The next region begins when all of them are done.
#[derive(Clone, Debug, Default)]
pub struct ParallelRegion {
    /// The consecutive segments of each task, in the order in which threads take the tasks.
    pub tasks: Vec<Vec<TaskSegment>>,
}

/// A part of a task.
#[derive(Clone, Copy, Debug)]
pub struct TaskSegment {
    /// CPU time of its thread.
    pub time: Duration,
    /// The sum that it extends, if any. It must wait for all earlier tasks that extend this sum.
    pub ordered_sum: Option<usize>,
}

#[derive(Debug, Default)]
struct State {
    finished: Vec<RecordedOperation>,
    operation: RecordedOperation,
    /// The process's clock when `operation` began, plus the time of its regions.
    operation_start: Duration,
    /// Number of regions that are open, one within the other.
    depth: usize,
    region: ParallelRegion,
    task: Vec<TaskSegment>,
    /// The thread's clock when `region` began.
    region_start: Duration,
    /// The thread's clock when the current segment began.
    segment_start: Duration,
}

impl Recorder {
    /// Begins a trace of work that is split for one thread.
    pub fn new() -> Self {
        let read_twice = |_| {
            let start = thread_time();
            thread_time() - start
        };
        let clock_cost = (0..16).map(read_twice).min().unwrap_or_default();
        let recorder = Self { threads: AtomicUsize::new(1), clock_cost, state: Mutex::default() };
        recorder.restart(1);
        recorder
    }

    /// Discards the trace, and begins one of work that is split for `threads` threads (at least 1).
    pub fn restart(&self, threads: usize) {
        self.threads.store(threads.max(1), Ordering::Relaxed);
        let operation = RecordedOperation { name: "other", ..RecordedOperation::default() };
        *self.state() = State { operation, operation_start: process_time(), ..State::default() };
    }

    /// The number of threads for which work is split.
    pub(super) fn threads(&self) -> usize {
        self.threads.load(Ordering::Relaxed)
    }

    /// Returns the operations since the last call or [`Self::restart`], in order.
    pub fn take_trace(&self) -> Vec<RecordedOperation> {
        self.begin_operation("other", 0);
        std::mem::take(&mut self.state().finished)
    }

    /// Ends the current operation, and begins the next. See [`RecordedOperation`].
    pub(super) fn begin_operation(&self, name: &'static str, bytes: usize) {
        let mut state = self.state();
        if state.depth > 0 {
            return;
        }
        let now = process_time();
        let next = RecordedOperation { name, bytes, ..RecordedOperation::default() };
        let mut ended = std::mem::replace(&mut state.operation, next);
        ended.serial = now.saturating_sub(state.operation_start + self.clock_cost);
        state.finished.push(ended);
        state.operation_start = now;
    }

    /// Begins a parallel region, whose tasks the calling thread then runs one after the other.
    pub(super) fn begin_region(&self) {
        let mut state = self.state();
        state.depth += 1;
        if state.depth == 1 {
            state.region_start = thread_time();
            state.segment_start = state.region_start;
        }
    }

    /// Ends a task. It began with its region, or at the end of the previous task.
    pub(super) fn end_task(&self) {
        self.end_segment(None);
        let mut state = self.state();
        if state.depth == 1 {
            let task = std::mem::take(&mut state.task);
            state.region.tasks.push(task);
        }
    }

    /// Ends the region of the last [`Self::begin_region`].
    pub(super) fn end_region(&self) {
        let state = &mut *self.state();
        if state.depth == 1 {
            state.operation_start += state.segment_start.saturating_sub(state.region_start);
            state.operation.regions.push(std::mem::take(&mut state.region));
        }
        state.depth = state.depth.saturating_sub(1);
    }

    /// Ends a segment of the current task.
    pub(super) fn end_segment(&self, ordered_sum: Option<usize>) {
        let mut state = self.state();
        if state.depth == 1 {
            let now = thread_time();
            let time = now.saturating_sub(state.segment_start + self.clock_cost);
            state.task.push(TaskSegment { time, ordered_sum });
            state.segment_start = now;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Recorder {
    fn default() -> Self {
        Self::new()
    }
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn process_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
