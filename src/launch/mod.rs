//! Generates and submits job scripts for a cluster scheduler.

mod options;
mod slurm;

use std::ffi::OsString;
use std::{env, io};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};

pub use options::SbatchOption;
pub use slurm::{SlurmJob, SlurmJobArray, render_script};

/// Submits `job`. Returns the scheduler's number for it.
pub fn submit(job: &SlurmJob) -> Result<String, Diagnostic> {
    use std::io::Write;
    use std::process::{Command, Stdio};
    let script = render_script(job)?;
    let mut sbatch = Command::new("sbatch");
    for name in variables_of_enclosing_job() {
        sbatch.env_remove(name);
    }
    let mut sbatch = sbatch
        .arg("--parsable")
        // A site's SBATCH_* variables would override the same options in the script.
        .args(slurm::sbatch_options(job)?.iter().map(ToString::to_string))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| {
            error.diagnose().context("cannot start sbatch").with_remedy(
                "run this on a login node of the cluster, or use --dry-run and submit the script \
                 there",
            )
        })?;
    let failed = |error: io::Error| error.diagnose().context("cannot communicate with sbatch");
    if let Some(mut stdin) = sbatch.stdin.take() {
        // sbatch exits without reading if it rejects an option, and then says why.
        _ = stdin.write_all(script.as_bytes());
    }
    let output = sbatch.wait_with_output().map_err(failed)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if !output.status.success() {
        return Err(Diagnostic::new(format!(
            "sbatch rejected the job ({}): {}",
            output.status,
            text(&output.stderr)
        )));
    }
    // `JOB` or `JOB;CLUSTER`.
    let stdout = text(&output.stdout);
    if stdout.is_empty() {
        return Err(Diagnostic::new(format!("sbatch named no job: {}", text(&output.stderr))));
    }
    Ok(stdout.split(';').next().unwrap_or_default().to_owned())
}

/// Inside a job, such as an interactive one, Slurm's variables describe that job. sbatch would copy
/// them into the new one, whose script cannot tell all of them from its own.
fn variables_of_enclosing_job() -> impl Iterator<Item = OsString> {
    let is_in_job = env::var_os("SLURM_JOB_ID").is_some();
    env::vars_os().map(|(name, _)| name).filter(move |name| {
        let name = name.to_string_lossy();
        is_in_job
            && name.starts_with("SLURM_")
            && !SITE_VARIABLES.iter().any(|start| name.starts_with(start))
    })
}

/// The beginnings of the variables that say how to reach the controller and to use the network.
const SITE_VARIABLES: [&str; 4] =
    ["SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT", "SLURM_PMIX_DIRECT"];
