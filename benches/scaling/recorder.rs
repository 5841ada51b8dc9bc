//! Records a computation on one thread, from the `tracing` spans with which it marks its structure.
//! All times are CPU times, so other programs on the machine hardly affect them.
//!
//! | span | marks |
//! |---|---|
//! | `operation` | the start of the operation `name`, which reads and writes `bytes` |
//! | `parallel_region` | tasks that may run at the same time, each on `threads_per_task` threads |
//! | `task` | one of them, which may have regions of its own |
//! | `ordered_sum` | the part of a task that extends the `sum` after all earlier tasks |
//!
//! Whatever is not marked counts as serial.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::trace::{Operation, Region, Task, remove_outliers};

/// Runs `work`, and returns its operations. Only the spans of this thread are seen.
pub fn record(work: impl FnOnce()) -> Vec<Operation> {
    let read_twice = |_| -thread_s() + thread_s();
    let state = State {
        operations: vec![Operation { name: "other".into(), ..Operation::default() }],
        tasks: Vec::new(),
        regions: Vec::new(),
        sum: 0,
        clock_cost_s: (0..16).map(read_twice).fold(f64::INFINITY, f64::min),
        others_s: others_s(),
        thread_s: thread_s(),
    };
    let recorder = Arc::new(Recorder(Mutex::new(state)));
    tracing::subscriber::with_default(recorder.clone(), work);
    let mut state = recorder.0.lock().unwrap();
    state.end_segment(None);
    let mut trace = std::mem::take(&mut state.operations);
    remove_outliers(&mut trace);
    trace
}

struct Recorder(Mutex<State>);

struct State {
    /// The last one is under way.
    operations: Vec<Operation>,
    /// The open tasks and regions, from the outermost on.
    tasks: Vec<Task>,
    regions: Vec<Region>,
    /// The ordered sum that was extended last.
    sum: usize,
    /// What reading the clock adds to each segment.
    clock_cost_s: f64,
    /// The last readings of [`others_s`] and [`thread_s`].
    others_s: f64,
    thread_s: f64,
}

impl State {
    fn innermost_task(&mut self) -> &mut Task {
        self.tasks.last_mut().unwrap_or(&mut self.operations.last_mut().unwrap().work)
    }

    /// Adds the time since the last call to the innermost task. Outside all regions, that includes
    /// the time of other threads, such as one that reads ahead.
    fn end_segment(&mut self, ordered_sum: Option<usize>) {
        let mut seconds = (thread_s() - self.thread_s - self.clock_cost_s).max(0.0);
        if self.regions.is_empty() {
            seconds += self.take_others_s();
        }
        self.innermost_task().segments.push((seconds, ordered_sum));
        self.thread_s = thread_s();
    }

    fn take_others_s(&mut self) -> f64 {
        let before = std::mem::replace(&mut self.others_s, others_s());
        (self.others_s - before).max(0.0)
    }

    fn end_region(&mut self) {
        let mut region = self.regions.pop().unwrap();
        if self.regions.is_empty() {
            region.background_s = self.take_others_s();
            self.thread_s = thread_s();
        }
        self.innermost_task().regions.push(region);
    }
}

/// Every span is entered as soon as it is created, and its ID only says what kind it is.
impl Subscriber for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span() && KINDS.contains(&metadata.name())
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut fields = Fields::default();
        span.record(&mut fields);
        let Fields { name, number } = fields;
        let kind = span.metadata().name();
        let mut state = self.0.lock().unwrap();
        match kind {
            "operation" if state.regions.is_empty() => {
                state.end_segment(None);
                state.operations.push(Operation { name, bytes: number, work: Task::default() });
            }
            "parallel_region" => {
                state.end_segment(None);
                state.regions.push(Region { threads_per_task: number.max(1), ..Region::default() });
            }
            "task" => state.tasks.push(Task::default()),
            "ordered_sum" => {
                state.end_segment(None);
                state.sum = number;
            }
            _ => {}
        }
        Id::from_u64(1 + KINDS.iter().position(|it| *it == kind).unwrap() as u64)
    }

    fn exit(&self, span: &Id) {
        let mut state = self.0.lock().unwrap();
        match KINDS[span.into_u64() as usize - 1] {
            "parallel_region" => state.end_region(),
            "task" => {
                state.end_segment(None);
                let task = state.tasks.pop().unwrap();
                state.regions.last_mut().unwrap().tasks.push(task);
            }
            "ordered_sum" => {
                let sum = Some(state.sum);
                state.end_segment(sum);
            }
            _ => {}
        }
    }

    fn enter(&self, _: &Id) {}

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}
}

/// The fields of a span, which has at most one of each type.
#[derive(Default)]
struct Fields {
    name: String,
    number: usize,
}

impl Visit for Fields {
    fn record_u64(&mut self, _: &Field, value: u64) {
        self.number = value as usize;
    }

    fn record_str(&mut self, _: &Field, value: &str) {
        value.clone_into(&mut self.name);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

/// The CPU seconds of this thread.
fn thread_s() -> f64 {
    read_clock(ClockId::ThreadCPUTime)
}

/// The CPU seconds of all other threads.
fn others_s() -> f64 {
    read_clock(ClockId::ProcessCPUTime) - thread_s()
}

fn read_clock(clock: ClockId) -> f64 {
    Duration::try_from(clock_gettime(clock)).unwrap().as_secs_f64()
}

const KINDS: [&str; 4] = ["operation", "parallel_region", "task", "ordered_sum"];
