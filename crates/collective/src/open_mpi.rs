//! The kill timeout of Open MPI's `mpirun`, which limits how long a stopped run has to save its
//! state.
//!
//! `mpirun` sends SIGCONT, SIGTERM and SIGKILL, separated by its kill timeout: one second by
//! default, which may be too short to write a checkpoint. It waits out the full timeout twice, even
//! if all ranks have exited, and also after any non-zero exit code.

use std::env;
use std::time::Duration;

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
