//! Verifies what a run claims to have computed by replaying part of it (Proof of Neural Work).
//!
//! Training is bitwise deterministic, so the state after a segment must equal the claimed one on
//! any device and any number of ranks. [`ReplayStart`] is a saved state that the receipts cover,
//! and [`replay`] continues from there.

mod error;
mod saved_states;
mod segments;

use std::fmt;
use std::ops::{ControlFlow, Range};

pub use error::Error;
use neuroshard_formats::checkpoint::StateRoots;
pub use saved_states::{FalseCheckpoint, SavedStates};
pub use segments::{
    ChosenSegments, ReplayStart, Segments, read_segment_receipts, segment_receipts_file,
};

use crate::{SegmentReceiptLog, StepOutcome, Trainer};

/// A replayed segment.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct SegmentAudit {
    /// Steps done before it.
    pub from: u64,
    /// Steps done at its end.
    pub to: u64,
    /// What differs from the receipt; empty if the segment matches.
    pub differences: Vec<Mismatch>,
}

/// What differs between a claim and its replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch {
    Weights,
    FirstMoments,
    SecondMoments,
    /// The step, seed, position in the data, or state of loss-spike skipping.
    Progress,
    /// The loss of the segment's last step.
    Loss,
    /// The number of tokens read.
    Tokens,
    /// A setting of a checkpoint, as described here.
    Setting(String),
    /// The tokenizer of a checkpoint is not that of the run's dataset.
    Tokenizer,
    /// The checkpoint cannot be read, for this reason.
    Unreadable(String),
}

impl Mismatch {
    /// The parts in which two states differ.
    pub fn between(a: &StateRoots, b: &StateRoots) -> Vec<Self> {
        let parts = [
            (Self::Weights, a.weights != b.weights),
            (Self::FirstMoments, a.first_moments != b.first_moments),
            (Self::SecondMoments, a.second_moments != b.second_moments),
            (Self::Progress, a.progress != b.progress),
        ];
        parts.into_iter().filter_map(|(part, differs)| differs.then_some(part)).collect()
    }

    /// The mismatches, separated by commas.
    pub fn list(all: &[Self]) -> String {
        all.iter().map(Self::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Weights => "weights",
            Self::FirstMoments => "first moments",
            Self::SecondMoments => "second moments",
            Self::Progress => "progress",
            Self::Loss => "loss",
            Self::Tokens => "tokens",
            Self::Tokenizer => "tokenizer",
            Self::Setting(text) | Self::Unreadable(text) => text,
        })
    }
}

impl serde::Serialize for Mismatch {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Replays `segments` with `trainer`, which holds the state before them. `run_step` computes each
/// step. Stops at the first segment that differs, or when `run_step` breaks. Collective.
///
/// The first result is for the starting state itself: a segment without steps.
pub fn replay<E: From<crate::Error>>(
    trainer: &mut Trainer,
    receipts: &SegmentReceiptLog,
    segments: Range<usize>,
    mut run_step: impl FnMut(&mut Trainer) -> Result<ControlFlow<(), StepOutcome>, E>,
) -> Result<Vec<SegmentAudit>, E> {
    let (from, claimed) = receipts.before(segments.start);
    let mut audits = vec![SegmentAudit { from, to: from, differences: Vec::new() }];
    let mut differences = Mismatch::between(&trainer.state_roots()?, &claimed);
    for segment in &receipts.segments[segments] {
        if !differences.is_empty() {
            break;
        }
        let from = trainer.steps_done();
        let mut loss = segment.loss;
        while trainer.steps_done() < segment.step {
            match run_step(trainer)? {
                ControlFlow::Continue(outcome) => loss = outcome.loss,
                ControlFlow::Break(()) => return Ok(audits),
            }
        }
        differences = Mismatch::between(&trainer.state_roots()?, &segment.state);
        if loss.to_bits() != segment.loss.to_bits() {
            differences.push(Mismatch::Loss);
        }
        if trainer.plan().tokens(segment.step) != segment.tokens {
            differences.push(Mismatch::Tokens);
        }
        audits.push(SegmentAudit { from, to: segment.step, differences: Vec::new() });
    }
    if let Some(last) = audits.last_mut() {
        last.differences = differences;
    }
    Ok(audits)
}
