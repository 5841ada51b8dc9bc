//! `neuroshard checkpoint diff`: what differs between two checkpoints.

use std::path::PathBuf;

use serde_json::json;

use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure, error_lines};
use crate::job::{CheckpointDiff, TensorDiff};

/// Arguments of `checkpoint diff`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A checkpoint or a run directory. For two runs, the latest step that both have is compared.
    a: PathBuf,
    /// The checkpoint or run directory to compare it with.
    b: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const AFTER_HELP: &str = "\
Example:
  neuroshard checkpoint diff runs/a runs/b

Exit codes, as with `diff`: 0 bitwise identical, 1 different, 2 cannot be compared.
Tensors are compared by the hashes in the checkpoints. Only those that differ are read.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let diff = match CheckpointDiff::new(&args.a, &args.b) {
        Ok(diff) => diff,
        Err(error) => {
            print_to_stderr(error_lines(&error));
            return Ok(CommandStatus::Unusable);
        }
    };
    if args.json {
        out.json(&to_json(&diff))?
    } else {
        print(&diff, out)?
    }
    Ok(if diff.is_equal() { CommandStatus::Done } else { CommandStatus::Failed })
}

fn print(diff: &CheckpointDiff, out: &mut Stdout) -> Result<(), Failure> {
    for (name, saved) in ["a", "b"].iter().zip(&diff.checkpoints) {
        let (manifest, path) = (saved.manifest(), saved.path().display());
        out.line(format_args!("{name}         {path}, step {}", manifest.progress.step))?;
        out.line(format_args!("          state {}", manifest.state_hash))?;
    }
    for (i, setting) in diff.settings.iter().enumerate() {
        out.line(format_args!("{:9} {setting}", if i == 0 { "settings" } else { "" }))?;
    }
    let all = diff.checkpoints[0].manifest().tensors.len();
    out.line(format_args!("tensors   {} of {all} differ", diff.tensors.len()))?;
    let width = diff.tensors.iter().map(|tensor| tensor.name.len()).max().unwrap_or(0);
    for tensor in &diff.tensors {
        out.line(format_args!("  {:width$}  {}", tensor.name, describe(tensor)))?;
    }
    let progress = diff.checkpoints.each_ref().map(|saved| &saved.manifest().progress);
    out.line(match diff.is_equal() {
        true => "equal     bitwise identical",
        false if !diff.tensors.is_empty() => "different",
        false if progress[0] != progress[1] => {
            "different only in the position: step, data or random numbers"
        }
        false => "different only in the settings",
    })
}

fn to_json(diff: &CheckpointDiff) -> serde_json::Value {
    let [a, b] = diff.checkpoints.each_ref().map(|saved| {
        let manifest = saved.manifest();
        json!({
            "path": saved.path(),
            "progress": manifest.progress,
            "state_hash": manifest.state_hash,
            "plan_hash": manifest.plan_hash,
        })
    });
    json!({
        "equal": diff.is_equal(),
        "a": a,
        "b": b,
        "settings": diff.settings,
        "tensors": diff.tensors,
    })
}

fn describe(tensor: &TensorDiff) -> String {
    let hashes = tensor.found.each_ref().map(|found| match found {
        Some((hash, _)) => hash.get(..12).unwrap_or(hash),
        None => "missing",
    });
    let hashes = format!("{} {}", hashes[0], hashes[1]);
    let shapes = tensor.found.each_ref().map(|found| found.as_ref().map(|(_, shape)| shape));
    match (&tensor.elements, shapes) {
        (Some(elements), _) => {
            let (count, of, largest) = (elements.count, elements.of, elements.largest);
            let rest = match elements.not_finite {
                0 => String::new(),
                n => format!(", {n} not finite"),
            };
            format!("{hashes}  {count} of {of} elements, by at most {largest:.3e}{rest}")
        }
        (None, [Some(a), Some(b)]) => format!("{hashes}  shape {a:?} and {b:?}"),
        (None, _) => hashes,
    }
}
