//! Replays a random segment of a run: `cargo run --release --example audit -- runs/example`.

use std::process::ExitCode;

use neuroshard::job::{Error, RunAudit, RunAuditOptions};

fn main() -> Result<ExitCode, Error> {
    let dir = std::env::args().nth(1).unwrap_or_else(|| "runs/example".into());
    let audit = RunAudit::open(dir, RunAuditOptions::default())?;
    println!("replaying steps {:?}", audit.steps());
    let report = audit.replay()?;
    match &report.finding {
        None => println!("the replay is bitwise identical to the receipts"),
        Some(finding) => println!("the run differs: {finding}"),
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
