//! Generates and submits job scripts for a cluster scheduler.

mod slurm;

use std::io;
use std::process::ExitStatus;

pub use slurm::{SlurmJob, SlurmJobArray, render_script};

/// Why a job could not be written or submitted.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// An argument that is not allowed in a job script.
    #[error("{field}: `{value}` {why}")]
    InvalidArgument {
        field: &'static str,
        value: String,
        /// What is wrong with it, and what is allowed.
        why: String,
    },
    /// The scheduler's program could not be started.
    #[error(
        "cannot start sbatch: run this on a login node of the cluster, or use --dry-run and \
         submit the script there"
    )]
    NoScheduler { source: io::Error },
    /// The scheduler rejected the job.
    #[error("sbatch rejected the job ({status}): {message}")]
    Rejected { status: ExitStatus, message: String },
    /// The communication with the scheduler failed.
    #[error("cannot communicate with sbatch")]
    Io(#[from] io::Error),
}

/// Submits `script`. Returns the scheduler's number for the job.
pub fn submit(script: &str) -> Result<String, Error> {
    use std::io::Write;
    use std::process::{Command, Stdio};
    let mut sbatch = Command::new("sbatch")
        .arg("--parsable")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|source| Error::NoScheduler { source })?;
    if let Some(mut stdin) = sbatch.stdin.take() {
        stdin.write_all(script.as_bytes())?;
    }
    let output = sbatch.wait_with_output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if !output.status.success() {
        return Err(Error::Rejected { status: output.status, message: text(&output.stderr) });
    }
    // `JOB` or `JOB;CLUSTER`.
    let stdout = text(&output.stdout);
    Ok(stdout.split(';').next().unwrap_or_default().to_owned())
}
