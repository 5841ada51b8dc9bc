//! Runs steps as child processes, as many at a time as there are cores.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::report::{Exit, Outcome, Report};
use super::steps::{Slot, Step};
use super::{Environment, log_dir, read_log};
use crate::Result;
use crate::process::{Run, TempDir, cmd};

/// Runs the steps and adds each to the report. A step whose prerequisite failed is not started.
pub fn run(steps: &[&'static Step], environment: &Environment, report: &mut Report) -> Result {
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    let cores = thread::available_parallelism()?.get();
    // Looked up once, because the lookup fails after cargo has replaced the file.
    let xtask = env::current_exe()?;
    let in_memory = memory_dir();
    let mut waiting = steps.to_vec();
    let mut running: Vec<Running> = Vec::new();
    while !waiting.is_empty() || !running.is_empty() {
        if interrupted.load(Ordering::Relaxed) {
            return Err("interrupted".into());
        }
        let active: Vec<_> = running.iter().map(|running| running.step).collect();
        if let Some(index) = next(&waiting, &active, cores) {
            let step = waiting.remove(index);
            if step.after.iter().all(|name| report.may_follow(name)) {
                print!("{}", report.progress(step.name, "started"));
                running.push(Running::start(&xtask, step, environment, in_memory.as_ref())?);
            } else {
                print!("{}", report.add(Outcome::blocked(step.name)));
            }
            continue;
        }
        thread::sleep(Duration::from_millis(100));
        for index in (0..running.len()).rev() {
            if let Some(outcome) = running[index].poll()? {
                running.remove(index);
                print!("{}", report.add(outcome));
            }
        }
    }
    Ok(())
}

/// Returns the index of the first waiting step that can start.
fn next(waiting: &[&Step], running: &[&Step], cores: usize) -> Option<usize> {
    let is_pending = |name: &&str| waiting.iter().chain(running).any(|step| step.name == *name);
    let count = |slot: Slot| running.iter().filter(|step| step.slot == slot).count();
    waiting.iter().position(|step| {
        let has_room = match step.slot {
            Slot::Core => count(Slot::Core) < cores && count(Slot::AllCores) == 0,
            Slot::AllCores => count(Slot::Core) + count(Slot::AllCores) == 0,
            Slot::Lane(_) => count(step.slot) == 0,
            Slot::Last => running.is_empty() && waiting.iter().all(|it| it.slot == Slot::Last),
        };
        has_room && !step.after.iter().any(is_pending)
    })
}

/// Creates a directory in `/dev/shm` if that has 4 GB free. Tests write thousands of checkpoints.
fn memory_dir() -> Option<TempDir> {
    let table = cmd!("df", "-k", "--output=avail", "/dev/shm").read().ok()?;
    let free_kb: u64 = table.lines().last()?.trim().parse().ok()?;
    if free_kb < 4_000_000 {
        return None;
    }
    TempDir::new_in("/dev/shm").ok()
}

/// A step's process. Dropping it early terminates its process group.
struct Running {
    step: &'static Step,
    child: Child,
    log: PathBuf,
    started: Instant,
}

impl Running {
    fn start(
        xtask: &Path,
        step: &'static Step,
        environment: &Environment,
        in_memory: Option<&TempDir>,
    ) -> Result<Self> {
        let log = log_dir().join(format!("{}.log", step.name));
        let file = File::options().create(true).append(true).open(&log)?;
        // Lanes get priority, so that a busy machine does not break the labs' timeouts.
        let is_lane = matches!(step.slot, Slot::Lane(_));
        let niceness = if is_lane { "0" } else { "10" };
        let mut command = cmd!("nice", "-n", niceness, xtask, "step", step.name);
        command.envs(environment.iter().cloned()).process_group(0);
        // The labs mount their own /dev/shm.
        if let Some(dir) = in_memory.filter(|_| !is_lane) {
            command.env("TMPDIR", dir.path());
        }
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { step, child, log, started: Instant::now() })
    }

    /// Returns the outcome if the process has exited.
    fn poll(&mut self) -> Result<Option<Outcome>> {
        // The kernel adds a child's CPU time to ours at the moment we reap it.
        let cpu_before = reaped_cpu_time().unwrap_or_default();
        let Some(status) = self.child.try_wait()? else { return Ok(None) };
        Ok(Some(Outcome {
            step: self.step.name,
            exit: if status.success() { Exit::Success } else { Exit::Failure },
            log: read_log(&self.log),
            wall: self.started.elapsed(),
            cpu: reaped_cpu_time().unwrap_or_default().saturating_sub(cpu_before),
        }))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            cmd!("bash", "-c", format!("kill -TERM -- -{}", self.child.id())).succeeds();
        }
    }
}

/// Returns the user and system time of all children that we have waited for. Linux only.
fn reaped_cpu_time() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // Fields 16 and 17 of proc(5), in hundredths of a second. Field 3 follows the command's name.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(13);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(10 * (user + system)))
}

#[cfg(test)]
mod tests {
    use super::super::steps;
    use super::*;

    fn next_of(waiting: &[&str], running: &[&str]) -> Option<&'static str> {
        let find = |names: &[&str]| Vec::from_iter(names.iter().map(|it| steps::find(it).unwrap()));
        let waiting = find(waiting);
        next(&waiting, &find(running), 2).map(|index| waiting[index].name)
    }

    #[test]
    fn steps_wait_for_their_prerequisites() {
        assert_eq!(next_of(&["examples"], &["build"]), None);
        assert_eq!(next_of(&["examples", "build"], &[]), Some("build"));
    }

    #[test]
    fn labs_run_one_at_a_time_even_if_all_cores_are_busy() {
        let busy = ["examples", "rustdoc"];
        assert_eq!(next_of(&["doctests", "lab-mpi"], &busy), Some("lab-mpi"));
        assert_eq!(next_of(&["lab-pool", "doctests"], &["lab-mpi"]), Some("doctests"));
    }

    #[test]
    fn the_search_for_unrun_tests_comes_last() {
        assert_eq!(next_of(&["unrun-tests"], &["lab-pool"]), None);
        assert_eq!(next_of(&["unrun-tests", "fuzz"], &[]), Some("fuzz"));
        assert_eq!(next_of(&["unrun-tests"], &[]), Some("unrun-tests"));
    }
}
