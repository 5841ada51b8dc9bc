//! Completes the events of a block with names and with what else the ledger knows.

use std::panic::{AssertUnwindSafe, catch_unwind};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::dispute::DisputedPart;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_model::Dims;
use neuroshard_protocol::{Amendment, DisputeId, Ledger, LedgerEvent, Party};

use super::FederationEvent;

/// A block that has been applied.
pub(crate) struct AppliedBlock<'a> {
    /// The ledger after it.
    pub ledger: &'a Ledger,
    /// The ledger before it.
    pub before: &'a Ledger,
    /// The amendments that it names.
    pub backed: &'a [Amendment],
    pub genesis: &'a Genesis,
    /// The model's sizes.
    pub sizes: &'a [Dims],
    pub name: &'a dyn Fn(&PeerId) -> String,
}

impl AppliedBlock<'_> {
    /// `None` if it is no news, or if it needs more than the ledger: a closed round, a new member
    /// and a conviction.
    pub fn complete(&self, event: &LedgerEvent) -> Option<FederationEvent> {
        let name = self.name;
        Some(match *event {
            LedgerEvent::Reinstated { member } => {
                FederationEvent::Reinstated { member: name(&member) }
            }
            LedgerEvent::MemberRemoved { member } => self.removal(member)?,
            LedgerEvent::KeyReplaced { old_key, member } => {
                FederationEvent::KeyReplaced { member: name(&old_key), key: member.to_string() }
            }
            LedgerEvent::ModelGrown { round, size } => FederationEvent::Grown {
                round,
                from: self.sizes.get(usize::from(size).checked_sub(1)?)?.parameters(),
                to: self.sizes.get(usize::from(size))?.parameters(),
            },
            LedgerEvent::RolledBack { cancelled, to } => {
                FederationEvent::RolledBack { cancelled, to }
            }
            LedgerEvent::Amended { id, from } => self.amendment(id, from),
            _ => self.audit(event)?,
        })
    }

    /// The events of audits and disputes.
    fn audit(&self, event: &LedgerEvent) -> Option<FederationEvent> {
        let name = self.name;
        Some(match *event {
            LedgerEvent::SpanDrawn { span, auditor } => FederationEvent::Drawn {
                auditor: name(&auditor),
                author: name(&span.author),
                first: span.first,
            },
            LedgerEvent::SpanAttested { span, auditor } => {
                // The attestation may have settled it.
                let record = self.ledger.spans().get(&span).or(self.before.spans().get(&span));
                FederationEvent::Attested {
                    auditor: name(&auditor),
                    author: name(&span.author),
                    first: span.first,
                    last: record.map_or(span.first, |record| record.end.saturating_sub(1)),
                }
            }
            LedgerEvent::DrawExpired { span, auditor } => FederationEvent::Expired {
                auditor: name(&auditor),
                author: name(&span.author),
                first: span.first,
            },
            LedgerEvent::SpanChallenged { span, auditor, round } => FederationEvent::Challenged {
                challenger: name(&auditor),
                author: name(&span.author),
                round,
            },
            LedgerEvent::DisputeMoved { dispute, party: Party::Author, moves } => {
                FederationEvent::Answered {
                    challenger: name(&dispute.challenger),
                    author: name(&dispute.span.author),
                    moves,
                }
            }
            LedgerEvent::DisputeMoved { dispute, party: Party::Challenger, .. } => {
                FederationEvent::Narrowed {
                    author: name(&dispute.span.author),
                    narrowing: self.narrowing(&dispute)?,
                    is_proven: false,
                }
            }
            LedgerEvent::ProofPublished { dispute, proof } => FederationEvent::ProofPublished {
                challenger: name(&dispute.challenger),
                author: name(&dispute.span.author),
                size_bytes: proof.size_bytes,
            },
            LedgerEvent::ProofRejected { dispute, .. } => FederationEvent::ProofRejected {
                challenger: name(&dispute.challenger),
                author: name(&dispute.span.author),
            },
            _ => return None,
        })
    }

    /// `None` for a volunteer, whose leaving is no sanction.
    fn removal(&self, key: PeerId) -> Option<FederationEvent> {
        let member = self.before.members().by_key(&key).filter(|it| !it.is_volunteer())?;
        let was_slashed = self.before.convictions().is_suspended(member.seat);
        Some(FederationEvent::Removed { member: (self.name)(&key), was_slashed })
    }

    fn amendment(&self, id: Hash, from: u64) -> FederationEvent {
        let proposed = self.before.proposals().iter().map(|proposal| &proposal.amendment);
        let Some(amendment) = proposed.chain(self.backed).find(|it| it.id() == id) else {
            let changes = id.to_string();
            return FederationEvent::Amended { changes, from, has_own_events: false };
        };
        let rest = Amendment {
            remove: Default::default(),
            reinstate: Default::default(),
            rollback: None,
            model_size: None,
            ..amendment.clone()
        };
        FederationEvent::Amended {
            // A description omits what is in force, so it needs the earlier ledger.
            changes: amendment.describe(self.before, self.name).join(", "),
            from,
            has_own_events: !amendment.join.is_empty() || rest == Amendment::default(),
        }
    }

    /// What the challenger has selected so far. `None` if the block has also ended the dispute.
    fn narrowing(&self, dispute: &DisputeId) -> Option<Vec<DisputedPart>> {
        let transcript = self.ledger.transcript(dispute)?;
        // Otherwise one transcript that triggers a bug would stop every node.
        let parts = catch_unwind(AssertUnwindSafe(|| DisputedPart::all(self.genesis, &transcript)));
        parts.ok()?.ok().filter(|parts| !parts.is_empty())
    }
}
