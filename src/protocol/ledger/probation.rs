//! Probation: uninvited members earn their first stake by work, as a Sybil defense. L34 to L36

use borsh::{BorshDeserialize, BorshSerialize};

use super::member::{LeaveRequest, MemberSet};
use super::{
    ExchangeRecord, Ledger, LedgerEvent, MemberRecord, MemberStanding, PayReason, RefusalReason,
    UpdateRecord,
};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{Economy, MAX_STAKE, Payload};

/// When the next newcomer may join. L34, L36
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct NewcomerLimit {
    /// The block in which the last one joined. An older `Join` is invalid.
    pub last_height: u64,
    /// No newcomer joins before this exchange opens.
    pub from_exchange: u64,
}

impl Ledger {
    /// The current and the maximum number of newcomers: one per eight validators. L34
    pub fn newcomers(&self) -> (usize, usize) {
        let count = |is_meant: fn(&MemberRecord) -> bool| {
            self.members.values().filter(|member| is_meant(member)).count()
        };
        (
            count(MemberRecord::is_newcomer),
            count(MemberRecord::is_validator).div_ceil(VALIDATORS_PER_NEWCOMER),
        )
    }

    /// When the next newcomer may join.
    pub fn newcomer_limit(&self) -> NewcomerLimit {
        self.newcomer_limit
    }

    /// What a newcomer must earn to become a validator. L35
    pub fn first_stake(&self) -> u64 {
        let least = Economy::least_stake(self.economy.round_pay.0, self.rules.audit_percent);
        least.unwrap_or(u64::MAX).max(1)
    }

    /// Whether this key may join without an invitation. L34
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
        let from = self.newcomer_limit.from_exchange;
        if self.first_open < from {
            return Err(RefusalReason::ClosedUntil { exchange: from, now: self.first_open });
        }
        self.examine_height(self.newcomer_limit.last_height, height)
    }

    /// Admits a newcomer immediately, so the block's next transaction finds the slot taken. L34
    pub(super) fn record_join(&mut self, id: PeerId, events: &mut Vec<LedgerEvent>) {
        let (block, mut seats) = (self.height.saturating_add(1), MemberSet::default());
        self.members.values().for_each(|member| seats.insert(member.seat));
        let Some(seat) = seats.first_free() else { return };
        let member = MemberRecord::newcomer(id, seat, block, self.first_pending);
        let standing = member.standing;
        self.members.insert(id, member);
        self.newcomer_limit.last_height = block;
        events.push(LedgerEvent::StandingChanged { member: id, standing });
    }

    /// Newcomers may publish and defend their work, but neither vote nor accuse. L34
    pub(super) fn may_newcomer_say(&self, id: &PeerId, payload: &Payload) -> bool {
        let is_own = |exchange: &u64, receipt: &Hash| {
            let update = self.exchanges.get(exchange).and_then(|e| e.updates.get(receipt));
            update.is_some_and(|update| update.member == *id)
        };
        match payload {
            Payload::Audited { exchange, receipt, .. } => is_own(exchange, receipt),
            Payload::Invite { .. }
            | Payload::Present { .. }
            | Payload::Propose { .. }
            | Payload::Upgrade { .. } => false,
            _ => true,
        }
    }

    /// Pays for the updates of newcomers in an exchange that the ledger forgets. L35
    pub(super) fn pay_newcomers(
        &mut self,
        number: u64,
        done: &ExchangeRecord,
        events: &mut Vec<LedgerEvent>,
    ) {
        for update in done.updates.values().filter(|update| update.is_from_newcomer) {
            let Some(member) = self.members.get(&update.member) else { continue };
            // In its first round a newcomer may share another's data, and could copy its work.
            if !is_proved(update) || !done.data.has_place(member.seat) {
                continue;
            }
            let owner = member.owner;
            let tokens = update.receipt.tokens.min(self.rules.round_tokens);
            let pay = self.mint(self.pay_for_tokens(number, tokens));
            let reason = PayReason::Training { exchange: number };
            self.pay(update.member, owner, reason, pay, events);
        }
    }

    /// Accrues a newcomer's reward, which becomes its stake once it suffices. Returns false for
    /// other members. L35
    pub(super) fn hold_for_newcomer(
        &mut self,
        id: &PeerId,
        amount: u64,
        events: &mut Vec<LedgerEvent>,
    ) -> bool {
        let least = self.first_stake();
        let all = self.members.values().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
        let Some(member) = self.members.get_mut(id) else { return false };
        let MemberStanding::Newcomer { earned } = member.standing else { return false };
        let earned = earned.saturating_add(amount);
        member.standing = MemberStanding::Newcomer { earned };
        if earned >= least && all.saturating_add(earned) < MAX_STAKE {
            (member.standing, member.stake) = (MemberStanding::Validator, earned);
            (member.last_seen, member.used_height) = (self.first_pending, self.height);
            let standing = member.standing;
            events.push(LedgerEvent::StandingChanged { member: *id, standing });
        }
        true
    }

    /// Removes newcomers that have long been useless, were repeatedly unauditable, or want to
    /// leave. Their earnings are burnt. L36
    pub(super) fn dismiss_newcomers(&mut self, events: &mut Vec<LedgerEvent>) {
        let (pending, limit) = (self.first_pending, self.rules.away_exchanges);
        let is_over = |member: &MemberRecord| {
            pending.saturating_sub(member.last_seen) > limit
                || member.suspensions >= MOST_SUSPENSIONS
                || member.leave == LeaveRequest::Requested
        };
        let members = self.members.iter().filter(|(_, m)| m.is_newcomer() && is_over(m));
        for id in members.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(record) = self.forget_member(&id) {
                self.confiscate(id, &record, &[], events);
                events.push(LedgerEvent::NewcomerLeft { member: id });
            }
        }
    }

    /// Pauses joins after a newcomer has wasted everyone's work: keys are free, so it could rejoin.
    /// L36
    pub(super) fn close_to_newcomers(&mut self) {
        let from = self.newcomer_limit.from_exchange.max(self.first_open);
        self.newcomer_limit.from_exchange = from.saturating_add(self.suspension());
    }
}

/// Whether a sampled auditor or a dispute has confirmed the update. L35
fn is_proved(update: &UpdateRecord) -> bool {
    let confirms = |id: &PeerId| {
        let finding = update.findings.get(id);
        *id != update.member && finding.is_some_and(|finding| finding.offence().is_none())
    };
    let mut auditors = update.findings.keys().filter(|id| confirms(id));
    !update.is_disputed()
        && !update.is_unproved
        && auditors.any(|id| update.is_judged || update.drawn_by.contains(id))
}

const VALIDATORS_PER_NEWCOMER: usize = 8;
/// How often a newcomer's state may be unavailable before it is removed.
const MOST_SUSPENSIONS: u32 = 3;
