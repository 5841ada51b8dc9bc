//! Attestations, challenges, the jury's verdict, and convictions.
//!
//! Only signed results count, and silence never does. A result holds once members with more than a
//! third of all stake have each proved with its execution key that they computed it.

use borsh::{BorshDeserialize, BorshSerialize};

use super::member::Seats;
use super::span::MAX_LOST_BONDS;
use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason, SpanRecord, Window};
use crate::crypto::PeerId;
use crate::protocol::{AuditFinding, Offence, Quorum, SpanId, Testimony, WorkResult};

/// A member's conviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Conviction {
    /// The convicted member.
    pub member: PeerId,
    /// The exchange that it concerns, or for a double vote the one that was open.
    pub exchange: u64,
    /// The offence.
    pub offence: Offence,
}

/// The number of convictions that the ledger keeps.
const MAX_CONVICTIONS: usize = 1024;

impl Ledger {
    /// Convictions, newest last.
    pub fn convictions(&self) -> &[Conviction] {
        &self.convictions
    }

    /// What a span's author has claimed for one of its exchanges.
    fn claim(&self, span: &SpanId, exchange: u64) -> Option<&WorkResult> {
        Some(&self.closed(exchange)?.update_from(&span.author)?.receipt.result)
    }

    pub(super) fn examine_testimony(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        testimony: &Testimony,
    ) -> Result<(), RefusalReason> {
        let Testimony { span, finding, proof } = testimony;
        let record = self.spans.get(span).ok_or(RefusalReason::UnknownSpan)?;
        if record.findings.contains_key(&member.seat) {
            return Err(RefusalReason::Repeated);
        }
        if !self.may_audit(id, span) {
            return Err(RefusalReason::NotAuditor);
        }
        if !record.draws.contains_key(&member.seat) && !record.is_disputed() {
            return Err(RefusalReason::NotDrawn);
        }
        let result = match finding {
            AuditFinding::Correct => self.claim(span, record.end.saturating_sub(1)),
            AuditFinding::Differs { exchange, result } => {
                self.examine_challenge(member, span, *exchange, result)?;
                (span.first..record.end).contains(exchange).then_some(result)
            }
        };
        let key = result.ok_or(RefusalReason::NoDifference)?.execution_key;
        match key == proof.as_ref().map(|proof| proof.signer) {
            true => Ok(()),
            false => Err(RefusalReason::ExecutionKey),
        }
    }

    fn examine_challenge(
        &self,
        member: &MemberRecord,
        span: &SpanId,
        exchange: u64,
        result: &WorkResult,
    ) -> Result<(), RefusalReason> {
        if member.lost_bonds >= MAX_LOST_BONDS {
            return Err(RefusalReason::NotAuditor);
        }
        let closed = self.closed(exchange).ok_or(RefusalReason::NoDifference)?;
        self.examine_result(&span.author, &closed.plan, result)?;
        if self.claim(span, exchange).is_none_or(|claim| claim == result) {
            return Err(RefusalReason::NoDifference);
        }
        // Until then the difference may be due to a wrong outer state, which is not slashed.
        match self.has_agreed_states(span.first, exchange.saturating_add(1)) {
            true => Ok(()),
            false => Err(RefusalReason::StateNotAgreed),
        }
    }

    pub(super) fn record_testimony(
        &mut self,
        auditor: PeerId,
        seat: u32,
        testimony: &Testimony,
        events: &mut Vec<LedgerEvent>,
    ) {
        let (span, lapses_at) = (testimony.span, self.deadline(Window::Audit));
        let Some(record) = self.spans.get_mut(&span) else { return };
        record.findings.insert(seat, testimony.finding.clone());
        if let AuditFinding::Differs { exchange, .. } = testimony.finding {
            // A private member's other auditors get a full window to decide.
            record.draws.entry(seat).and_modify(|draw| draw.until = lapses_at);
            return events.push(LedgerEvent::SpanChallenged { span, auditor, exchange });
        }
        events.push(LedgerEvent::SpanAttested { span, auditor });
        if record.draws.remove(&seat).is_some_and(|draw| !draw.is_bought) {
            record.attested.push(seat);
            let author = record.seat;
            if let Some((_, author)) = self.seated_mut(author) {
                author.lapses_at = lapses_at;
            }
        }
    }

    /// Applies the verdicts that now hold.
    pub(super) fn judge(&mut self, events: &mut Vec<LedgerEvent>) {
        let disputed = self.spans.iter().filter(|(_, span)| span.is_disputed());
        let verdicts = disputed.filter_map(|(id, span)| Some((*id, self.verdict(id, span)?)));
        // All are decided before any is applied, so their order cannot matter.
        for (id, verdict) in verdicts.collect::<Vec<_>>() {
            let Some(span) = self.spans.get(&id).cloned() else { continue };
            let is_public = !self.rules.private_members.contains_key(&id.author);
            let said = |is_meant: &dyn Fn(&AuditFinding) -> bool| -> Vec<PeerId> {
                // A private member's auditors may be mostly Byzantine, so they can only punish it.
                let seats = span.findings.iter().filter(|(_, finding)| {
                    is_meant(finding) && (is_public || **finding == verdict)
                });
                seats.filter_map(|(seat, _)| Some(self.seated(*seat)?.0)).collect()
            };
            let attestors = said(&|finding| *finding == AuditFinding::Correct);
            let AuditFinding::Differs { exchange, result } = &verdict else {
                for loser in said(&|finding| *finding != AuditFinding::Correct) {
                    self.forfeit_bond(loser, id.first, Offence::FalseChallenge, &attestors, events);
                }
                self.spans.remove(&id);
                events.push(LedgerEvent::SpanAcquitted { span: id });
                self.pay_span(&id, &span, events);
                continue;
            };
            let finders = said(&|finding| *finding == verdict);
            let is_trained = self.claim(&id, *exchange).is_some_and(|claim| {
                *claim == WorkResult { update: claim.update, ..result.clone() }
            });
            let offence = if is_trained { Offence::FalseUpdate } else { Offence::FalseTraining };
            self.keep_snapshot_before_fraud(id.first);
            if let Some((author, _)) = self.seated(span.seat) {
                self.slash(author, *exchange, offence, &finders, events);
            }
            for attestor in attestors {
                self.slash(attestor, *exchange, Offence::FalseAttestation, &finders, events);
            }
        }
    }

    /// The finding that holds for a disputed span, if one does.
    fn verdict(&self, id: &SpanId, span: &SpanRecord) -> Option<AuditFinding> {
        let holds = |finding: &&AuditFinding| {
            let agreeing = span.findings.iter().filter(|(_, other)| other == finding);
            let mut seats: Seats = agreeing.map(|(seat, _)| *seat).collect();
            if let Some(auditors) = self.rules.private_members.get(&id.author) {
                // A private member has chosen its auditors, and only they have its data.
                let all = self.stake_where(|other, _| auditors.contains(other));
                return Quorum::TwoThirds.is_reached(self.stake_of(&seats), all);
            }
            if **finding == AuditFinding::Correct {
                // The author has vouched for the span with its receipts.
                seats.insert(span.seat);
            }
            // Even a member with more than a third of the stake cannot decide by itself.
            seats.len() > 1 && self.includes_honest(self.stake_of(&seats))
        };
        span.findings.values().find(holds).cloned()
    }

    /// Records a conviction.
    pub(super) fn convict(
        &mut self,
        member: PeerId,
        exchange: u64,
        offence: Offence,
        events: &mut Vec<LedgerEvent>,
    ) {
        let conviction = Conviction { member, exchange, offence };
        if self.convictions.len() >= MAX_CONVICTIONS {
            self.convictions.remove(0);
        }
        self.convictions.push(conviction);
        events.push(LedgerEvent::Convicted(conviction));
    }
}
