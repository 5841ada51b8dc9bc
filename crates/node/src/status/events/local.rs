//! The events that concern only one node and its operator.

use neuroshard_base::event::{Event, Notice};
use neuroshard_base::naming::named;
use neuroshard_base::units::format_si;
use neuroshard_diloco::history::BundleState;
use neuroshard_protocol::{Amount, Offence};
use serde::{Deserialize, Serialize};

use super::states::StateChange;
use crate::Error;

/// What has happened to this node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum LocalEvent {
    /// One of the states in its status has changed, or a problem has lasted.
    State(StateChange),
    /// A validator has started without the record of its votes.
    FilesLost,
    /// It can no longer contradict a lost vote.
    VotesAgain { height: u64 },
    /// It has adopted a later ledger, without the blocks in between.
    LedgerSynced { from: u64, to: u64, is_archive: bool },
    /// It is still fetching a dataset or an initial model. `needs_copy` if nobody may have it.
    FetchingBundle { name: String, state: BundleState, needs_copy: bool },
    /// It has all of it.
    BundleVerified { name: String },
    /// It is fetching the snapshot before `round`.
    FetchingSnapshot { round: u64, missing_bytes: u64 },
    /// It has all of it.
    SnapshotSynced { round: u64 },
    /// Its outer state before `round` differs from the ledger's.
    WrongOuterState { round: u64 },
    /// The coded steps of a volunteer's host have led to other weights than the ledger's.
    WrongSteps { first: u64, last: u64 },
    /// That has happened again, so the volunteer waits.
    StepsPaused { minutes: u64 },
    /// The host has no usable coded step.
    StepMissing { round: u64, why: String },
    /// It has checked a fraud proof: what that shows, or why it is invalid.
    ProofChecked { challenger: String, holds: bool, finding: String },
    /// This host pays a volunteer.
    Paying { volunteer: String, amount: Amount },
    /// This member was slashed, for the `slashings`-th time.
    Suspended { offence: Offence, slashings: usize },
    /// Its membership has ended, but the validators may still need its last block.
    HandingOver,
    /// Its membership has ended after a slashing.
    Expelled { offence: Offence, round: u64 },
    /// It has ended without one.
    Left,
}

impl Event for LocalEvent {
    fn notice(&self) -> Notice {
        match self {
            Self::State(change) => change.notice(),
            Self::FilesLost => Notice::warning(
                "this directory has a key, but no record of what it signed: the node abstains \
                 until the others have committed a few blocks",
            )
            .detail(format!(
                "if they cannot without its vote, let it catch up, and use {}",
                named("vote_at_once")
            ))
            .detail("contradicting a lost vote is slashed"),
            Self::VotesAgain { height } => {
                Notice::info(format!("this node stops abstaining at block {height}"))
            }
            Self::LedgerSynced { from, to, is_archive } => {
                let text = format!("synced the ledger from block {from} to {to}");
                match is_archive {
                    true => Notice::warning(text)
                        .detail("the archive has a gap: no member has sent the blocks in between"),
                    false => Notice::info(text),
                }
            }
            Self::FetchingBundle { name, state, needs_copy } => {
                let notice = Notice::info(format!("fetching {name}: {state}"));
                match needs_copy {
                    true => notice.detail(format!(
                        "a member with a copy must start with {}",
                        named("data.dir").with("DIR")
                    )),
                    false => notice,
                }
            }
            Self::BundleVerified { name } => Notice::info(format!("this node has verified {name}")),
            // The status line shows the progress.
            Self::FetchingSnapshot { round, missing_bytes } => Notice::routine(format!(
                "fetching the weights before round {round}: {} to go",
                format_si(*missing_bytes as f64, "B")
            )),
            Self::SnapshotSynced { round } => {
                Notice::routine(format!("synced the weights before round {round}"))
            }
            Self::WrongOuterState { round } => Notice::warning(format!(
                "this node's outer state before round {round} is not the agreed one; reloading"
            )),
            Self::WrongSteps { first, last } => Notice::warning(format!(
                "the host's steps for rounds {first} to {last} do not lead to the agreed weights; \
                 this volunteer fetches those instead"
            )),
            Self::StepsPaused { minutes } => Notice::warning(
                "the weights have contradicted the ledger again: the host serves false steps, or \
                 this machine's memory is faulty",
            )
            .detail(format!("to save traffic, the next attempt is in {minutes} min"))
            .detail("if this goes on, tell the host"),
            Self::StepMissing { round, why } => Notice::info(format!(
                "the host {why} for round {round}; this volunteer continues from a later snapshot"
            )),
            Self::ProofChecked { challenger, holds, finding } => Notice::routine(format!(
                "this node finds that {challenger}'s fraud proof {}: {finding}",
                if *holds { "holds" } else { "is invalid" }
            )),
            Self::Paying { volunteer, amount } => {
                Notice::routine(format!("paying {amount} NEURO to {volunteer}"))
            }
            Self::Suspended { offence, slashings } => explain_own_slashing(*offence, *slashings),
            Self::HandingOver => Notice::info(
                "this node's membership has ended; it keeps running until all remaining validators \
                 have its last block, without which they could halt",
            )
            .detail("if one is gone for good, stop this node once the others decide blocks"),
            &Self::Expelled { offence, round } => Notice::error(Error::Removed { offence, round }),
            Self::Left => Notice::info(
                "this member has left the federation, and the rest of its deposit was paid to its \
                 owner",
            ),
        }
    }
}

/// What follows for a slashed member, and what its operator should look into.
fn explain_own_slashing(offence: Offence, slashings: usize) -> Notice {
    let sanction = match (offence, slashings) {
        (Offence::Conceded, 1) => {
            "the validators' nodes reinstate it this once; another slashing ends its membership"
        }
        (Offence::TimedOut, _) => {
            "it stays suspended until the validators' operators vote for `federation propose \
             --reinstate NAME` or `--remove NAME`"
        }
        _ => "the validators' nodes now back its removal",
    };
    let suspect = match offence {
        Offence::Conceded => {
            "its own replay contradicted its receipt, so suspect faulty hardware: test the \
             trainer's GPUs and memory before it trains again"
        }
        Offence::FalseTraining | Offence::FalseUpdate | Offence::FalseChallenge => {
            "test the trainer's hardware, and check that it runs an unmodified release"
        }
        Offence::DoubleVote => {
            "find out whether another node has its key, or its files were restored from a backup"
        }
        Offence::TimedOut => "a dispute needs a running trainer or auditor job",
    };
    Notice::error(format!("this member was slashed and suspended: {offence}"))
        .detail(sanction)
        .detail(suspect)
}
