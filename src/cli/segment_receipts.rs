//! `neuroshard audit receipts verify`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_train::run_audit::{CheckpointStatus, Mismatch, SavedStates, read_segment_receipts};
use neuroshard_train::train::{Parent, SegmentReceiptLog};

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check everything that needs no replay: that the receipt log is hash-linked, and that the
    /// run's checkpoints hold the claimed states. Reads every checkpoint in full.
    Verify {
        /// Run directory, or its `receipts.jsonl`.
        #[arg(value_name = "RUN")]
        run: PathBuf,
        /// The published last hash of the receipt log.
        #[arg(long, value_name = "HASH")]
        chain: Option<Hash>,
    },
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Verify { run, chain } => verify(run, &read_segment_receipts(run, *chain)?, out),
    }
}

/// Describes the steps before the first receipt, if there are any.
pub fn uncovered(receipts: &SegmentReceiptLog) -> Option<String> {
    let head = &receipts.head;
    match (Parent::from_settings(&head.plan), head.step) {
        (Some(parent), _) => Some(format!(
            "another run, up to step {}, which these receipts do not prove; its state was {}",
            head.step, parent.state
        )),
        (None, 0) => None,
        (None, step) => Some(format!("{step} steps that have no receipts")),
    }
}

fn verify(
    run: &Path,
    receipts: &SegmentReceiptLog,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let segments = receipts.segments.len();
    let first = receipts.head.step + 1;
    let last = receipts.before(segments).0;
    let all = receipts.head.plan.get("train.steps").map_or("?", String::as_str);
    out.line(format_args!("intact: {segments} segments, steps {first} to {last} of {all}"))?;
    if let Some(before) = uncovered(receipts) {
        out.line(format_args!("before {before}"))?;
    }
    out.line(format_args!("chain  {}", receipts.chain()))?;
    let mut status = CommandStatus::Done;
    for (path, found) in SavedStates::list(&RunDir::new(run).checkpoints())?.verify(receipts) {
        let (is_fine, text) = match found {
            CheckpointStatus::Matches => (true, "the state of the receipts".to_owned()),
            CheckpointStatus::InsideSegment { is_latest: false } => (true, INSIDE.to_owned()),
            CheckpointStatus::InsideSegment { .. } => (false, format!("NOT CHECKED: {INSIDE}")),
            CheckpointStatus::AfterLastReceipt => (false, "NOT in the receipts".to_owned()),
            CheckpointStatus::Damaged(error) => (false, format!("DAMAGED: {error}")),
            CheckpointStatus::Differs(parts) => {
                (false, format!("NOT the state of the receipts: {}", Mismatch::list(&parts)))
            }
        };
        out.line(format_args!("{}: {text}", path.display()))?;
        if !is_fine {
            status = CommandStatus::Failed;
        }
    }
    Ok(status)
}

const INSIDE: &str = "between two receipts; `neuroshard audit --step` with its step checks it";
