//! The one stream of a node's events. Each has its severity and its only wording here.
//!
//! * `local`: the events that concern only this node. `states`: the changes of its states.
//! * `ledger`: the events that follow from a block. `log`: the recent ones, for other processes.

pub(super) mod ledger;
pub(crate) mod local;
pub(crate) mod log;
pub(crate) mod states;

use std::sync::Arc;

use local::LocalEvent;
use neuroshard_base::event::{Event, Level, Notice};
use neuroshard_base::units::format_si;
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_protocol::Amount;
use neuroshard_protocol::participant::CheckOutcome;
use serde::{Deserialize, Serialize};

use super::audits::ConvictionStatus;

/// Receives a node's events, on any of its threads.
pub type Report = Arc<dyn Fn(FederationEvent) + Send + Sync>;

/// What a node has learned. Members appear with their names, which they may have chosen themselves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum FederationEvent {
    /// `summary` is the round's [line](super::RoundStatus::line).
    RoundClosed { round: u64, summary: String },
    /// An update got at most a quarter of its weight. Only the outer step shows that, which can be
    /// several rounds later.
    DownWeighted { member: String, round: u64 },
    /// An update was malformed or began at other weights, so it has not counted.
    Refused { member: String, round: u64, why: String },
    /// A member has got a seat.
    Joined { member: String, is_volunteer: bool },
    /// An invited member has lost its grant.
    Removed { member: String, was_slashed: bool },
    /// A suspended member may train again.
    Reinstated { member: String },
    /// An amendment has given a member another key.
    KeyReplaced { member: String, key: String },
    /// The model has more parameters after `round`.
    Grown { round: u64, from: u64, to: u64 },
    /// Training resumes from the weights before round `to`.
    RolledBack { cancelled: u64, to: u64 },
    /// An amendment is in force by round `from`. `has_own_events` if others tell its effects.
    Amended { changes: String, from: u64, has_own_events: bool },
    /// The lottery has chosen an auditor for the span that begins with round `first`.
    Drawn { auditor: String, author: String, first: u64 },
    /// The auditor's replay has reproduced these rounds.
    Attested { auditor: String, author: String, first: u64, last: u64 },
    /// The auditor has not testified in time.
    Expired { auditor: String, author: String, first: u64 },
    /// The challenger's replay of `round` differs, which opens a dispute.
    Challenged { challenger: String, author: String, round: u64 },
    /// The author has answered with hashes of its computation.
    Answered { challenger: String, author: String, moves: usize },
    /// A challenger has selected these parts so far. `is_proven` if a fraud proof names them.
    Narrowed { author: String, narrowing: Vec<DisputedPart>, is_proven: bool },
    /// The challenger has published a fraud proof, which the nodes now check.
    ProofPublished { challenger: String, author: String, size_bytes: u64 },
    /// The validators have found it invalid.
    ProofRejected { challenger: String, author: String },
    /// A member has lost its deposit, and is suspended.
    Slashed(Box<ConvictionStatus>),
    /// The fraud proof of a slashing has arrived after that was reported.
    ProofArrived(Box<ConvictionStatus>),
    /// This host has checked a volunteer's span that ends with `round`.
    Checked { volunteer: String, round: u64, outcome: CheckOutcome, prize: Amount },
    /// Something that concerns only this node and its operator.
    Local(LocalEvent),
}

impl Event for FederationEvent {
    fn notice(&self) -> Notice {
        match self {
            Self::RoundClosed { summary, .. } => Notice::routine(summary),
            Self::DownWeighted { member, round } => Notice::warning(format!(
                "{member}'s update in round {round} was an outlier, and was down-weighted"
            )),
            Self::Refused { member, round, why } => {
                Notice::warning(format!("{member}'s update in round {round} was refused: {why}"))
            }
            // Volunteers come and go all the time.
            Self::Joined { member, is_volunteer } => Notice::new(
                if *is_volunteer { Level::Routine } else { Level::Success },
                format!("{member} has joined the federation"),
            ),
            Self::Removed { member, was_slashed: true } => {
                Notice::error(format!("{member} is removed by a vote"))
            }
            Self::Removed { member, .. } => Notice::info(format!("{member} is no longer a member")),
            Self::Reinstated { member } => {
                Notice::info(format!("{member} is reinstated by a vote"))
            }
            Self::KeyReplaced { member, key } => {
                Notice::info(format!("the key of {member} is now {key}"))
            }
            Self::Grown { round, from, to } => Notice::info(format!(
                "the model grows after round {round}, from {from} to {to} parameters"
            )),
            Self::RolledBack { cancelled, to } => Notice::info(format!(
                "rollback: round {cancelled} is cancelled; training resumes from the weights \
                 before round {to}"
            )),
            Self::Amended { changes, from, has_own_events } => Notice::new(
                if *has_own_events { Level::Routine } else { Level::Info },
                format!("amendment accepted: {changes} (in force by round {from})"),
            ),
            Self::Drawn { auditor, author, first } => {
                Notice::routine(format!("{auditor} will replay {author}'s work from round {first}"))
            }
            Self::Attested { auditor, author, first, last } => Notice::success(format!(
                "{auditor} replayed {author}'s {}: identical",
                describe_rounds(*first, *last)
            )),
            Self::Expired { auditor, author, first } => Notice::warning(format!(
                "{auditor} did not replay {author}'s work from round {first} in time"
            )),
            Self::Challenged { challenger, author, round } => Notice::error(format!(
                "{challenger} replayed {author}'s round {round} and reports a different result"
            )),
            Self::Answered { challenger, author, moves } => {
                Notice::routine(format!("move {moves}: {author} answers {challenger} with hashes"))
            }
            Self::Narrowed { author, narrowing, .. } => Notice {
                details: describe_narrowing(narrowing),
                ..Notice::info(format!("the dispute about {author}'s work narrows down to"))
            },
            Self::ProofPublished { challenger, author, size_bytes } => Notice::routine(format!(
                "{challenger} publishes a fraud proof of {} against {author}",
                format_si(*size_bytes as f64, "B")
            )),
            Self::ProofRejected { challenger, author } => Notice::success(format!(
                "{challenger}'s fraud proof is invalid, so it shows nothing against {author}"
            )),
            Self::Slashed(conviction) => conviction.notice(),
            Self::ProofArrived(conviction) => conviction
                .with_proof(Notice::info(format!("the proof against {} is here", conviction.name))),
            Self::Checked { volunteer, round, outcome, prize } => {
                describe_check(volunteer, *round, outcome, *prize)
            }
            Self::Local(event) => event.notice(),
        }
    }
}

impl FederationEvent {
    /// The member that it is about, if such events can occur in every round but are not routine.
    /// A view for people sums them up.
    pub fn recurs_for(&self) -> Option<&str> {
        match self {
            Self::DownWeighted { member, .. }
            | Self::Refused { member, .. }
            | Self::Attested { author: member, .. }
            | Self::Expired { auditor: member, .. } => Some(member),
            _ => None,
        }
    }

    /// Whether it happens all the time.
    pub(super) fn is_frequent(&self) -> bool {
        self.recurs_for().is_some() || self.notice().level == Level::Routine
    }
}

impl From<LocalEvent> for FederationEvent {
    fn from(event: LocalEvent) -> Self {
        Self::Local(event)
    }
}

fn describe_check(volunteer: &str, round: u64, outcome: &CheckOutcome, prize: Amount) -> Notice {
    let correct = format!("the update of {volunteer} in round {round} is correct");
    match outcome {
        CheckOutcome::Passed if prize.0 == 0 => Notice::routine(correct),
        CheckOutcome::Passed => Notice::routine(format!("{correct}, and wins {prize} NEURO")),
        CheckOutcome::Failed { round } => Notice::error(format!(
            "the host replayed round {round} of the volunteer {volunteer}, and it was false"
        ))
        .detail("the key is dismissed, but what it has published stays in the model"),
        CheckOutcome::Void(why) => Notice::warning(format!(
            "the host could not replay the update of {volunteer} in round {round}: {why}"
        ))
        .detail("nobody is paid or dismissed for it"),
    }
}

/// An arrow for each part to which a dispute has narrowed, from the stage down to the tile.
pub fn describe_narrowing(narrowing: &[DisputedPart]) -> Vec<String> {
    let describe = |DisputedPart { level, name, among }: &DisputedPart| {
        let noun = match level {
            TraceLevel::Stage => "stage",
            TraceLevel::Cell => "cell",
            TraceLevel::Operation => "operation",
            TraceLevel::Tile if *among == 1 => return None,
            TraceLevel::Tile => "tile",
        };
        Some(match among {
            1 => format!("→ {name} (the only {noun})"),
            _ => format!("→ {name} (1 of {among} {noun}s)"),
        })
    };
    narrowing.iter().filter_map(describe).collect()
}

/// Such as `round 2` or `rounds 2-5`.
pub fn describe_rounds(first: u64, last: u64) -> String {
    if first < last { format!("rounds {first}-{last}") } else { format!("round {first}") }
}
