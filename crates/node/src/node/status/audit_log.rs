//! The recent events of audits, disputes and sanctions, as a node's status lists them.

use std::panic::{AssertUnwindSafe, catch_unwind};

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::dispute::DisputedPart;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{Amount, DisputeId, Ledger, LedgerEvent, Offence, Party, SpanId};
use serde::{Deserialize, Serialize};

use super::audits::AuditsStatus;
use super::overview::round_amount;
use super::unix_time;

/// An event of an audit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLogEntry {
    pub sequence: AuditSequence,
    /// When this node saw it, as Unix time.
    pub time: u64,
    pub event: AuditEvent,
    /// The event as a line of the node's log.
    pub text: String,
}

/// Orders the events of a federation. Every node gives an event the same number, so a reader can
/// continue with the log of another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditSequence {
    /// The height of its block.
    pub block: u64,
    /// Its position among the logged events of that block.
    pub index: u32,
}

/// What has happened in an audit. `end` is the round after the span's last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum AuditEvent {
    /// The lottery has chosen an auditor for a span.
    Drawn { span: SpanId, auditor: PeerId },
    /// The auditor's replay has reproduced the span.
    Attested { span: SpanId, end: u64, auditor: PeerId },
    /// The auditor has not testified in time.
    Expired { span: SpanId, auditor: PeerId },
    /// The challenger's replay of `round` differs, which opens a dispute.
    Challenged { dispute: DisputeId, round: u64 },
    /// The author has answered with hashes of its computation.
    Answered { dispute: DisputeId, moves: usize },
    /// The challenger has disputed one of them. `narrowing` has all that it has selected so far.
    Selected { dispute: DisputeId, moves: usize, narrowing: Vec<DisputedPart> },
    /// The challenger has published a fraud proof, which the nodes now check.
    ProofPublished { dispute: DisputeId, size_bytes: u64 },
    /// The validators have found that the proof holds.
    FraudProved { dispute: DisputeId, size_bytes: u64 },
    /// They have found it invalid.
    ProofRejected { dispute: DisputeId },
    /// A member has lost its deposit, and is suspended.
    Slashed { member: PeerId, round: u64, offence: Offence, lost: Amount },
    /// A suspended member may train again.
    Reinstated { member: PeerId },
    /// An invited member has lost its grant.
    Removed { member: PeerId },
}

/// What is needed to complete an event of the ledger.
pub(super) struct EventSource<'a> {
    /// The ledger after the event's block.
    pub ledger: &'a Ledger,
    /// The ledger before it.
    pub before: &'a Ledger,
    pub genesis: &'a Genesis,
}

impl AuditsStatus {
    /// Logs an event if it is about an audit or a sanction, and returns its entry.
    pub(super) fn note(
        &mut self,
        event: &LedgerEvent,
        source: &EventSource<'_>,
        name: impl Fn(&PeerId) -> String,
    ) -> Option<&AuditLogEntry> {
        let event = AuditEvent::new(event, source)?;
        let text = event.text(name);
        self.append(source.ledger.height(), event, text);
        self.log.last()
    }

    fn append(&mut self, block: u64, event: AuditEvent, text: String) {
        let last = self.log.last().map(|last| last.sequence).filter(|last| last.block == block);
        let sequence = AuditSequence { block, index: last.map_or(0, |last| last.index + 1) };
        self.attestations += u64::from(matches!(event, AuditEvent::Attested { .. }));
        // The routine of a large federation must not displace a dispute, nor the reverse.
        let is_alike = |entry: &AuditLogEntry| entry.event.is_routine() == event.is_routine();
        if self.log.iter().filter(|entry| is_alike(entry)).count() >= LOGGED_EVENTS
            && let Some(oldest) = self.log.iter().position(is_alike)
        {
            self.log.remove(oldest);
        }
        self.log.push(AuditLogEntry { sequence, time: unix_time(), event, text });
    }
}

impl AuditEvent {
    fn new(event: &LedgerEvent, source: &EventSource<'_>) -> Option<Self> {
        Some(match *event {
            LedgerEvent::SpanDrawn { span, auditor } => Self::Drawn { span, auditor },
            LedgerEvent::SpanAttested { span, auditor } => {
                // The attestation may have settled it.
                let record = source.ledger.spans().get(&span).or(source.before.spans().get(&span));
                let end = record.map_or(span.first + 1, |record| record.end);
                Self::Attested { span, end, auditor }
            }
            LedgerEvent::DrawExpired { span, auditor } => Self::Expired { span, auditor },
            LedgerEvent::SpanChallenged { span, auditor, round } => {
                Self::Challenged { dispute: DisputeId { span, challenger: auditor }, round }
            }
            LedgerEvent::DisputeMoved { dispute, party: Party::Author, moves } => {
                Self::Answered { dispute, moves }
            }
            LedgerEvent::DisputeMoved { dispute, party: Party::Challenger, moves } => {
                Self::Selected { dispute, moves, narrowing: source.narrowing(&dispute) }
            }
            LedgerEvent::ProofPublished { dispute, proof } => {
                Self::ProofPublished { dispute, size_bytes: proof.size_bytes }
            }
            LedgerEvent::FraudProved { dispute, proof } => {
                Self::FraudProved { dispute, size_bytes: proof.size_bytes }
            }
            LedgerEvent::ProofRejected { dispute, .. } => Self::ProofRejected { dispute },
            LedgerEvent::Convicted(it) => Self::Slashed {
                member: it.member,
                round: it.round,
                offence: it.offence,
                lost: Amount(it.forfeited),
            },
            LedgerEvent::Reinstated { member } => Self::Reinstated { member },
            LedgerEvent::MemberRemoved { member } => Self::Removed { member },
            _ => return None,
        })
    }

    /// Whether it happens all the time in a federation of honest members.
    pub fn is_routine(&self) -> bool {
        matches!(self, Self::Drawn { .. } | Self::Attested { .. } | Self::Expired { .. })
    }

    /// Its kind, in one word.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Drawn { .. } => "drawn",
            Self::Attested { .. } => "attested",
            Self::Expired { .. } => "expired",
            Self::Challenged { .. } => "challenged",
            Self::Answered { .. } | Self::Selected { .. } | Self::ProofPublished { .. } => {
                "dispute"
            }
            Self::FraudProved { .. } | Self::ProofRejected { .. } => "verdict",
            Self::Slashed { .. } => "slashed",
            Self::Reinstated { .. } => "reinstated",
            Self::Removed { .. } => "removed",
        }
    }

    fn text(&self, name: impl Fn(&PeerId) -> String) -> String {
        let of = |span: &SpanId| format!("{}'s span from round {}", name(&span.author), span.first);
        let about = |id: &DisputeId| format!("{} against {}", name(&id.challenger), of(&id.span));
        match self {
            Self::Drawn { span, auditor } => format!("{} will replay {}", name(auditor), of(span)),
            Self::Attested { span, auditor, .. } => {
                format!("{} reproduced {} bit for bit", name(auditor), of(span))
            }
            Self::Expired { span, auditor } => {
                format!("{} did not replay {} in time", name(auditor), of(span))
            }
            Self::Challenged { dispute, round } => {
                let auditor = name(&dispute.challenger);
                format!("{auditor} replayed {}: round {round} differs", of(&dispute.span))
            }
            Self::Answered { dispute, moves } => {
                let author = name(&dispute.span.author);
                format!("{}, move {moves}: {author} answers with hashes", about(dispute))
            }
            Self::Selected { dispute, moves, .. } => {
                let challenger = name(&dispute.challenger);
                format!("{}, move {moves}: {challenger} disputes one of them", about(dispute))
            }
            Self::ProofPublished { dispute, size_bytes } => {
                format!("{}: a fraud proof of {size_bytes} bytes", about(dispute))
            }
            Self::FraudProved { dispute, .. } => {
                format!("{}: the fraud proof holds", about(dispute))
            }
            Self::ProofRejected { dispute } => {
                format!("{}: the fraud proof is invalid", about(dispute))
            }
            Self::Slashed { member, round, offence, lost } => format!(
                "{} is slashed {} NEURO and suspended: {offence}, in round {round}",
                name(member),
                round_amount(*lost)
            ),
            Self::Reinstated { member } => format!("{} is reinstated", name(member)),
            Self::Removed { member } => format!("{} is removed", name(member)),
        }
    }
}

impl EventSource<'_> {
    /// What the challenger has selected so far. Empty if the block has also ended the dispute.
    fn narrowing(&self, dispute: &DisputeId) -> Vec<DisputedPart> {
        let Some(transcript) = self.ledger.transcript(dispute) else { return Vec::new() };
        // Otherwise one transcript that triggers a bug would stop every node.
        let parts = catch_unwind(AssertUnwindSafe(|| DisputedPart::all(self.genesis, &transcript)));
        parts.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// The log has this many routine events, and as many others.
const LOGGED_EVENTS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_events_do_not_displace_a_challenge() {
        let [author, auditor] = [1, 2].map(PeerId::from_index);
        let span = SpanId { first: 0, author };
        let challenged =
            AuditEvent::Challenged { dispute: DisputeId { span, challenger: auditor }, round: 0 };
        let mut audits = AuditsStatus::default();
        audits.append(1, challenged.clone(), String::new());
        for count in 0..1000 {
            let attested = AuditEvent::Attested { span, end: 1, auditor };
            audits.append(1 + count / 10, attested, String::new());
        }
        assert_eq!((audits.log.len(), audits.attestations), (LOGGED_EVENTS + 1, 1000));
        assert_eq!(audits.log[0].event, challenged);
        assert!(audits.log.is_sorted_by(|a, b| a.sequence < b.sequence));
    }
}
