//! Open admission: newcomers earn their first stake by audited work, as a Sybil defense, and pay
//! vests into voting stake at a bounded rate.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;

use super::{Ledger, LedgerEvent, MemberRecord, MemberStanding, RefusalReason, Window};
use crate::{MAX_STAKE, Member};

/// When the next newcomer may join or be promoted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct NewcomerLimit {
    /// The block in which the last one joined. An older `Join` is invalid.
    pub last_height: u64,
    /// No newcomer joins before this round opens.
    pub from_round: u64,
    /// The stake that newcomers have received in the current audit window, in atoms.
    pub promoted: u64,
}

impl Ledger {
    /// The current and the maximum number of newcomers: one per eight validators.
    pub fn newcomers(&self) -> (usize, usize) {
        let count = |is_meant: fn(&MemberRecord) -> bool| {
            self.members.values().filter(|member| is_meant(member)).count()
        };
        let places = count(MemberRecord::is_validator).div_ceil(VALIDATORS_PER_NEWCOMER);
        (count(MemberRecord::holds_newcomer_place), places)
    }

    /// When the next newcomer may join.
    pub fn newcomer_limit(&self) -> NewcomerLimit {
        self.newcomer_limit
    }

    /// Whether this key may join without an invitation.
    pub(super) fn examine_join(&self, key: &PeerId, height: u64) -> Result<(), RefusalReason> {
        if !self.rules.is_open {
            return Err(RefusalReason::InvitationNeeded);
        }
        self.examine_newcomer(key)?;
        if !self.has_room(0) {
            return Err(RefusalReason::Full { count: self.members.len() });
        }
        let (newcomers, places) = self.newcomers();
        if newcomers >= places {
            return Err(RefusalReason::NoPlace { places });
        }
        let from = self.newcomer_limit.from_round;
        let now = self.progress.open;
        if now < from {
            return Err(RefusalReason::ClosedUntil { round: from, now });
        }
        self.examine_height(self.newcomer_limit.last_height, height)
    }

    /// Admits a newcomer immediately, so the block's next transaction finds the slot taken.
    pub(super) fn record_join(&mut self, id: PeerId, events: &mut Vec<LedgerEvent>) {
        let block = self.height.saturating_add(1);
        self.admit(Member { id, stake: 0 }, MemberStanding::Newcomer, block, events);
        self.newcomer_limit.last_height = block;
    }

    /// Promotes the newcomers that have earned their first stake. Together they get at most a
    /// tenth of all stake per audit window.
    pub(super) fn promote_newcomers(&mut self, events: &mut Vec<LedgerEvent>) {
        let least = self.first_stake();
        let ready = self.members.iter().filter(|(_, m)| m.is_newcomer() && m.earned >= least);
        let ready = ready.filter(|(_, member)| !self.is_accused(member.seat));
        for id in ready.map(|(id, _)| *id).collect::<Vec<_>>() {
            let promoted = self.newcomer_limit.promoted;
            let allowance = self.all_stake().saturating_sub(promoted) / VESTING_DIVISOR;
            let stake = self.vest(&id, least.min(allowance.saturating_sub(promoted)));
            let Some(member) = self.members.get_mut(&id).filter(|_| stake > 0) else { return };
            member.standing = MemberStanding::Validator;
            member.used_height = self.height;
            self.newcomer_limit.promoted = promoted.saturating_add(stake);
            events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
        }
    }

    /// Once per audit window, grows each validator's stake by up to a tenth from its training pay.
    pub(super) fn vest_pay(&mut self) {
        if self.epoch(Window::Audit).is_multiple_of(Window::Audit.ticks().into()) {
            self.newcomer_limit.promoted = 0;
            for Member { id, stake } in self.validators() {
                if self.members.get(&id).is_some_and(|member| !self.is_accused(member.seat)) {
                    self.vest(&id, stake / VESTING_DIVISOR);
                }
            }
        }
    }

    /// Turns up to `most` of a member's training pay into stake. Returns the amount.
    fn vest(&mut self, id: &PeerId, most: u64) -> u64 {
        let all = self.members.values().fold(1, |sum: u64, m| sum.saturating_add(m.stake));
        let Some(member) = self.members.get_mut(id) else { return 0 };
        let amount = most.min(member.earned).min(MAX_STAKE.saturating_sub(all));
        member.earned -= amount;
        member.deposit -= amount;
        member.stake += amount;
        amount
    }

    /// Pauses joins after a newcomer has wasted an audit: keys are free, so it could rejoin.
    /// The pause keeps such work within the members' audit budget.
    pub(super) fn close_to_newcomers(&mut self) {
        let from = self.newcomer_limit.from_round.max(self.progress.open);
        let spans = 200 / u64::from(self.rules.audit_percent.max(1));
        self.newcomer_limit.from_round = from.saturating_add(spans * self.rules.span_rounds);
    }
}

const VALIDATORS_PER_NEWCOMER: usize = 8;
/// Stake grows by at most this fraction per audit window.
const VESTING_DIVISOR: u64 = 10;
