//! Validates a transaction against the state. Nothing here verifies a signature, apart from the
//! lottery's proof.

use neuroshard_base::crypto::{Hash, PeerId, VrfProof};

use super::RefusalReason::{self, *};
use super::{Ledger, MAX_BACKINGS};
use crate::signature_cache::verify_vrf;
use crate::{
    Amendment, AuditFinding, ClaimedRound, DisputeId, Member, Move, MoveError, Party, Payload,
    Recipient, RoundPlan, RulesError, Seat, SpanId, Testimony, UpdateReceipt, UpdateScale,
    WorkResult,
};

pub(super) type Examined = Result<(), RefusalReason>;

pub(super) fn require(holds: bool, otherwise: RefusalReason) -> Examined {
    if holds { Ok(()) } else { Err(otherwise) }
}

impl Ledger {
    /// Whether the next block may have this payload with a signature by `signer`.
    pub fn examine(&self, signer: &PeerId, payload: &Payload) -> Examined {
        let member = || self.members().by_key(signer).ok_or(NotMember);
        let validator =
            || member().and_then(|it| require(it.is_validator(), NoVotes).map(|()| it.seat));
        self.examine_volunteer(signer, payload)?;
        match payload {
            Payload::Trainer { sequence, is_running } => {
                let member = member()?;
                let known = self.trainers.get(member.seat);
                require(member.is_trainer(), Batches { batches: 1, max: 0 })?;
                RefusalReason::unless_current("announcement", *sequence, known.sequence)?;
                require(known.is_running != *is_running, Repeated)
            }
            Payload::Receipt(receipt) => self.examine_receipt(member()?, receipt),
            Payload::Held { round, receipts, scales } => {
                self.examine_held(validator()?, *round, receipts, scales)
            }
            Payload::Late { round } => {
                let seat = validator()?;
                self.examine_open(*round)?;
                require(!self.pending.late.contains(&seat), Repeated)
            }
            Payload::Snapshot { round, .. } => self.examine_snapshot(validator()?, *round),
            Payload::Tick { window, ticks } => {
                let seat = validator()?;
                RefusalReason::unless_current("tick", *ticks, self.clocks.ticks(*window))?;
                require(!self.clocks.has_stated(*window, seat), Repeated)
            }
            Payload::Draw { span, proof } => self.examine_draw(member()?, span, proof),
            Payload::Audited(testimony) => self.examine_testimony(member()?, testimony),
            Payload::Move(next) => self.examine_move(member()?.seat, next),
            Payload::Verdict { dispute, proof, .. } => {
                let seat = validator()?;
                let dispute = self.spans.dispute(dispute).ok_or(UnknownDispute)?;
                Ok(dispute.examine_verdict(seat, *proof)?)
            }
            Payload::DoubleVote { offender, height, .. } => {
                member().and_then(|_| self.examine_double_vote(offender, *height))
            }
            Payload::Back { amendment, is_backed, height } => {
                let member = member()?;
                self.examine_height(self.proposals.used_height(member.seat), *height)?;
                match is_backed {
                    true => self.examine_backing(member, amendment, *height),
                    false => self.examine_withdrawal(member.seat, amendment),
                }
            }
            Payload::Host { round, admit, dismiss } => {
                self.examine_places(validator()?, *round, admit, dismiss)
            }
            Payload::Transfer { to, amount, height } => {
                self.examine_transfer(signer, *to, amount.0, *height)
            }
            Payload::SetOwner { seat, owner, height } => {
                self.examine_owner(signer, *seat, owner, *height)
            }
        }
    }

    /// Checks a height that protects against replay: above `used`, and not in the future.
    fn examine_height(&self, used: u64, height: u64) -> Examined {
        let what = "block";
        let now = self.next_height();
        require(height <= now, TooEarly { what, number: height, now })?;
        require(height > used, TooLate { what, number: height, now })
    }

    /// Checks that a statement is about the open round.
    pub(super) fn examine_open(&self, round: u64) -> Examined {
        require(!self.is_finished(), Finished)?;
        RefusalReason::unless_current("round", round, self.open_round())
    }

    fn examine_receipt(&self, author: &Member, receipt: &UpdateReceipt) -> Examined {
        let UpdateReceipt { round, span_start, batches, result, .. } = receipt;
        if !self.accepts_late(author, receipt) {
            self.examine_open(*round)?;
        }
        if let Some(published) = self.pending.timely(author.seat) {
            // Only toward a supported state, or anybody could replay the faulty receipt.
            let is_correction = published.receipt.outer_state != receipt.outer_state
                && self.supported_states().contains(&receipt.outer_state);
            // No quorum needs a volunteer's correction, and every node would download it.
            let may_correct = !published.is_replacement && !author.is_volunteer();
            require(is_correction && may_correct, Repeated)?;
        }
        let max = author.grant.shares;
        require((1..=max).contains(batches), Batches { batches: *batches, max })?;
        let plan = &self.rounds.get(*round).ok_or(Finished)?.plan;
        // A replay that diverges has an empty update, and must differ from every receipt.
        self.examine_size(plan, result, 1)?;
        require(is_well_formed(plan, result, author), ResultForm)?;
        if span_start == round {
            return self.may_start_span(author);
        }
        let running = self.spans.running(author.seat).map(|(span, _)| span.first);
        require(running == Some(*span_start), SpanStart { start: *span_start })
    }

    /// Whether a receipt for the previous round can count in the open one. Missing a round has
    /// ended its author's span, so it must be a span of its own.
    fn accepts_late(&self, author: &Member, receipt: &UpdateReceipt) -> bool {
        self.late_round().is_some_and(|previous| {
            receipt.round == previous.plan.round
                && receipt.span_start == receipt.round
                && Some(receipt.outer_state) == previous.outer_state()
                && previous.update_for(&author.key, receipt.round).is_none()
                && self.pending.get(author.seat).is_none()
                && !self.pending.places.newcomers.contains(&author.seat)
        })
    }

    fn examine_size(&self, plan: &RoundPlan, result: &WorkResult, min: u64) -> Examined {
        let bytes = result.update.size_bytes;
        let max = self.rules.max_update_bytes(plan.size);
        require((min..=max).contains(&bytes), UpdateSize { bytes, max })
    }

    fn examine_held(
        &self,
        holder: Seat,
        round: u64,
        receipts: &[Hash],
        scales: &[(Hash, UpdateScale)],
    ) -> Examined {
        self.examine_open(round)?;
        let is_named = |id: &Hash| receipts.binary_search(id).is_ok();
        let is_ordered = receipts.is_sorted_by(|a, b| a < b)
            && scales.is_sorted_by(|(a, _), (b, _)| a < b)
            && scales.iter().all(|(id, _)| is_named(id));
        // Not the current number of members, which a volunteer can lower at any time.
        require(is_ordered && receipts.len() <= self.rules.max_members as usize, ReceiptList)?;
        // Receipts that are gone are ignored. Otherwise replacing one would void every statement
        // that names it together with honest updates.
        let named = self.pending.iter().filter(|(_, update)| is_named(&update.id));
        let is_news = named.clone().any(|(_, update)| !update.is_held_by(holder));
        require(is_news, if named.count() < receipts.len() { UnknownReceipt } else { Repeated })
    }

    fn examine_snapshot(&self, seat: Seat, round: u64) -> Examined {
        let nearest = round.clamp(self.history_start(), self.open_round());
        RefusalReason::unless_current("round", round, nearest)?;
        let record = self.rounds.get(round).filter(|record| record.is_snapshot_due);
        require(!record.ok_or(NoSnapshotDue)?.snapshot_votes.contains_key(&seat), Repeated)
    }

    fn examine_draw(&self, auditor: &Member, id: &SpanId, proof: &VrfProof) -> Examined {
        let span = self.spans.get(id).ok_or(UnknownSpan)?;
        require(!self.convictions.is_suspended(auditor.seat), Suspended)?;
        require(!span.audits.contains_key(&auditor.seat), Repeated)?;
        let lot = self.audit_lot(auditor, id).ok_or(NotDrawn)?;
        // An author that stalls must not tie up its auditors: their disputes leave room for draws,
        // but not for further ones on that author.
        let is_in_dispute = self.spans.challenged_by(auditor.seat).any(|it| it.seat == span.seat);
        let has_room =
            self.spans.has_room_for_draw(auditor.seat, span, self.rules.max_drawn_rounds());
        require(!is_in_dispute && has_room, NoRoomForDraw)?;
        let output = verify_vrf(proof, &auditor.key, &lot.input);
        require(output.is_some_and(|output| lot.is_drawn_by(&output)), NotDrawn)
    }

    fn examine_testimony(&self, auditor: &Member, testimony: &Testimony) -> Examined {
        let Testimony { span: id, finding, proof } = testimony;
        let span = self.spans.get(id).ok_or(UnknownSpan)?;
        if !span.is_replayed_by(auditor.seat) {
            return Err(if span.audits.contains_key(&auditor.seat) { Repeated } else { NotDrawn });
        }
        let claim = |round| self.rounds.claimed_round(id, round);
        let execution_key = match finding {
            AuditFinding::Correct => {
                let last = (id.first..span.end).rev().find_map(claim).ok_or(UnknownSpan)?;
                last.receipt.result.execution_key
            }
            AuditFinding::Differs { round, result } => {
                let ClaimedRound { plan, receipt, .. } = &claim(*round).ok_or(NoDifference)?;
                // Another member may have had this key.
                let dispute = DisputeId { span: *id, challenger: auditor.key };
                require(self.spans.dispute(&dispute).is_none(), Repeated)?;
                require(self.spans.has_room_for_dispute(auditor.seat), TooManyDisputes)?;
                self.examine_size(plan, result, 0)?;
                require(is_public(plan, result), ResultForm)?;
                require(*result != receipt.result, NoDifference)?;
                result.execution_key
            }
        };
        require(execution_key == Some(proof.signer), ExecutionKey)
    }

    fn examine_move(&self, seat: Seat, next: &Move) -> Examined {
        let dispute = self.spans.dispute(&next.dispute).ok_or(UnknownDispute)?;
        let mut parties = [Party::Author, Party::Challenger].into_iter();
        let party = parties.find(|it| self.spans.party_seat(&next.dispute, *it) == Some(seat));
        Ok(dispute.examine_move(party.ok_or(MoveError::OutOfTurn)?, next)?)
    }

    fn examine_double_vote(&self, offender: &PeerId, height: u64) -> Examined {
        let offender = self.members().by_key(offender).ok_or(NotMember)?;
        require(!offender.is_volunteer(), Volunteer)?;
        let seat = offender.seat;
        self.examine_height(self.convictions.settled_height(seat), height)?;
        require(!self.convictions.double_votes.contains(&seat), Repeated)
    }

    fn examine_backing(&self, member: &Member, amendment: &Amendment, height: u64) -> Examined {
        require(member.is_validator() || self.is_own_request(member.seat, amendment), NoVotes)?;
        require(self.missing_owner(amendment).is_none_or(|it| it == member.seat), NotOffered)?;
        require(!self.proposals.is_backed_by(amendment, member.seat), Repeated)?;
        require(self.proposals.backed_by(member.seat).count() < MAX_BACKINGS, TooManyBackings)?;
        self.charter_after(amendment)?;
        // A delayed backing must not forgive an offence that its signer has not seen.
        for seat in &amendment.reinstate {
            self.examine_height(self.convictions.settled_height(*seat), height)?;
        }
        Ok(())
    }

    /// Other nodes back a request to leave without their operators. If it could be withdrawn, a
    /// coalition could fill their backings with removals that never reach a quorum.
    fn examine_withdrawal(&self, seat: Seat, amendment: &Amendment) -> Examined {
        require(self.proposals.is_backed_by(amendment, seat), Repeated)?;
        let is_final = RulesError::Invalid("a request to leave cannot be withdrawn");
        require(*amendment != Amendment::removal(seat), is_final.into())
    }

    fn examine_transfer(&self, key: &PeerId, to: Recipient, amount: u64, height: u64) -> Examined {
        let account = match to {
            Recipient::Account(key) => key,
            Recipient::Member(seat) => {
                require(self.accounts.has_room_for_payment(key, seat), TooManyAccounts)?;
                let member = self.members().get(seat).filter(|member| !member.is_removed());
                member.and(self.deposits.get(seat)).ok_or(RulesError::UnknownSeat(seat))?.owner
            }
        };
        require(account.is_valid_key(), NoKey(account))?;
        let fee = self.charter.economy.transfer_fee.0;
        // Prevents dust accounts.
        let least = if self.accounts.get(&account).is_some() { 1 } else { fee.max(1) };
        require(amount >= least, TooLittle { least })?;
        require(self.accounts.has_room_for(&account), TooManyAccounts)?;
        let balance = self.accounts.balance(key);
        let cost = amount.saturating_add(fee);
        require(balance >= cost, NotEnough { balance, cost })?;
        self.examine_height(self.accounts.get(key).map_or(0, |it| it.used_height), height)
    }

    fn examine_owner(&self, signer: &PeerId, seat: Seat, owner: &PeerId, height: u64) -> Examined {
        let deposit = self.deposits.get(seat).ok_or(RulesError::UnknownSeat(seat))?;
        require(deposit.owner == *signer, NotOwner(seat))?;
        require(owner != signer, Repeated)?;
        require(owner.is_valid_key(), NoKey(*owner))?;
        // Pay creates the owner's account, and cannot be refused.
        require(self.accounts.has_room_for(owner), TooManyAccounts)?;
        self.examine_height(deposit.owner_height, height)
    }
}

/// A private member's losses and execution key would reveal more than its privacy budget covers.
fn is_well_formed(plan: &RoundPlan, result: &WorkResult, author: &Member) -> bool {
    match author.grant.is_private {
        true => result.losses.is_empty() && result.execution_key.is_none(),
        false => is_public(plan, result),
    }
}

fn is_public(plan: &RoundPlan, result: &WorkResult) -> bool {
    result.losses.len() as u64 == plan.steps
        && result.execution_key.is_some()
        && result.epsilon_millionths.is_none()
}
