//! Disputes about public spans: their moves, verdicts and defaults.
//!
//! Each challenge is a game of its own, and its outcome decides nothing about the others. A proof
//! convicts only the author. It refutes an answer, and an author can answer falsely about a correct
//! span, so slashing the attestors would let it take honest members down with it.

use super::member::Seats;
use super::pay::Winners;
use super::{Conviction, Ledger, LedgerEvent, RefusalReason, SpanRecord};
use crate::crypto::PeerSignature;
use crate::protocol::{
    Action, AuditFinding, BlobRef, ClaimedRound, DisputeId, DisputeRecord, Move, MoveError,
    Offence, Party, SpanId, Transcript,
};

/// The most disputes that a member can have open as the challenger.
pub const MAX_CHALLENGES: usize = 4;
/// With this many disputes open, only a member that is the challenger in none can open another.
pub const SHARED_DISPUTES: usize = 32;
/// The most disputes that can be open, which keeps their answers within 96 MiB of a ledger
/// snapshot. It takes more than 96 challengers to reach it.
pub const MAX_DISPUTES: usize = 128;

impl Ledger {
    /// The open disputes, those of the oldest span first.
    pub fn disputes(&self) -> impl Iterator<Item = &DisputeRecord> {
        self.spans.values().flat_map(|span| span.disputes.values())
    }

    /// An open dispute.
    pub fn dispute(&self, id: &DisputeId) -> Option<&DisputeRecord> {
        self.spans.get(&id.span)?.disputes.values().find(|dispute| dispute.id == *id)
    }

    /// The seat of a party to an open dispute. Unlike its key, that cannot change.
    pub fn party_seat(&self, id: &DisputeId, party: Party) -> Option<u32> {
        let span = self.spans.get(&id.span)?;
        let (challenger, _) = span.disputes.iter().find(|(_, dispute)| dispute.id == *id)?;
        Some(if party == Party::Author { span.seat } else { *challenger })
    }

    /// The claim and the moves of an open dispute.
    pub fn transcript(&self, id: &DisputeId) -> Option<Transcript> {
        let dispute = self.dispute(id)?;
        Some(dispute.transcript(self.claimed_rounds(&id.span, dispute.round)?))
    }

    fn claimed_rounds(&self, span: &SpanId, last: u64) -> Option<Vec<ClaimedRound>> {
        let claimed = |round| {
            let closed = self.closed(round)?;
            let update = closed.update_from(&span.author)?;
            let (plan, receipt) = (closed.plan.clone(), update.receipt.clone());
            Some(ClaimedRound { plan, data: update.data, receipt })
        };
        (span.first..=last).map(claimed).collect()
    }

    /// The disputes that wait for a move by the member on a seat, oldest first.
    pub fn awaited_moves(&self, seat: u32) -> Vec<&DisputeRecord> {
        let own = self.turns().filter(|(mover, _)| *mover == seat);
        let mut own: Vec<_> = own.map(|(_, dispute)| dispute).collect();
        own.sort_by_key(|dispute| dispute.sequence);
        own
    }

    /// The disputes that wait for a move, each with the seat of its mover.
    fn turns(&self) -> impl Iterator<Item = (u32, &DisputeRecord)> {
        self.spans.values().flat_map(|span| {
            let playing = span.disputes.iter().filter(|(_, dispute)| dispute.proof.is_none());
            playing.map(|(challenger, dispute)| match dispute.mover() {
                Party::Author => (span.seat, dispute),
                Party::Challenger => (*challenger, dispute),
            })
        })
    }

    /// Whether the member on a seat is the author in an open dispute. Its funds are then frozen, or
    /// it could prolong the game and take out what it earns meanwhile.
    pub(super) fn is_accused(&self, seat: u32) -> bool {
        self.spans.values().any(|span| span.seat == seat && !span.disputes.is_empty())
    }

    /// The spans about which the member on a seat has an open dispute as the challenger.
    pub(super) fn challenged_by(&self, seat: u32) -> impl Iterator<Item = &SpanRecord> {
        self.spans.values().filter(move |span| span.disputes.contains_key(&seat))
    }

    /// Whether the member on a seat can open a dispute now.
    pub(super) fn has_room_for_dispute(&self, seat: u32) -> bool {
        let own = self.challenged_by(seat).count();
        let most = if own == 0 { MAX_DISPUTES } else { SHARED_DISPUTES };
        own < MAX_CHALLENGES && self.disputes().count() < most
    }

    pub(super) fn open_dispute(&mut self, id: DisputeId, seat: u32, round: u64) {
        let rounds = self.claimed_rounds(&id.span, round);
        let sequence = self.disputes().map(|it| it.sequence.saturating_add(1)).max().unwrap_or(0);
        if let Some((span, rounds)) = self.spans.get_mut(&id.span).zip(rounds) {
            span.disputes.insert(seat, DisputeRecord::new(id, sequence, rounds));
        }
    }

    pub(super) fn examine_move(&self, seat: u32, next: &Move) -> Result<(), RefusalReason> {
        let dispute = self.dispute(&next.dispute).ok_or(RefusalReason::UnknownDispute)?;
        let mut parties = [Party::Author, Party::Challenger].into_iter();
        let party = parties.find(|party| self.party_seat(&next.dispute, *party) == Some(seat));
        Ok(dispute.examine_move(party.ok_or(MoveError::OutOfTurn)?, next)?)
    }

    pub(super) fn record_move(
        &mut self,
        next: &Move,
        signature: Option<&PeerSignature>,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Some(record) = self.dispute_mut(&next.dispute) else { return };
        let (dispute, party) = (next.dispute, record.mover());
        record.play(&next.action, signature);
        events.push(match next.action {
            Action::Prove(proof) => LedgerEvent::ProofPublished { dispute, proof },
            _ => LedgerEvent::DisputeMoved { dispute, party, moves: record.moves() },
        });
    }

    pub(super) fn dispute_mut(&mut self, id: &DisputeId) -> Option<&mut DisputeRecord> {
        self.spans.get_mut(&id.span)?.disputes.values_mut().find(|dispute| dispute.id == *id)
    }

    /// Applies the verdicts on fraud proofs that now hold.
    pub(super) fn judge_proofs(&mut self, events: &mut Vec<LedgerEvent>) {
        let decided = self.disputes().filter_map(|dispute| {
            let holds = |is_fraud: &bool| {
                let stated = dispute.verdicts.iter().filter(|(_, stated)| *stated == is_fraud);
                let seats: Seats = stated.map(|(seat, _)| *seat).collect();
                // One member cannot decide by itself, unless it is a quorum anyway.
                (seats.len() > 1 && self.includes_honest(self.stake_of(&seats)))
                    || self.has_two_thirds(&seats)
            };
            Some((dispute.id, dispute.proof?, [false, true].into_iter().find(holds)?))
        });
        // All are decided before any is applied, so that one slashing cannot tip another tally.
        for (id, proof, is_fraud) in decided.collect::<Vec<_>>() {
            match is_fraud {
                true => self.convict_author(id, proof, events),
                false => self.acquit_author(id, proof, events),
            };
        }
    }

    fn convict_author(
        &mut self,
        id: DisputeId,
        proof: BlobRef,
        events: &mut Vec<LedgerEvent>,
    ) -> Option<()> {
        let span = self.spans.get(&id.span)?;
        let finding = span.findings.get(&self.party_seat(&id, Party::Challenger)?)?;
        let AuditFinding::Differs { round, result } = finding else { return None };
        let (member, offence) = (self.seated(span.seat)?.0, self.offence(&id.span, *round, result));
        let conviction = Conviction { member, round: *round, offence, proof: Some(proof) };
        // All challengers share, or the author would let an accomplice finish first.
        let winners = Winners { seats: span.disputes.keys().copied().collect(), cost: span.worth };
        // The last validator cannot be slashed, so its span may outlive the conviction.
        self.spans.get_mut(&id.span)?.is_forfeited = true;
        self.close_dispute(&id);
        events.push(LedgerEvent::FraudProved { dispute: id, proof });
        self.keep_snapshot_before_fraud(id.span.first);
        self.slash(conviction, &winners, events);
        Some(())
    }

    fn acquit_author(
        &mut self,
        id: DisputeId,
        proof: BlobRef,
        events: &mut Vec<LedgerEvent>,
    ) -> Option<()> {
        let span = self.spans.get(&id.span)?;
        let winners = Winners { seats: [span.seat].into(), cost: span.worth };
        let (challenger, _) = self.seated(self.party_seat(&id, Party::Challenger)?)?;
        self.close_dispute(&id);
        events.push(LedgerEvent::ProofRejected { dispute: id, proof });
        let conviction = Conviction::new(challenger, id.span.first, Offence::FalseChallenge);
        self.forfeit_bond(conviction, &winners, events);
        Some(())
    }

    /// Ends a dispute and its draw. The challenge stays on record, so it cannot be replayed.
    fn close_dispute(&mut self, id: &DisputeId) {
        let seat = self.party_seat(id, Party::Challenger);
        if let Some((span, seat)) = self.spans.get_mut(&id.span).zip(seat) {
            span.disputes.remove(&seat);
            span.draws.remove(&seat);
        }
    }

    /// A member computes one move at a time, so only the oldest dispute that waits for it is
    /// charged. Later challenges cannot prolong a game, and so every pause ends.
    pub(super) fn pause_queued_disputes(&mut self) {
        let mut turns: Vec<_> = self.turns().map(|(seat, it)| (it.sequence, seat, it.id)).collect();
        turns.sort_unstable();
        let mut busy = Seats::new();
        for (_, _, id) in turns.into_iter().filter(|(_, seat, _)| !busy.insert(*seat)) {
            self.dispute_mut(&id).into_iter().for_each(DisputeRecord::pause);
        }
    }

    /// Charges a tick of the audit clock, and ends the disputes in which a party is out of time.
    pub(super) fn tick_disputes(&mut self, events: &mut Vec<LedgerEvent>) {
        let disputes = self.spans.values_mut().flat_map(|span| span.disputes.values_mut());
        let defaults: Vec<_> = disputes.filter_map(|it| Some((it.id, it.tick()?))).collect();
        for (dispute, party) in defaults {
            let Some(seat) = self.party_seat(&dispute, party) else { continue };
            let Some((member, _)) = self.seated(seat) else { continue };
            self.close_dispute(&dispute);
            events.push(LedgerEvent::Defaulted { dispute, party, member });
            match party {
                Party::Author => self.suspend_author(&dispute.span, seat),
                Party::Challenger => self.lock_bond(seat),
            }
        }
    }

    /// Suspends an author until an amendment reinstates it, and locks its funds together with the
    /// span's pay. Its other disputes go on, and can still slash it. Its running span ends only at
    /// a close: if it is reinstated before, the quorum may need the update that continues it.
    fn suspend_author(&mut self, id: &SpanId, seat: u32) {
        let Some(span) = self.spans.get_mut(id) else { return };
        let is_first = !std::mem::replace(&mut span.is_forfeited, true);
        // A newcomer's pay is burnt with the span, or a free key could hold a seat with it forever.
        let pay = if span.is_from_newcomer { 0 } else { std::mem::take(&mut span.pay) };
        let Some((_, member)) = self.seated_mut(seat) else { return };
        let unlocking = member.unlocking.take().map_or(0, |unlocking| unlocking.amount);
        member.deposit = member.deposit.saturating_add(unlocking).saturating_add(pay);
        let was_newcomer = member.holds_newcomer_place();
        (member.counts_from, member.locked, member.earned) = (u64::MAX, u64::MAX, 0);
        if is_first && was_newcomer {
            self.close_to_newcomers();
        }
        // The members may want to undo updates that their author would not defend.
        self.keep_snapshot_before_fraud(id.first);
    }

    /// Locks a challenger's bond, which counts as lost until an amendment reinstates it.
    fn lock_bond(&mut self, seat: u32) {
        let Some((_, member)) = self.seated_mut(seat) else { return };
        let (bond, unlocking) = (member.bond(), member.take_unbonding_bond());
        member.deposit = member.deposit.saturating_add(unlocking);
        member.locked = member.locked.saturating_add(bond).saturating_add(unlocking);
        member.locked_bonds = member.locked_bonds.saturating_add(1);
    }
}
