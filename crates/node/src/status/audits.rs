//! The part of a node's status about spans, audits, disputes and convictions.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::event::{Event, Level, Notice};
use neuroshard_base::shell::quote;
use neuroshard_base::units::format_duration;
use neuroshard_diloco::dispute::DisputedPart;
use neuroshard_protocol::participant::Orders;
use neuroshard_protocol::{
    Amount, AuditState, Conviction, DisputeRecord, Ledger, MOVE_TICKS, Offence, Seat, SpanId,
    SpanPhase, Window,
};
use serde::{Deserialize, Serialize};

use super::short_id;

/// The state of all audits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditsStatus {
    /// Spans that their authors can still extend.
    pub running_spans: usize,
    /// Spans that have ended, but have not settled yet.
    pub ended_spans: usize,
    /// The spans that are being audited, oldest first.
    pub open: Vec<OpenAudit>,
    /// The replays that wait for this member's trainer, for audits and disputes.
    pub own_pending: usize,
    /// Those of them that are moves in disputes, so that this member's clock is running.
    pub due_moves: usize,
    /// While a span of this member can still be challenged: the least time for an answer.
    pub answer_seconds: Option<u64>,
    /// The longest time from the end of a span until it settles, unless it is audited.
    pub settle_seconds: u64,
    /// Replays that have reproduced a span, as far as this node has seen them.
    pub attestations: u64,
}

/// A span with an open draw or a dispute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAudit {
    pub span: SpanId,
    /// The round after its last.
    pub end: u64,
    /// The members that have drawn it and not testified yet.
    pub replaying: Vec<PeerId>,
    /// The members whose replay has reproduced it.
    pub attesting: Vec<PeerId>,
    /// The members whose replay differs.
    pub challenging: Vec<PeerId>,
    /// The open disputes with them.
    pub disputes: Vec<OpenDispute>,
}

/// A dispute between the author of a span and a challenger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenDispute {
    pub challenger: PeerId,
    /// The moves of both parties so far.
    pub moves: usize,
    /// The party that is to move, or `None` while a fraud proof awaits its verdict.
    pub turn: Option<PeerId>,
    /// The least time that is left for the next move.
    pub seconds_left: u64,
}

/// A member's conviction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvictionStatus {
    pub id: PeerId,
    /// Its seat, which outlasts its key.
    pub seat: Seat,
    pub name: String,
    /// The name of the other party in the dispute that it has lost. `None` for a double vote, or if
    /// this node has missed the dispute.
    pub caught_by: Option<String>,
    /// The round that it is about.
    pub round: u64,
    pub offence: Offence,
    /// Whether its own work was in dispute then. `None` if this node has not seen that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_challenged: Option<bool>,
    /// The deposit that it has forfeited.
    pub lost: Amount,
    /// The hash of the fraud proof on which it rests, if any.
    pub proof_hash: Option<Hash>,
    /// That proof, once this node has it.
    pub proof: Option<KeptProof>,
}

/// The fraud proof of a conviction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptProof {
    /// Its file on the node's host.
    pub path: String,
    /// What it shows, in one sentence.
    pub finding: String,
    /// Where the fraud is, from the stage down to the tile.
    pub narrowing: Vec<DisputedPart>,
}

impl ConvictionStatus {
    /// Without its proof, which this node may get later.
    pub(super) fn new(conviction: &Conviction, name: String) -> Self {
        let Conviction { member: id, seat, round, offence, proof, forfeited, .. } = *conviction;
        let lost = Amount(forfeited);
        let proof_hash = proof.map(|proof| proof.hash);
        Self {
            id,
            seat,
            name,
            caught_by: None,
            round,
            offence,
            was_challenged: None,
            lost,
            proof_hash,
            proof: None,
        }
    }

    /// Whether a fraud proof or a concession shows that its update for `round` is false.
    pub fn proves_round_false(&self) -> bool {
        self.offence.proves_update_false()
    }

    /// Whether it rests on a fraud proof. Any other conviction can hit an honest member.
    #[doc(hidden)]
    pub fn is_fraud(&self) -> bool {
        matches!(self.offence, Offence::FalseTraining | Offence::FalseUpdate)
    }

    /// Whether both describe the same conviction, whatever else this node has learned about it.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let identity = |it: &Self| (it.seat, it.round, it.offence, it.lost);
        identity(self) == identity(other)
    }

    /// Adds what its proof shows, and the command that checks that.
    pub(super) fn with_proof(&self, notice: Notice) -> Notice {
        let Some(proof) = &self.proof else { return notice };
        let command = format!("neuroshard verify {}", quote(&proof.path));
        notice.detail(&proof.finding).suggest("check it yourself", command)
    }
}

impl Event for ConvictionStatus {
    fn notice(&self) -> Notice {
        let Self { name, round, .. } = self;
        let other = self.caught_by.as_deref().unwrap_or("another member");
        let (level, text, cause) = match self.offence {
            Offence::FalseTraining | Offence::FalseUpdate => (
                Level::Error,
                format!("{name} was caught cheating in round {round}"),
                format!("{other} replayed that work, and proved it false"),
            ),
            Offence::FalseChallenge => (
                Level::Error,
                format!("{name} made an accusation about round {round} that it could not prove"),
                format!("{name} had challenged the work of {other}, and lost the dispute"),
            ),
            Offence::DoubleVote => (
                Level::Error,
                format!("{name} signed two conflicting votes during round {round}"),
                format!("{name} may have run two nodes with one key; this is not about training"),
            ),
            // An honest member can do these.
            Offence::Conceded => (
                Level::Warning,
                format!("{name} admitted a wrong result in round {round}"),
                format!("{other} got a different result, which faulty hardware can cause"),
            ),
            Offence::TimedOut => (
                Level::Warning,
                format!("{name} ran out of time in a dispute about round {round}"),
                format!(
                    "{name} did not answer {other}, which does not show who was right: a trainer \
                     that is offline misses its moves too"
                ),
            ),
        };
        // Most members choose their own names, so only the key says who it was.
        let loss = if self.lost.0 > 0 { ", and lost its deposit" } else { "" };
        let sanction = format!("{name} (key {}) was suspended{loss}", short_id(&self.id));
        self.with_proof(Notice::new(level, text).detail(cause)).detail(sanction)
    }
}

impl OpenAudit {
    /// The spans of a ledger that are being audited, oldest first.
    #[doc(hidden)]
    pub fn all(ledger: &Ledger) -> Vec<Self> {
        let member = |seat: &Seat| Some(ledger.members().get(*seat)?.key);
        let open = ledger.spans().iter().filter(|(_, span)| span.open_draws().next().is_some());
        let audits = open.map(|(span, record)| {
            let auditors = |is_so: fn(&AuditState) -> bool| {
                let audits = record.audits.iter().filter(|(_, audit)| is_so(audit));
                audits.filter_map(|(seat, _)| member(seat)).collect()
            };
            Self {
                span: *span,
                end: record.end,
                replaying: auditors(|audit| matches!(audit, AuditState::Replaying { .. })),
                attesting: auditors(|audit| *audit == AuditState::Attested),
                challenging: auditors(|audit| audit.dispute().is_some()),
                disputes: record.disputes().map(|(_, it)| OpenDispute::new(ledger, it)).collect(),
            }
        });
        audits.collect()
    }

    /// Describes its state. `name` gives the names of members.
    pub fn state(&self, name: impl Fn(&PeerId) -> String) -> String {
        let parts = [
            ("challenged by", &self.challenging),
            ("attested by", &self.attesting),
            ("drawn by", &self.replaying),
        ];
        let parts = parts.into_iter().filter(|(_, members)| !members.is_empty());
        let parts = parts.map(|(what, members)| {
            format!("{what} {}", members.iter().map(&name).collect::<Vec<_>>().join(", "))
        });
        let disputes = self.disputes.iter().map(|dispute| dispute.state(&name));
        parts.chain(disputes).collect::<Vec<_>>().join("; ")
    }
}

impl OpenDispute {
    fn new(ledger: &Ledger, record: &DisputeRecord) -> Self {
        let party = record.mover();
        let tick = Window::Audit.tick(ledger.rules());
        let seat = ledger.spans().party_seat(&record.id, party).filter(|_| record.proof.is_none());
        // The current tick may be almost over.
        let ticks = record.ticks_left(party).saturating_sub(1);
        Self {
            challenger: record.id.challenger,
            moves: record.moves(),
            turn: seat.and_then(|seat| Some(ledger.members().get(seat)?.key)),
            seconds_left: tick.saturating_mul(ticks).as_secs(),
        }
    }

    fn state(&self, name: impl Fn(&PeerId) -> String) -> String {
        let left = format_duration(self.seconds_left as f64);
        let state = match &self.turn {
            Some(party) => format!("move {} is {}'s, within {left}", self.moves + 1, name(party)),
            None => format!("a fraud proof after {} moves awaits its verdict", self.moves),
        };
        format!("dispute with {}: {state}", name(&self.challenger))
    }
}

impl AuditsStatus {
    /// Updates the spans from the ledger.
    pub(super) fn follow(&mut self, ledger: &Ledger, own: Seat, orders: &Orders) {
        self.own_pending = orders.audits.len();
        self.due_moves = orders.audits.iter().filter(|it| it.dispute.is_some()).count();
        let spans = ledger.spans();
        self.running_spans = spans.iter().filter(|(_, it)| it.phase == SpanPhase::Running).count();
        self.ended_spans = spans.iter().count() - self.running_spans;
        self.open = OpenAudit::all(ledger);
        let is_audited = ledger.members().get(own).is_some_and(|it| ledger.audit_rate(it) > 0);
        let may_be_challenged = spans.by_author(own).any(|(_, span)| span.audit_rate > 0)
            || (is_audited && ledger.pending().get(own).is_some());
        let move_time = Window::Audit.tick(ledger.rules()).saturating_mul(MOVE_TICKS);
        self.answer_seconds = may_be_challenged.then_some(move_time.as_secs());
        self.settle_seconds = ledger.rules().draw_window_s.saturating_mul(2);
    }
}
