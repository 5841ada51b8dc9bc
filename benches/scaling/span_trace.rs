//! Predictions for code that calls rayon itself. It marks its regions and tasks with `tracing`
//! spans named `parallel_region` and `task`, and is recorded on a pool of one thread.
//!
//! Whatever is not marked counts as serial. A region whose tasks have regions of their own states
//! how many threads each is meant to use, in the field `threads_per_task`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::machine::{Cost, Machine};

/// A task, or the whole computation.
#[derive(Debug, Default)]
pub struct Task {
    /// CPU time outside its regions.
    serial_s: f64,
    regions: Vec<Region>,
}

#[derive(Debug)]
struct Region {
    threads_per_task: usize,
    tasks: Vec<Task>,
}

impl Task {
    /// Runs `work` on a pool of one thread, and returns its trace.
    pub fn record(work: impl FnOnce() + Send) -> Self {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(1).build().unwrap();
        pool.install(|| {
            let state = State { tasks: vec![Self::default()], clocks: clocks(), regions: vec![] };
            let recorder = Arc::new(SpanRecorder(Mutex::new(state)));
            tracing::subscriber::with_default(recorder.clone(), work);
            let mut state = recorder.0.lock().unwrap();
            state.charge_task();
            let whole = state.tasks.pop().unwrap();
            assert!(!whole.regions.is_empty(), "the work marks its regions");
            whole
        })
    }

    /// Its cost on `machine`, if its regions read and write `bytes`.
    pub fn cost(&self, machine: &Machine, bytes: usize) -> Cost {
        machine.cost(self.serial_s, self.parallel_s(machine), self.cpu_s(), bytes)
    }

    fn cpu_s(&self) -> f64 {
        self.serial_s + self.regions.iter().flat_map(|it| &it.tasks).map(Self::cpu_s).sum::<f64>()
    }

    fn parallel_s(&self, machine: &Machine) -> f64 {
        let region_s = |region: &Region| {
            let inner = Machine { cores: region.threads_per_task.min(machine.cores), ..*machine };
            let outer = Machine { cores: machine.cores / inner.cores, ..*machine };
            let task = |task: &Self| vec![(task.serial_s + task.parallel_s(&inner), None)];
            outer.region_s(&region.tasks.iter().map(task).collect::<Vec<_>>())
        };
        self.regions.iter().map(region_s).sum()
    }
}

struct SpanRecorder(Mutex<State>);

struct State {
    /// The open tasks and regions, from the outermost on.
    tasks: Vec<Task>,
    /// Each with the CPU time of the other threads when it began.
    regions: Vec<(Region, f64)>,
    /// The last reading of [`clocks`].
    clocks: [f64; 2],
}

impl State {
    /// Adds the time since the last call to the innermost task. Only the whole computation gets
    /// that of other threads, such as one that reads ahead.
    fn charge_task(&mut self) {
        let [own, others] = clocks();
        let is_whole = self.regions.is_empty();
        let task = self.tasks.last_mut().unwrap();
        task.serial_s += own - self.clocks[0];
        if is_whole {
            task.serial_s += (others - self.clocks[1]).max(0.0);
        }
        self.clocks = [own, others];
    }

    fn end_region(&mut self) {
        let (mut region, others_before) = self.regions.pop().unwrap();
        if self.regions.is_empty() {
            // What other threads have done meanwhile is one more task.
            self.clocks[1] = clocks()[1];
            let serial_s = (self.clocks[1] - others_before).max(0.0);
            region.tasks.insert(0, Task { serial_s, regions: Vec::new() });
        }
        self.tasks.last_mut().unwrap().regions.push(region);
    }
}

/// The ID of a span says what it is: [`TASK`], or a region with this many threads per task.
impl Subscriber for SpanRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span() && ["parallel_region", "task"].contains(&metadata.name())
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut threads = ThreadsPerTask(1);
        span.record(&mut threads);
        Id::from_u64(if span.metadata().name() == "task" { TASK } else { threads.0 })
    }

    fn enter(&self, span: &Id) {
        let mut state = self.0.lock().unwrap();
        if span.into_u64() == TASK {
            state.tasks.push(Task::default());
            return;
        }
        state.charge_task();
        let region = Region { threads_per_task: span.into_u64() as usize, tasks: Vec::new() };
        let others = state.clocks[1];
        state.regions.push((region, others));
    }

    fn exit(&self, span: &Id) {
        let mut state = self.0.lock().unwrap();
        if span.into_u64() != TASK {
            return state.end_region();
        }
        state.charge_task();
        let task = state.tasks.pop().unwrap();
        state.regions.last_mut().unwrap().0.tasks.push(task);
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}
}

struct ThreadsPerTask(u64);

impl Visit for ThreadsPerTask {
    fn record_u64(&mut self, _: &Field, value: u64) {
        self.0 = value;
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

/// The CPU seconds of this thread, and of all others.
fn clocks() -> [f64; 2] {
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap().as_secs_f64();
    let own = read(ClockId::ThreadCPUTime);
    [own, read(ClockId::ProcessCPUTime) - own]
}

const TASK: u64 = u64::MAX;
