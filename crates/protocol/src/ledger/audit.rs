//! Attestations, challenges, the vote on a private member's span, and convictions.

use borsh::{BorshDeserialize, BorshSerialize};

use super::member::Seats;
use super::pay::Winners;
use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason, SpanRecord, Window};
use crate::crypto::PeerId;
use crate::protocol::{
    AuditFinding, BlobRef, DisputeId, Offence, Quorum, SpanId, Testimony, WorkResult,
};

/// A member's conviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Conviction {
    /// The convicted member.
    pub member: PeerId,
    /// The round that it concerns, or for a double vote the one that was open.
    pub round: u64,
    /// The offence.
    pub offence: Offence,
    /// The fraud proof that has convicted it, if one has.
    pub proof: Option<BlobRef>,
}

impl Conviction {
    pub(super) fn new(member: PeerId, round: u64, offence: Offence) -> Self {
        Self { member, round, offence, proof: None }
    }
}

/// The number of convictions that the ledger keeps.
const MAX_CONVICTIONS: usize = 1024;

impl Ledger {
    /// Convictions, newest last.
    pub fn convictions(&self) -> &[Conviction] {
        &self.convictions
    }

    /// What a span's author has claimed for one of its rounds.
    fn claim(&self, span: &SpanId, round: u64) -> Option<&WorkResult> {
        Some(&self.closed(round)?.update_from(&span.author)?.receipt.result)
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
        if !record.draws.contains_key(&member.seat) && !record.awaits_vote() {
            return Err(RefusalReason::NotDrawn);
        }
        let result = match finding {
            AuditFinding::Correct => self.claim(span, record.end.saturating_sub(1)),
            AuditFinding::Differs { round, result } => {
                let id = DisputeId { span: *span, challenger: *id };
                self.examine_challenge(member, &id, *round, result)?;
                (span.first..record.end).contains(round).then_some(result)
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
        id: &DisputeId,
        round: u64,
        result: &WorkResult,
    ) -> Result<(), RefusalReason> {
        let span = &id.span;
        if !member.has_bond() {
            return Err(RefusalReason::NotAuditor);
        }
        // Another member may have had this key.
        if self.dispute(id).is_some() {
            return Err(RefusalReason::Repeated);
        }
        if result.execution_key.is_some() && !self.has_room_for_dispute(member.seat) {
            return Err(RefusalReason::TooManyDisputes);
        }
        let closed = self.closed(round).ok_or(RefusalReason::NoDifference)?;
        self.examine_result(&span.author, &closed.plan, result)?;
        if self.claim(span, round).is_none_or(|claim| claim == result) {
            return Err(RefusalReason::NoDifference);
        }
        // Until then the difference may be due to a wrong outer state, which is not slashed.
        match self.has_agreed_states(span.first, round.saturating_add(1)) {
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
        if let AuditFinding::Differs { round, .. } = testimony.finding {
            if record.awaits_vote() {
                // The other auditors get a full window to decide. Then the draws expire: the
                // coalition may be most of them, and would tie up the others' draws forever.
                record.draws.entry(seat).and_modify(|draw| draw.until = lapses_at);
            } else {
                self.open_dispute(DisputeId { span, challenger: auditor }, seat, round);
            }
            return events.push(LedgerEvent::SpanChallenged { span, auditor, round });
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

    /// Applies the findings on private members' spans that now hold. Their auditors may be mostly
    /// Byzantine, so a finding never punishes another auditor.
    pub(super) fn judge_private_spans(&mut self, events: &mut Vec<LedgerEvent>) {
        let disputed = self.spans.iter().filter(|(_, span)| span.awaits_vote());
        let verdicts = disputed.filter_map(|(id, span)| Some((*id, self.verdict(id, span)?)));
        // All are decided before any is applied, so their order cannot matter.
        for (id, (verdict, seats)) in verdicts.collect::<Vec<_>>() {
            let Some(span) = self.spans.get(&id).cloned() else { continue };
            let AuditFinding::Differs { round, result } = verdict else {
                self.spans.remove(&id);
                events.push(LedgerEvent::SpanAcquitted { span: id });
                self.pay_span(&id, &span, events);
                continue;
            };
            let conviction = Conviction::new(id.author, round, self.offence(&id, round, &result));
            self.keep_snapshot_before_fraud(id.first);
            self.slash(conviction, &Winners { seats, cost: 0 }, events);
        }
    }

    /// The finding of more than two thirds of a private member's auditors by stake, with their
    /// seats. It has chosen them, and only they have its data.
    fn verdict(&self, id: &SpanId, span: &SpanRecord) -> Option<(AuditFinding, Seats)> {
        let auditors = self.rules.private_members.get(&id.author)?;
        let all = self.stake_where(|other, _| auditors.contains(other));
        span.findings.values().find_map(|finding| {
            let agreeing = span.findings.iter().filter(|(_, other)| *other == finding);
            let seats: Seats = agreeing.map(|(seat, _)| *seat).collect();
            Quorum::TwoThirds
                .is_reached(self.stake_of(&seats), all)
                .then(|| (finding.clone(), seats))
        })
    }

    /// The author's offence, if a challenger's `result` for a round is the true one.
    pub(super) fn offence(&self, span: &SpanId, round: u64, result: &WorkResult) -> Offence {
        let is_trained = self
            .claim(span, round)
            .is_some_and(|claim| *claim == WorkResult { update: claim.update, ..result.clone() });
        if is_trained { Offence::FalseUpdate } else { Offence::FalseTraining }
    }

    /// Records a conviction.
    pub(super) fn convict(&mut self, conviction: Conviction, events: &mut Vec<LedgerEvent>) {
        if self.convictions.len() >= MAX_CONVICTIONS {
            self.convictions.remove(0);
        }
        self.convictions.push(conviction);
        events.push(LedgerEvent::Convicted(conviction));
    }
}
