//! Validates transactions and records their effects.
//!
//! Nothing is decided here. So the order of transactions matters only where one refers to another.

use super::scale::examine_votes;
use super::{DrawRecord, Ledger, LedgerEvent, MemberRecord, MemberStanding, RefusalReason, Window};
use crate::crypto::{PeerId, PeerSignature};
use crate::protocol::transaction::transaction_id;
use crate::protocol::{Amendment, MAX_STAKE, Payload, Transaction};

impl Ledger {
    /// Whether the next block may have this statement by `id`. Verifies no signature.
    pub fn examine(&self, id: &PeerId, payload: &Payload) -> Result<(), RefusalReason> {
        if payload.is_payment() {
            return self.examine_payment(id, payload);
        }
        if let Payload::Join { height } = payload {
            return self.examine_join(id, *height);
        }
        let member = self.members.get(id).ok_or(RefusalReason::NotMember)?;
        let is_own_business = matches!(
            payload,
            Payload::Trainer { .. }
                | Payload::Receipt(_)
                | Payload::Leave { .. }
                | Payload::Move(_)
        );
        match member.standing {
            MemberStanding::Leaving
                if !matches!(payload, Payload::Audited(_) | Payload::Move(_)) =>
            {
                Err(RefusalReason::Leaving)
            }
            MemberStanding::Newcomer if !is_own_business => Err(RefusalReason::OnProbation),
            _ => self.examine_statement(id, member, payload),
        }
    }

    fn examine_statement(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        payload: &Payload,
    ) -> Result<(), RefusalReason> {
        let once = |is_repeated| if is_repeated { Err(RefusalReason::Repeated) } else { Ok(()) };
        let height = |height: &u64| self.examine_height(member.used_height, *height);
        match payload {
            Payload::Trainer { sequence, is_running, replays } => {
                let known = &member.trainer;
                RefusalReason::unless_current("announcement", *sequence, known.sequence)?;
                once((known.is_running, known.replays) == (*is_running, *replays))
            }
            Payload::Receipt(receipt) => self.examine_receipt(id, member, receipt),
            Payload::Held { round, receipts, received, scales } => {
                self.examine_open(*round)?;
                examine_votes(receipts, scales)?;
                self.examine_held(id, member, receipts, received)
            }
            Payload::Late { round } => {
                self.examine_open(*round).and(once(self.pending.late.contains(&member.seat)))
            }
            Payload::Snapshot { round, states, .. } => {
                self.examine_snapshot(member.seat, *round, states)
            }
            Payload::Tick { window, epoch } => self.examine_tick(member.seat, *window, *epoch),
            Payload::Draw { span, proof } => self.examine_draw(id, member, span, proof.as_ref()),
            Payload::Audited(testimony) => self.examine_testimony(id, member, testimony),
            Payload::Move(next) => self.examine_move(member.seat, next),
            Payload::Verdict { dispute, proof, .. } => {
                let dispute = self.dispute(dispute).ok_or(RefusalReason::UnknownDispute)?;
                Ok(dispute.examine_verdict(member.seat, *proof)?)
            }
            Payload::DoubleVote { offender, .. } => {
                let is_removable = self.stake_where(|other, _| other != offender) > 0;
                match self.members.contains_key(offender) && is_removable {
                    true => once(self.double_votes.contains_key(offender)),
                    false => Err(RefusalReason::UnknownMember(*offender)),
                }
            }
            Payload::Invite { member: invited, height } => {
                self.examine_invite(member, invited, *height)
            }
            Payload::Leave { height: at } => once(member.wants_to_leave).and(height(at)),
            Payload::Present { height: at } => once(member.is_validator()).and(height(at)),
            Payload::Propose { amendment, height: at } => {
                height(at).and_then(|()| self.examine_vote(member, amendment))
            }
            Payload::Upgrade { upgrade, height: at } => {
                once(self.upgrade == Some(*upgrade) || member.upgrade == Some(*upgrade))?;
                self.examine_upgrade(*upgrade).and(height(at))
            }
            _ => self.examine_payment(id, payload),
        }
    }

    pub(super) fn record_signed(&mut self, signed: &Transaction, events: &mut Vec<LedgerEvent>) {
        self.record(signed.member(), Some(&signed.signature), &signed.payload, events);
    }

    /// Records an accepted statement by `id`. Only simulations have no `signature`.
    pub(super) fn record(
        &mut self,
        id: PeerId,
        signature: Option<&PeerSignature>,
        payload: &Payload,
        events: &mut Vec<LedgerEvent>,
    ) {
        if payload.is_payment() {
            return self.record_payment(id, payload);
        }
        if let Payload::Join { .. } = payload {
            return self.record_join(id, events);
        }
        let Some(seat) = self.record_in_member(id, payload, events) else { return };
        match payload {
            Payload::Receipt(receipt) => {
                self.record_receipt(id, transaction_id(&id, payload), receipt);
                events.push(LedgerEvent::ReceiptAdded { round: receipt.round, member: id });
            }
            Payload::Held { receipts, received, scales, .. } => {
                self.record_votes(seat, scales);
                self.record_held(&id, seat, receipts, received);
            }
            Payload::Late { .. } => _ = self.pending.late.insert(seat),
            Payload::Snapshot { round, blob, states } => {
                self.record_snapshot(seat, *round, *blob, states, events);
            }
            Payload::Tick { window, .. } => _ = self.clock_mut(*window).ticked.insert(seat),
            Payload::Draw { span, proof } => {
                let until = self.deadline(Window::Audit);
                let draw = DrawRecord { until, is_bought: proof.is_none() };
                self.spans.entry(*span).and_modify(|span| _ = span.draws.insert(seat, draw));
                events.push(LedgerEvent::SpanDrawn { span: *span, auditor: id });
            }
            Payload::Audited(testimony) => self.record_testimony(id, seat, testimony, events),
            Payload::Move(next) => self.record_move(next, signature, events),
            Payload::Verdict { dispute, is_fraud, .. } => {
                if let Some(dispute) = self.dispute_mut(dispute) {
                    dispute.verdicts.insert(seat, *is_fraud);
                }
            }
            Payload::DoubleVote { offender, .. } => _ = self.double_votes.insert(*offender, id),
            _ => {}
        }
    }

    /// Records what a statement changes about its signer, and returns the signer's seat.
    fn record_in_member(
        &mut self,
        id: PeerId,
        payload: &Payload,
        events: &mut Vec<LedgerEvent>,
    ) -> Option<u32> {
        let (block, member) = (self.height.saturating_add(1), self.members.get_mut(&id)?);
        if member.standing == MemberStanding::Invited {
            (member.standing, member.used_height) = (MemberStanding::Validator, block);
            events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
        }
        match *payload {
            Payload::Trainer { sequence, is_running, replays } => {
                let trainer = &mut member.trainer;
                (trainer.is_running, trainer.replays) = (is_running, replays);
                trainer.sequence = sequence.saturating_add(1);
            }
            Payload::Invite { member: invited, .. } => {
                (member.invites, member.used_height) = (Some(invited), block);
            }
            Payload::Leave { .. } => (member.wants_to_leave, member.used_height) = (true, block),
            Payload::Propose { ref amendment, .. } => {
                let vote = (**amendment != Amendment::default()).then(|| amendment.clone());
                (member.proposes, member.used_height) = (vote, block);
                events.push(LedgerEvent::Proposed { member: id, id: amendment.id() });
            }
            Payload::Upgrade { upgrade, .. } => {
                (member.upgrade, member.used_height) = (Some(upgrade), block);
            }
            _ => {}
        }
        Some(member.seat)
    }

    fn examine_invite(
        &self,
        member: &MemberRecord,
        invited: &PeerId,
        height: u64,
    ) -> Result<(), RefusalReason> {
        let stake = self.rules.invited_stake.ok_or(RefusalReason::NoInvitations)?;
        self.examine_newcomer(invited)?;
        if !self.has_room(stake) {
            return Err(RefusalReason::Full { count: self.members.len() });
        }
        if member.invites == Some(*invited) {
            return Err(RefusalReason::Repeated);
        }
        self.examine_height(member.used_height, height)
    }

    /// Whether a node with this key may become a member.
    pub(super) fn examine_newcomer(&self, key: &PeerId) -> Result<(), RefusalReason> {
        let is_ejected = |c: &super::Conviction| c.member == *key && c.offence.is_slashable();
        if self.convictions.iter().any(is_ejected) {
            return Err(RefusalReason::Ejected(*key));
        }
        // Spans name their author by key, so another seat would change how they are judged.
        match self.seat_of(key).is_some() || self.current_key(key).is_ok() {
            true => Err(RefusalReason::AlreadyMember(*key)),
            false => Ok(()),
        }
    }

    /// Checks a height that protects against replay: above `used`, and not in the future.
    pub(super) fn examine_height(&self, used: u64, height: u64) -> Result<(), RefusalReason> {
        let (what, now) = ("block", self.height.saturating_add(1));
        if height > now {
            return Err(RefusalReason::TooEarly { what, number: height, now });
        }
        if height <= used {
            Err(RefusalReason::TooLate { what, number: height, now })
        } else {
            Ok(())
        }
    }

    /// Whether another member with this stake may join.
    pub(super) fn has_room(&self, stake: u64) -> bool {
        let all = self.members.values().fold(stake, |sum, m| sum.saturating_add(m.stake));
        self.members.len() < self.rules.max_members as usize && all < MAX_STAKE
    }
}
