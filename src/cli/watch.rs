//! `neuroshard watch`: a live terminal dashboard for a run.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::check_directory;
use crate::watch;
use crate::watch::RunMonitor;

/// Arguments of `watch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The run directory (run.dir of `train`), or the directory of a federation member.
    #[arg(value_name = "RUN")]
    dir: PathBuf,
    /// Print one plain-text snapshot and exit, for pipes and logs.
    #[arg(long)]
    once: bool,
    /// Width of the --once output, in columns.
    #[arg(long, value_name = "N", default_value_t = 100, requires = "once")]
    width: u16,
    /// Height of the --once output, in lines.
    #[arg(long, value_name = "N", default_value_t = 32, requires = "once")]
    height: u16,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    check_directory(&args.dir)?;
    let mut monitor = RunMonitor::open(&args.dir)?;
    if !args.once {
        watch::run_live(&mut monitor)?;
        return Ok(CommandStatus::Done);
    }
    // The load of a host can only be measured over some time.
    sleep(GLANCE);
    monitor.refresh()?;
    out.print(&watch::render_text(&monitor, args.width, args.height))?;
    Ok(CommandStatus::Done)
}

const GLANCE: Duration = Duration::from_millis(200);
