//! Runs an untrusted template in worker processes with limits on memory and CPU time.
//!
//! minijinja's fuel stops loops and large strings at a known line, but not everything: deeply
//! nested values overflow the stack, comparing shared ones takes exponential time, and format
//! widths allocate at once. Only a process boundary contains those. A worker reads the source and
//! then one context per line, and writes one result per line.

use std::io;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use neuroshard_base::diagnostic::Diagnose;

use super::jinja::{self, RenderError, TOO_EXPENSIVE};
use crate::worker::{self, Worker, WorkerRole};

/// A template and its workers, which start on demand.
#[derive(Debug)]
pub(super) struct Sandbox {
    source: String,
    workers: [Mutex<Option<Worker>>; MAX_WORKERS],
    has_lost_worker: AtomicBool,
}

impl Sandbox {
    pub fn new(source: &str) -> Arc<Self> {
        Arc::new(Self {
            source: source.into(),
            workers: Default::default(),
            has_lost_worker: false.into(),
        })
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether a worker has ever died or failed to start.
    pub fn has_lost_worker(&self) -> bool {
        self.has_lost_worker.load(Ordering::Relaxed)
    }

    /// Renders the template with the variables in `context`, a JSON object on one line.
    pub fn render(&self, context: &str) -> Result<String, RenderError> {
        let Some(command) = TEMPLATE_WORKER.command() else {
            // A test binary cannot be a worker.
            return jinja::render(&jinja::compile(&self.source)?, context);
        };
        let idle = self.workers.iter().find_map(|slot| slot.try_lock().ok());
        let busy = &self.workers[context.len() % MAX_WORKERS];
        let mut slot = idle.unwrap_or_else(|| busy.lock().unwrap_or_else(PoisonError::into_inner));
        let failed = |reason| {
            self.has_lost_worker.store(true, Ordering::Relaxed);
            RenderError { line: None, reason }
        };
        let worker = slot.take().map_or_else(|| start_worker(command, &self.source), Ok);
        let mut worker = worker.map_err(|error| {
            failed(error.diagnose().at("cannot start a process for it").summary_with_os_remedy())
        })?;
        let result = worker.send(context).and_then(|()| worker.receive(None));
        let result = result.map_err(|_| failed(TOO_EXPENSIVE.into()))?;
        *slot = Some(worker);
        result
    }
}

fn start_worker(command: Command, source: &str) -> io::Result<Worker> {
    let mut worker = Worker::start(command, None)?;
    worker.send(&serde_json::to_string(source)?)?;
    Ok(worker)
}

fn run_template_worker() -> io::Result<()> {
    worker::limit_memory(MAX_MEMORY_BYTES);
    let mut lines = io::stdin().lines();
    let source: String = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    let mut compiled = None;
    for context in lines {
        worker::limit_cpu(worker::used_cpu_s() + 1 + MAX_CPU_S);
        let result = match compiled.get_or_insert_with(|| jinja::compile(&source)) {
            Ok(env) => jinja::render(env, &context?),
            Err(error) => Err(error.clone()),
        };
        worker::reply(io::stdout(), &result)?;
    }
    Ok(())
}

/// The worker that renders a chat template.
pub const TEMPLATE_WORKER: WorkerRole =
    WorkerRole { argument: "--chat-template-worker", main: run_template_worker };
const MAX_WORKERS: usize = 8;
/// The address space of a worker, including the executable.
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// The CPU time of one rendering. The fuel normally runs out long before.
const MAX_CPU_S: u64 = 3;
