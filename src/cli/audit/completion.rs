//! `neuroshard audit FILE --model MODEL`: replays a completion from `neuroshard serve`.

use std::fs;
use std::io::Read;
use std::path::Path;

use neuroshard_serve::audit_completion;

use super::{Args, ReportPrinter};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::PathKind;

pub fn run(args: &Args, model: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let text = read(&args.path).map_err(|error| Failure::from(error).at(args.path.display()))?;
    let device = RunConfig::load(None, &args.overrides)?.device;
    let found = audit_completion(&args.path, &text, model, device)?;
    ReportPrinter::new(args.json, PathKind::Completion).finish(&found.report, found.details, out)
}

fn read(file: &Path) -> Result<String, std::io::Error> {
    if file != Path::new("-") {
        return fs::read_to_string(file);
    }
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    Ok(text)
}
