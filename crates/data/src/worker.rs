//! Worker processes, for work that may hang, crash or exhaust the memory: libraries that interpret
//! untrusted input, and the kernels of an untested GPU.
//!
//! A worker is this executable again, connected to its parent by a socket. This contains resource
//! exhaustion and stack overflows. It drops no privileges.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A kind of worker.
#[derive(Clone, Copy, Debug)]
pub struct WorkerRole {
    /// The first argument of its process.
    pub argument: &'static str,
    /// Its main function, which talks to the parent on standard input and output.
    pub main: fn() -> io::Result<()>,
}

impl WorkerRole {
    /// If this process was started in one of the `roles`, does its work and returns true.
    /// Otherwise, records that this executable can be a worker.
    pub fn dispatch(roles: &[Self]) -> bool {
        let argument = env::args_os().nth(1).unwrap_or_default();
        if let Some(role) = roles.iter().find(|role| argument == role.argument) {
            // The parent reports failures.
            _ = (role.main)();
            return true;
        }
        // This link stays valid when an upgrade replaces the file.
        let link = PathBuf::from("/proc/self/exe");
        let has_link = fs::read_link(&link).is_ok();
        _ = PROGRAM.set(if has_link { link } else { env::current_exe().unwrap_or_default() });
        false
    }

    /// The command for [`Worker::start`], without standard error. `None` if this executable has not
    /// called [`Self::dispatch`], as in a test binary.
    pub fn command(self) -> Option<Command> {
        let mut command = Command::new(PROGRAM.get()?);
        command.arg(self.argument).stderr(Stdio::null());
        Some(command)
    }
}

/// A running worker. Dropping it kills the process.
#[derive(Debug)]
pub struct Worker {
    /// `None` if the worker is a thread.
    child: Option<Child>,
    pub(crate) socket: BufReader<UnixStream>,
}

impl Worker {
    /// Starts a process. Its standard input is `input`, or else has the lines of [`Self::send`].
    pub fn start(mut command: Command, input: Option<File>) -> io::Result<Self> {
        let (socket, other_end) = UnixStream::pair()?;
        let output = OwnedFd::from(other_end);
        let input = input.map_or_else(|| output.try_clone(), |file| Ok(file.into()))?;
        // Ctrl-C must not reach it, because the parent decides what that means.
        let child = command.stdin(input).stdout(output).process_group(0).spawn()?;
        Ok(Self { child: Some(child), socket: BufReader::new(socket) })
    }

    /// Runs `main` on a thread instead, which has no limits and cannot be killed.
    pub fn start_thread(main: fn(UnixStream)) -> io::Result<Self> {
        let (socket, other_end) = UnixStream::pair()?;
        thread::Builder::new().spawn(move || main(other_end))?;
        Ok(Self { child: None, socket: BufReader::new(socket) })
    }

    /// Writes a line to the worker.
    pub fn send(&mut self, line: &str) -> io::Result<()> {
        self.socket.get_mut().write_all(format!("{line}\n").as_bytes())
    }

    /// The worker's next [`reply`]. It skips other lines, which a library may have printed.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] at the `deadline`, and another kind if the worker has died.
    pub fn receive<T: DeserializeOwned>(&mut self, deadline: Option<Instant>) -> io::Result<T> {
        loop {
            let left = deadline.map(|it| it.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            // macOS refuses this once the worker is gone, whose last lines can still be read.
            _ = self.socket.get_ref().set_read_timeout(left);
            let mut line = Vec::new();
            if self.socket.read_until(b'\n', &mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Ok(value) = serde_json::from_slice(&line) {
                return Ok(value);
            }
        }
    }

    /// Waits for the process to exit, but not forever: a driver can keep even a killed one alive.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut()?;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            match child.try_wait() {
                Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_millis(1)),
                status => return status.ok().flatten(),
            }
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            _ = child.kill();
            // A GPU in exclusive mode accepts the next process only once this one is gone.
            self.exit_status();
        }
    }
}

/// In a worker, writes `value` for [`Worker::receive`], on a line of its own.
pub fn reply(mut output: impl Write, value: &impl Serialize) -> io::Result<()> {
    output.write_all(format!("\n{}\n", serde_json::to_string(value)?).as_bytes())
}

/// On Linux, kills this worker when the thread that has started it ends. Otherwise a worker exits
/// only when it next uses its socket.
pub fn die_with_parent() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
}

/// Limits the address space of this process, including the executable, and disables core dumps.
pub fn limit_memory(bytes: u64) {
    limit(Resource::Core, 0);
    limit(Resource::As, bytes);
}

/// Limits the CPU time of this process since its start. Unlike a timeout, that does not depend on
/// the load of the machine.
pub fn limit_cpu(seconds: u64) {
    limit(Resource::Cpu, seconds);
}

/// The CPU time that this process has used, in whole seconds.
pub(crate) fn used_cpu_s() -> u64 {
    clock_gettime(ClockId::ProcessCPUTime).tv_sec.unsigned_abs()
}

/// Sets a soft limit, at most to the hard one.
fn limit(resource: Resource, value: u64) {
    let maximum = getrlimit(resource).maximum;
    let current = Some(maximum.map_or(value, |maximum| maximum.min(value)));
    _ = setrlimit(resource, Rlimit { current, maximum });
}

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
