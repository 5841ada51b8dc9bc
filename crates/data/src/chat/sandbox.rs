//! Runs an untrusted template in worker processes with limits on memory and CPU time.
//!
//! minijinja's fuel stops loops and large strings at a known line, but not everything: deeply
//! nested values overflow the stack, comparing shared ones takes exponential time, and format
//! widths allocate at once. Only a process boundary contains those. A worker reads the source, and
//! then lines of contexts with tabs between them. It answers each line with a list of results.

use std::io;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use minijinja::Environment;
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
    pub fn render(&self, context: String) -> Result<String, RenderError> {
        self.render_all(&[context])?.pop().unwrap_or_else(|| Ok(String::new()))
    }

    /// Renders several contexts in one call of a worker. The results end with the first failure.
    pub fn render_all(&self, contexts: &[String]) -> Result<Outputs, RenderError> {
        let line = contexts.join("\t");
        let Some(command) = TEMPLATE_WORKER.command() else {
            // A test binary cannot be a worker.
            return Ok(render_line(&jinja::compile(&self.source), &line, || {}));
        };
        let idle = self.workers.iter().find_map(|slot| slot.try_lock().ok());
        let busy = &self.workers[line.len() % MAX_WORKERS];
        let mut slot = idle.unwrap_or_else(|| busy.lock().unwrap_or_else(PoisonError::into_inner));
        let failed = |reason| {
            self.has_lost_worker.store(true, Ordering::Relaxed);
            RenderError { line: None, reason }
        };
        let worker = slot.take().map_or_else(|| start_worker(command, &self.source), Ok);
        let mut worker = worker.map_err(|error| {
            failed(error.diagnose().at("cannot start a process for it").summary_with_os_remedy())
        })?;
        let result = worker.send(&line).and_then(|()| worker.receive(None));
        let outputs = result.map_err(|_| failed(TOO_EXPENSIVE.into()))?;
        *slot = Some(worker);
        Ok(outputs)
    }
}

type Outputs = Vec<Result<String, RenderError>>;

/// Renders the contexts of a `line` until one fails, and calls `before_each`.
fn render_line(
    compiled: &Result<Environment<'_>, RenderError>,
    line: &str,
    mut before_each: impl FnMut(),
) -> Outputs {
    let mut outputs = Outputs::new();
    for context in line.split('\t') {
        before_each();
        let env = compiled.as_ref().map_err(Clone::clone);
        outputs.push(env.and_then(|env| jinja::render(env, context)));
        if outputs.last().is_some_and(Result::is_err) {
            break;
        }
    }
    outputs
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
    let mut limit_s = 0;
    let mut renew_limit = || {
        let new_s = worker::used_cpu_s() + 1 + MAX_CPU_S;
        if std::mem::replace(&mut limit_s, new_s) != new_s {
            worker::limit_cpu(new_s);
        }
    };
    renew_limit();
    let compiled = jinja::compile(&source);
    for line in lines {
        worker::reply(io::stdout(), &render_line(&compiled, &line?, &mut renew_limit))?;
    }
    Ok(())
}

/// The worker that renders a chat template.
pub const TEMPLATE_WORKER: WorkerRole =
    WorkerRole { argument: "--chat-template-worker", main: run_template_worker };
/// They start only when all others are busy.
const MAX_WORKERS: usize = 8;
/// The address space of a worker, including the executable.
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// The CPU time of one rendering. The fuel normally runs out long before.
const MAX_CPU_S: u64 = 3;
