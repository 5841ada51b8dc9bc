//! `neuroshard audit RUN --dispute`: says how a turn has ended, and whose turn is next.

use std::path::Path;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::dispute::SegmentOutcome;
use crate::job::command_line;

/// Prints the outcome, which only rank 0 has. The status is a failure once a machine is at fault.
pub fn print(
    outcome: Option<SegmentOutcome>,
    file: &Path,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let Some(outcome) = outcome else { return Ok(CommandStatus::Done) };
    let file = file.display().to_string();
    let pass_to = |who| format!("it is the {who} machine's turn: run this command there on {file}");
    let (text, status) = match outcome {
        SegmentOutcome::Answered => {
            (format!("answered   {}", pass_to("second")), CommandStatus::Done)
        }
        SegmentOutcome::Selected => {
            (format!("selected   {}", pass_to("first")), CommandStatus::Done)
        }
        SegmentOutcome::Agreed => {
            ("equal      both machines compute the same states".into(), CommandStatus::Done)
        }
        SegmentOutcome::Proved(fault) => {
            let verify = command_line(["audit", "verify", &file]);
            (format!("PROVED     {fault}\ncheck it   {verify}"), CommandStatus::Failed)
        }
        SegmentOutcome::Refuted => (REFUTED.into(), CommandStatus::Failed),
        SegmentOutcome::Inconsistent => (INCONSISTENT.into(), CommandStatus::Failed),
    };
    out.line(text)?;
    Ok(status)
}

const REFUTED: &str = "\
REFUTED    the first machine's result is correct, so this machine has miscomputed it; to get a
           proof of that, begin a new file on this machine";
const INCONSISTENT: &str = "\
UNSTABLE   this replay contradicts the earlier moves of its side. Unless it was the other machine's
           turn, this one does not repeat its own results: check its memory and its device";
