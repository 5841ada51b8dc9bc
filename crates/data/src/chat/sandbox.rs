//! Runs an untrusted template in worker processes with limits on memory and CPU time.
//!
//! minijinja's fuel stops loops and large strings at a known line, but not everything: deeply
//! nested values overflow the stack, comparing shared ones takes exponential time, and format
//! widths allocate at once. Only a process boundary contains those. A worker is this executable
//! again. It reads the source and then one context per line, and writes one result per line.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::{env, fs};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::jinja::{self, RenderError, TOO_EXPENSIVE};

/// A template and its workers, which start on demand.
#[derive(Debug)]
pub(super) struct Sandbox {
    source: String,
    workers: [Mutex<Option<Worker>>; MAX_WORKERS],
}

impl Sandbox {
    pub fn new(source: &str) -> Arc<Self> {
        Arc::new(Self { source: source.into(), workers: Default::default() })
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// Renders the template with the variables in `context`, a JSON object on one line.
    pub fn render(&self, context: &str) -> Result<String, RenderError> {
        let Some(program) = WORKER_PROGRAM.get() else {
            // A test binary cannot be a worker.
            return jinja::render(&jinja::compile(&self.source)?, context);
        };
        let idle = self.workers.iter().find_map(|slot| slot.try_lock().ok());
        let busy = &self.workers[context.len() % MAX_WORKERS];
        let mut slot = idle.unwrap_or_else(|| busy.lock().unwrap_or_else(PoisonError::into_inner));
        let failed = |reason| RenderError { line: None, reason };
        let worker = slot.take().map_or_else(|| Worker::start(program, &self.source), Ok);
        let mut worker =
            worker.map_err(|e| failed(format!("cannot start a process for it: {e}")))?;
        let result = worker.render(context).map_err(|_| failed(TOO_EXPENSIVE.into()))?;
        *slot = Some(worker);
        result
    }
}

#[derive(Debug)]
struct Worker {
    child: Child,
    results: BufReader<ChildStdout>,
}

impl Worker {
    fn start(program: &PathBuf, source: &str) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.arg(WORKER_FLAG).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        // Ctrl-C must not reach it. It exits when its input is closed.
        let mut child = command.process_group(0).spawn()?;
        let results = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        let mut worker = Self { child, results };
        worker.send(&serde_json::to_string(source)?)?;
        Ok(worker)
    }

    fn send(&mut self, line: &str) -> io::Result<()> {
        let input = self.child.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(format!("{line}\n").as_bytes())
    }

    /// Fails if the worker has died.
    fn render(&mut self, context: &str) -> io::Result<Result<String, RenderError>> {
        self.send(context)?;
        let mut line = String::new();
        self.results.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// Call this first in `main`. If the process was started as a template worker, does its work and
/// returns true. Otherwise, records that this executable can be one.
pub fn run_template_worker() -> bool {
    if env::args_os().nth(1).as_deref() == Some(OsStr::new(WORKER_FLAG)) {
        // The parent reports failures.
        _ = work();
        return true;
    }
    // This link stays valid when an upgrade replaces the file.
    let link = PathBuf::from("/proc/self/exe");
    let has_link = fs::read_link(&link).is_ok();
    _ = WORKER_PROGRAM.set(if has_link { link } else { env::current_exe().unwrap_or_default() });
    false
}

fn work() -> io::Result<()> {
    limit(Resource::Core, 0);
    limit(Resource::As, MAX_MEMORY_BYTES);
    let mut lines = io::stdin().lines();
    let source: String = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    let mut compiled = None;
    for context in lines {
        // CPU time, unlike a timeout, does not depend on the load of the machine.
        let used_s = clock_gettime(ClockId::ProcessCPUTime).tv_sec.unsigned_abs();
        limit(Resource::Cpu, used_s + 1 + MAX_CPU_S);
        let result = match compiled.get_or_insert_with(|| jinja::compile(&source)) {
            Ok(env) => jinja::render(env, &context?),
            Err(error) => Err(error.clone()),
        };
        writeln!(io::stdout(), "{}", serde_json::to_string(&result)?)?;
    }
    Ok(())
}

/// Sets a soft limit, at most to the hard one.
fn limit(resource: Resource, value: u64) {
    let maximum = getrlimit(resource).maximum;
    let current = Some(maximum.map_or(value, |maximum| maximum.min(value)));
    _ = setrlimit(resource, Rlimit { current, maximum });
}

static WORKER_PROGRAM: OnceLock<PathBuf> = OnceLock::new();
const WORKER_FLAG: &str = "--chat-template-worker";
const MAX_WORKERS: usize = 8;
/// The address space of a worker, including the executable.
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// The CPU time of one rendering. The fuel normally runs out long before.
const MAX_CPU_S: u64 = 3;
