//! What a member's trainer reports.

use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::metrics::EvalRecord;
use neuroshard_protocol::participant::CheckResult;
use neuroshard_protocol::{Action, AuditFinding, DisputeId, SpanId};
use neuroshard_train::train::StopReasons;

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
