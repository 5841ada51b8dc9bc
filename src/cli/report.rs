//! `neuroshard report`: generates an HTML report of training runs.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_base::shell::quote;

use super::next::next_commands;
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::check_directory;
use crate::report;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directories of runs or of federation members, or directories that contain them.
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// The output file, a self-contained HTML page. An existing file is overwritten.
    #[arg(long, value_name = "FILE", default_value = "report.html")]
    out: PathBuf,
    /// Also plot the loss curves of all training runs to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// The page's title.
    #[arg(long, value_name = "TEXT", default_value = "NeuroShard report")]
    title: String,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    for dir in &args.dirs {
        check_directory(dir)?;
    }
    let html = report::render_html(&args.dirs, &args.title)?;
    if args.out.is_dir() {
        return Err(format!(
            "--out {} is a directory; name a file, such as {}",
            args.out.display(),
            quote(args.out.join("report.html"))
        )
        .into());
    }
    files::replace(&args.out, html.as_bytes())?;
    out.line(format_args!(
        "report       {} ({} kB)",
        args.out.display(),
        html.len().div_ceil(1000)
    ))?;
    if let Some(svg) = &args.svg {
        files::replace(svg, report::render_loss_svg(&args.dirs, &args.title)?.as_bytes())?;
        out.line(format_args!("picture      {}", svg.display()))?;
    }
    for what in report::diagnose(&args.dirs)?.iter().take(MAX_FINDINGS) {
        out.line(format_args!("warning      {what}"))?;
    }
    next_commands(out, &[("open it", format!("xdg-open {}", quote(&args.out)))])?;
    Ok(CommandStatus::Done)
}

/// The number of findings to print. The HTML page lists all of them.
const MAX_FINDINGS: usize = 10;
