//! Works with the kill timeout of Open MPI's `mpirun`, so that a stopped run can save its state.
//!
//! `mpirun` sends SIGCONT, SIGTERM and SIGKILL, separated by its kill timeout: one second by
//! default, which may be too short to write a checkpoint. It waits out the full timeout twice, even
//! if all ranks have exited, and also after any non-zero exit code. But each signal it receives
//! cuts the current second short, and SIGCHLD has no other effect on it.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::getppid;

use super::launcher;
use super::launcher::{Environment, Launcher};

/// The delay between the signals of the `mpirun` that started this process, if one did.
pub fn open_mpi_kill_timeout() -> Option<Duration> {
    kill_timeout(&|name| env::var(name).ok())
}

fn kill_timeout(environment: Environment<'_>) -> Option<Duration> {
    if launcher::detect(environment) != Some(Launcher::OpenMpi) {
        return None;
    }
    let found = TIMEOUT_VARIABLES.iter().find_map(|name| environment(name)?.trim().parse().ok());
    Some(found.map_or(DEFAULT_TIMEOUT, Duration::from_secs))
}

/// Cuts `mpirun`'s delay short once this process exits with a non-zero code. One rank per host does
/// so.
pub fn skip_kill_timeout_at_exit() {
    if env::var("OMPI_COMM_WORLD_LOCAL_RANK").is_ok_and(|rank| rank == "0") {
        skip_kill_timeout();
    }
}

/// Cuts `mpirun`'s delay short from now on. Call it once nothing is left to save.
#[allow(clippy::zombie_processes, reason = "this process ends first")]
pub fn skip_kill_timeout() {
    let (Some(_), Some(parent)) = (open_mpi_kill_timeout(), getppid()) else { return };
    // A separate process, because most of the delay comes after this one exits. It only saves time.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SEND_SIGNALS, "sh"]).arg(parent.to_string());
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let _ = shell.spawn();
}

/// Bounded, until `mpirun` exits. It misses signals while handling one, so send many.
const SEND_SIGNALS: &str = "\
    i=0
    while [ $i -lt 1000 ] && kill -s CHLD \"$1\"; do
      for _ in 1 2 3 4 5 6 7 8 9 10; do kill -s CHLD \"$1\"; done
      sleep 0.005
      i=$((i + 1))
    done";
/// The default in Open MPI 4 and 5.
const TIMEOUT_VARIABLES: [&str; 2] =
    ["OMPI_MCA_odls_base_sigkill_timeout", "PRTE_MCA_odls_base_sigkill_timeout"];
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kill_timeout_comes_from_the_environment() {
        let of = |variables: &[(&str, &str)]| {
            kill_timeout(&|name| {
                variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
            })
        };
        let rank = ("OMPI_COMM_WORLD_SIZE", "2");
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[("PMI_RANK", "0"), (TIMEOUT_VARIABLES[0], "9")]), None);
        assert_eq!(of(&[rank]), Some(Duration::from_secs(1)));
        assert_eq!(of(&[rank, (TIMEOUT_VARIABLES[0], "60")]), Some(Duration::from_secs(60)));
        assert_eq!(of(&[rank, (TIMEOUT_VARIABLES[1], "30")]), Some(Duration::from_secs(30)));
    }
}
