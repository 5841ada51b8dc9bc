//! What a member's trainer reports.

use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Notice;
use neuroshard_base::metrics::EvalRecord;
use neuroshard_base::units::format_duration;
use neuroshard_protocol::participant::{CheckOutcome, CheckResult};
use neuroshard_protocol::{Action, AuditFinding, DisputeId, SpanId};
use neuroshard_train::StopReasons;

/// Why a member's trainer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEnding {
    /// The run is over, or this is an auditor, and no audit or dispute is left.
    Finished,
    /// A stop was requested.
    Stopped(StopReasons),
    /// It has had nothing to do for too long.
    Idle,
    /// The member has left the federation or was removed.
    NoMember,
}

/// Progress of a member's trainer.
#[derive(Clone, Debug, PartialEq)]
pub enum TrainingEvent {
    SpanStarted {
        /// The member that trains.
        member: PeerId,
        /// Its first round.
        round: u64,
        /// The inner steps of the run before it.
        step: u64,
        /// How long it took to reach its outer state and to set up the trainer.
        loading: Duration,
    },
    /// A round for which this trainer has published an update is closed.
    Round(RoundReport),
    /// The steps taken for this round were wasted, usually because it closed without them.
    Abandoned(u64),
    /// This round has closed, and its update was published to count late in the next one.
    Late(u64),
    /// Other members support another outer state before this round, so the trainer reloads its own.
    Reloading(u64),
    /// The ledger would refuse a new span for this reason, so the trainer waits. Not repeated until
    /// a span has begun.
    SpanRefused(String),
    /// A private member withholds its update for this round, because it may have released
    /// another one before.
    LeftOut(u64),
    /// A private member has used up its privacy budget, and only audits from now on.
    BudgetSpent,
    /// The model is larger than in the previous span.
    Grown {
        /// Its new number of parameters.
        parameters: u64,
    },
    /// A rollback has restored a smaller model.
    Shrunk {
        /// Its new number of parameters.
        parameters: u64,
    },
    /// The held-out loss of the outer weights. The record's step is the round that follows them.
    Evaluated(EvalRecord),
    /// The trainer has had nothing to do for this long. Repeated with backoff.
    Waiting(Duration),
    /// A self-check has found this hardware fault. The trainer discards what it was computing.
    HardwareFault(String),
    /// A replay continues from a checkpoint after this many inner steps of the run.
    ReplayResumed(u64),
    /// An audit is over.
    Audited {
        span: SpanId,
        /// The round after its last.
        end: u64,
        /// The result, or `None` if the span could not be replayed.
        finding: Option<AuditFinding>,
        time: Duration,
    },
    /// A host's check of a volunteer is over.
    Checked(CheckResult),
    /// The member has taken its turn in a dispute.
    Moved {
        dispute: DisputeId,
        /// Its move, or `None` if that could not be computed.
        action: Option<Action>,
        time: Duration,
    },
    /// The last event, unless the trainer fails.
    Ended {
        /// The time for all its own steps and updates, including those of unfinished rounds.
        training: Duration,
        /// The round that is still open with an update from this process.
        published: Option<u64>,
    },
}

/// A member's part in a round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RoundReport {
    pub round: u64,
    /// The inner steps of the run up to its update.
    pub step: u64,
    /// The mean loss of its steps in nats; `None` for a private member.
    pub loss: Option<f64>,
    /// Batches per inner step.
    pub batches: u16,
    /// The time in its inner steps.
    pub computed: Duration,
    /// The idle time until it closed.
    pub waited: Duration,
    /// Whether it closed with this update.
    pub is_accepted: bool,
}

impl TrainingEvent {
    /// Its severity and its wording. Only the node knows the `name` of every member.
    pub fn notice(&self, name: &dyn Fn(&PeerId) -> String) -> Notice {
        match self {
            Self::SpanStarted { member, round, step, .. } => Notice::routine(format!(
                "training for {} from step {step}: a span begins at round {round}",
                name(member)
            )),
            Self::Round(report) => report.notice(),
            Self::Abandoned(round) => {
                Notice::routine(format!("round {round}: not needed, as it ended without this work"))
            }
            Self::Late(round) => Notice::routine(format!(
                "round {round}: late, but its update can count in the next round"
            )),
            Self::Reloading(round) => Notice::warning(format!(
                "round {round}: other members name another outer state; reloading it"
            )),
            Self::SpanRefused(reason) => Notice::warning(format!("cannot start a span: {reason}")),
            Self::LeftOut(round) => Notice::warning(format!(
                "round {round}: left out, because another update may have been released for it, \
                 and the privacy budget covers only one"
            )),
            Self::BudgetSpent => Notice::warning("the privacy budget is spent; only audits remain"),
            Self::Grown { parameters } => {
                Notice::routine(format!("the model has grown to {parameters} parameters"))
            }
            Self::Shrunk { parameters } => Notice::routine(format!(
                "a rollback has restored the model with {parameters} parameters"
            )),
            Self::Evaluated(record) => {
                let text = format!("held-out loss {:.4} after {} rounds", record.loss, record.step);
                Notice::routine(text).detail(format!("{:.1} s", record.seconds()))
            }
            Self::Waiting(time) => {
                Notice::routine(format!("waiting for {}", format_duration(time.as_secs_f64())))
            }
            Self::HardwareFault(fault) => Notice::warning(format!(
                "{fault}; the unfinished work is discarded and computed again"
            )),
            Self::ReplayResumed(step) => {
                Notice::routine(format!("resuming a replay after step {step}"))
            }
            Self::Audited { span, end, finding, time } => {
                let notice = match finding {
                    Some(AuditFinding::Correct) => Notice::routine("correct"),
                    Some(AuditFinding::Differs { round, .. }) => differs(*round),
                    None => Notice::warning(NOT_REPLAYED),
                };
                result_of(&format!("audit of {}", describe_span(span, *end, name)), notice, *time)
            }
            Self::Checked(CheckResult { span, end, outcome, time }) => {
                let notice = match outcome {
                    CheckOutcome::Passed => Notice::routine("correct"),
                    CheckOutcome::Failed { round } => differs(*round),
                    CheckOutcome::Void(_) => Notice::routine(NOT_REPLAYED),
                };
                result_of(&format!("check of {}", describe_span(span, *end, name)), notice, *time)
            }
            Self::Moved { dispute: DisputeId { span, challenger, .. }, action, time } => {
                let parties = format!("{} with {}", name(challenger), name(&span.author));
                let task = format!("dispute of {parties}, from round {}", span.first);
                result_of(&task, move_notice(action.as_ref()), *time)
            }
            Self::Ended { published: Some(round), .. } => {
                Notice::routine(format!("round {round}: published; it has not closed yet"))
            }
            Self::Ended { published: None, .. } => Notice::routine("ended, with no update pending"),
        }
    }
}

impl RoundReport {
    fn notice(&self) -> Notice {
        let Self { round, step, batches, .. } = self;
        let loss = self.loss.map_or("private".to_owned(), |loss| format!("loss {loss:.4}"));
        let mut text = format!(
            "round {round}: step {step}, {loss}, computed {:.1} s, waited {:.1} s",
            self.computed.as_secs_f64(),
            self.waited.as_secs_f64()
        );
        if *batches > 1 {
            text += &format!(", {batches} batches per step");
        }
        if !self.is_accepted {
            text +=
                "; its update did not count in this round, but a late one can count in the next";
        }
        Notice::routine(text)
    }
}

fn describe_span(span: &SpanId, end: u64, name: &dyn Fn(&PeerId) -> String) -> String {
    format!("{}, rounds {} to {}", name(&span.author), span.first, end.saturating_sub(1))
}

/// It is routine here, because the node reports the challenge or the dismissal that follows.
fn differs(round: u64) -> Notice {
    Notice::routine(format!("round {round} DIFFERS"))
}

fn move_notice(action: Option<&Action>) -> Notice {
    match action {
        Some(Action::Answer(hashes)) => {
            Notice::routine(format!("answered with {} hashes", hashes.len()))
        }
        Some(Action::Select(index)) => Notice::routine(format!("selected hash {index}")),
        Some(Action::Prove(proof)) => {
            Notice::routine(format!("wrote a proof of {} bytes", proof.size_bytes))
        }
        Some(Action::Concede) => {
            Notice::warning("conceded, because its replay contradicts its claim")
        }
        None => Notice::warning("the move could not be computed"),
    }
}

/// Adds to a `result` the `task` that has led to it, and how long that took.
fn result_of(task: &str, result: Notice, time: Duration) -> Notice {
    Notice::new(result.level, format!("{task}: {}; {:.1} s", result.text, time.as_secs_f64()))
}

const NOT_REPLAYED: &str = "it could not be replayed";
