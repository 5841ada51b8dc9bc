//! Generates and submits job scripts for a cluster scheduler.

mod slurm;

use std::io;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};

pub use slurm::{SlurmJob, SlurmJobArray, render_script};

/// Submits `script`. Returns the scheduler's number for the job.
pub fn submit(script: &str) -> Result<String, Diagnostic> {
    use std::io::Write;
    use std::process::{Command, Stdio};
    let mut sbatch = Command::new("sbatch")
        .arg("--parsable")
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
        stdin.write_all(script.as_bytes()).map_err(failed)?;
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
    Ok(stdout.split(';').next().unwrap_or_default().to_owned())
}
