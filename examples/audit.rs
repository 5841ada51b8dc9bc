//! Replays a run: `cargo run --release --example audit -- runs/example`.

use std::process::ExitCode;

use neuroshard::job::{Error, RunAudit, RunAuditOptions};

fn main() -> Result<ExitCode, Error> {
    let dir = std::env::args().nth(1).unwrap_or_else(|| "runs/example".into());
    let audit = RunAudit::open(dir, RunAuditOptions::default())?;
    println!("replaying steps {:?}", audit.steps());
    let report = audit.replay()?;
    for claim in &report.claims {
        println!("{}: {:?}", claim.what, claim.result);
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
