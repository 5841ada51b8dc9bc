//! End-of-block processing: membership changes, and closing and settling exchanges.

use std::collections::BTreeMap;

use super::member::{LeaveRequest, MemberSet};
use super::weight::{Contribution, WEIGHT_ONE, weigh};
use super::{
    CountedUpdate, ExchangePhase, ExchangeRecord, Ledger, LedgerEvent, MemberRecord,
    MemberStanding, PassReason, UpdateRecord,
};
use crate::crypto::{Hash, PeerId};

/// What an open exchange still waits for from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingPart {
    /// The member has not published an update.
    Receipt,
    /// The member has published an update, but too few others have its bytes.
    Bytes,
}

impl Ledger {
    /// The members that the first open exchange waits for. L9
    pub fn missing(&self) -> Vec<(PeerId, MissingPart)> {
        let Some(exchange) = self.exchanges.get(&self.first_open) else { return Vec::new() };
        let expected = |member: &&MemberRecord| {
            member.expected_before > self.first_open
                && member.stake > 0
                && member.counts_from <= self.first_open
        };
        let members = self.members.iter().filter(|(_, member)| expected(member));
        let missing = members.filter_map(|(id, member)| match exchange.update_from(id) {
            Some((_, update)) if self.is_held(update) => None,
            Some(_) => Some((*id, MissingPart::Bytes)),
            None if member.may_publish(self.first_open) => Some((*id, MissingPart::Receipt)),
            None => None,
        });
        missing.collect()
    }

    /// Whether validators with enough stake have the bytes of an update. L6
    pub fn is_held(&self, update: &UpdateRecord) -> bool {
        self.is_decided(|_, member| update.is_held_by(member))
    }

    /// Ends a block. L3
    pub(super) fn finish_block(&mut self, events: &mut Vec<LedgerEvent>) {
        self.height = self.height.saturating_add(1);
        self.judge(events);
        self.remove_leaving(events);
        self.admit_invited(events);
        self.change_economy(events);
        self.agree_on_upgrade(events);
        self.part_from_silent(events);
        self.dismiss_newcomers(events);
        while self.close_exchange(events) || self.complete_exchange(events) {}
        self.release_stakes(events);
    }

    /// L14
    fn remove_leaving(&mut self, events: &mut Vec<LedgerEvent>) {
        let leaves = |m: &MemberRecord| m.leave == LeaveRequest::Requested && !m.is_newcomer();
        let leaving = self.members.iter().filter(|(_, member)| leaves(member));
        for id in leaving.map(|(&id, _)| id).collect::<Vec<_>>() {
            let (others, after) =
                (self.stake_where(|other, _| *other != id), self.newest_exchange());
            if let Some(member) = self.members.get_mut(&id).filter(|_| others > 0) {
                member.standing = MemberStanding::Leaving { after };
                member.leave = LeaveRequest::None;
                (member.invites, member.expected_before) = (None, 0);
                // Updates that count already stay.
                member.counts_from = u64::MAX;
                events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
            }
        }
    }

    /// Removes a member and its statements, unless it is the last validator.
    pub(super) fn eject_member(&mut self, id: &PeerId) -> Option<MemberRecord> {
        let others = self.stake_where(|other, _| other != id);
        if others > 0 { self.forget_member(id) } else { None }
    }

    pub(super) fn forget_member(&mut self, id: &PeerId) -> Option<MemberRecord> {
        let member = self.members.remove(id)?;
        self.exchanges.values_mut().for_each(|exchange| exchange.forget(id, &member));
        Some(member)
    }

    /// L13
    fn admit_invited(&mut self, events: &mut Vec<LedgerEvent>) {
        let Some(stake) = self.rules.invited_stake else { return };
        let all = self.stake_where(|_, _| true);
        let mut invited: BTreeMap<PeerId, u64> = BTreeMap::new();
        for member in self.members.values().filter(|member| member.is_validator()) {
            if let Some(id) = member.invites {
                let inviting = invited.entry(id).or_default();
                *inviting = inviting.saturating_add(member.stake);
            }
        }
        // An owner may have given its member this key in the meantime.
        invited.retain(|id, _| !self.members.contains_key(id));
        for (id, inviting) in invited {
            let mut seats = MemberSet::default();
            self.members.values().for_each(|member| seats.insert(member.seat));
            let Some(seat) = seats.first_free().filter(|_| self.has_room(stake)) else { return };
            if !self.rules.quorum.includes_honest(inviting, all) {
                continue;
            }
            for member in self.members.values_mut().filter(|m| m.invites == Some(id)) {
                member.invites = None;
            }
            if self.mint(stake) < stake {
                return;
            }
            let member = MemberRecord::invited(id, stake, seat, self.height, self.first_pending);
            let standing = member.standing;
            self.members.insert(id, member);
            events.push(LedgerEvent::StandingChanged { member: id, standing });
        }
    }

    /// L30
    fn change_economy(&mut self, events: &mut Vec<LedgerEvent>) {
        let proposed = self.members.values().find_map(|member| {
            let economy = member.proposes?;
            self.is_decided(|_, other| other.proposes == Some(economy)).then_some(economy)
        });
        if let Some(economy) = proposed {
            self.economy = economy;
            self.members.values_mut().for_each(|member| member.proposes = None);
            events.push(LedgerEvent::EconomyChanged(economy));
        }
    }

    /// L16
    fn part_from_silent(&mut self, events: &mut Vec<LedgerEvent>) {
        if self.rules.away_exchanges == 0 {
            return;
        }
        let known = self.members.values();
        let known = known.filter(|m| m.is_validator() || m.standing == MemberStanding::Away);
        let all = known.fold(0, |sum: u64, member| sum.saturating_add(member.stake));
        let mut remaining = self.stake_where(|_, _| true);
        let (pending, limit) = (self.first_pending, self.rules.away_exchanges);
        let silent = |m: &MemberRecord| pending.saturating_sub(m.last_seen) > limit;
        let is_lapsed = |m: &MemberRecord| m.standing == MemberStanding::Invited && silent(m);
        let lapsed = self.members.iter().filter(|(_, member)| is_lapsed(member));
        for id in lapsed.map(|(&id, _)| id).collect::<Vec<_>>() {
            let Some(member) = self.forget_member(&id) else { continue };
            // Its owner may have added stake even before the node's first statement.
            let unlocking = member.unlocking.map_or(0, |unlocking| unlocking.amount);
            let own = member.own_stake().saturating_add(unlocking);
            self.credit(member.owner, own, self.height);
            self.burn(member.granted);
            events.push(LedgerEvent::MemberLeft { member: id });
        }
        let members = self.members.iter_mut().filter(|(_, m)| m.is_validator() && silent(m));
        let mut members: Vec<_> = members.collect();
        // The longest silent first. The sort keeps the order of the keys.
        members.sort_by_key(|(_, member)| member.last_seen);
        for (&id, member) in members {
            let rest = remaining.saturating_sub(member.stake);
            if self.rules.quorum.may_continue(rest, all) {
                remaining = rest;
                member.standing = MemberStanding::Away;
                // Data assigned to an idle member is never read, so assign it little.
                member.requested_batches = 1;
                events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
            }
        }
    }

    /// Closes the first open exchange if its time has come. Returns whether it did. L7, L9
    fn close_exchange(&mut self, events: &mut Vec<LedgerEvent>) -> bool {
        let (number, height) = (self.first_open, self.height);
        let Some(exchange) = self.exchanges.get(&number) else { return false };
        let mut phase = exchange.phase;
        if phase == ExchangePhase::Open && self.is_decided(|id, _| exchange.late.contains(id)) {
            phase = ExchangePhase::Late { height };
            events.push(LedgerEvent::ExchangeLate { exchange: number });
        }
        let waited = match phase {
            ExchangePhase::Late { height: since } => {
                height.saturating_sub(since) >= self.rules.grace_blocks
            }
            _ => false,
        };
        let counted = self.countable_updates(number, exchange);
        let closes = waited || (!counted.is_empty() && self.missing().is_empty());
        let next = number.saturating_add(1);
        if closes && counted.is_empty() {
            let reason = PassReason::TooFewUpdates;
            phase = ExchangePhase::Passed { reason };
            events.push(LedgerEvent::ExchangePassed { exchange: number, reason });
            // Nobody was faster than others, so the next exchange waits for the same members. L9
            for member in self.members.values_mut().filter(|m| m.expected_before == next) {
                member.expected_before = next.saturating_add(1);
            }
        } else if closes {
            phase = ExchangePhase::Closed { height };
            events.push(LedgerEvent::ExchangeClosed { exchange: number });
        }
        let absent = if closes { self.absent_weight(number, &counted) } else { 0 };
        if let Some(exchange) = self.exchanges.get_mut(&number) {
            exchange.phase = phase;
            if closes {
                (exchange.counted, exchange.absent) = (counted, absent);
            }
        }
        self.first_open = if closes { next } else { number };
        closes
    }

    /// The updates that count if the exchange closes now. None if their members have too little
    /// stake. L11, L12
    fn countable_updates(&self, number: u64, exchange: &ExchangeRecord) -> Vec<CountedUpdate> {
        let mut updates = Vec::new();
        for (&receipt, update) in &exchange.updates {
            // L23
            let member = self.members.get(&update.member).filter(|m| m.counts_from <= number);
            let stake = member.map_or(0, |member| member.stake);
            let tokens = update.receipt.tokens;
            if stake > 0 && tokens > 0 && self.is_held(update) {
                let (member, update) = (update.member, update.receipt.update);
                let counted = CountedUpdate { member, receipt, update, weight: 0 };
                updates.push((counted, Contribution { stake, tokens }));
            }
        }
        updates.sort_by_key(|(update, _)| update.member);
        let (mut updates, contributions): (Vec<_>, Vec<_>) = updates.into_iter().unzip();
        let stake: u128 = contributions.iter().map(|c| u128::from(c.stake)).sum();
        let all = u128::from(self.stake_where(|_, _| true));
        if stake * 100 < all * u128::from(self.rules.min_stake_percent) {
            return Vec::new();
        }
        for (update, weight) in updates.iter_mut().zip(weigh(&contributions)) {
            update.weight = weight;
        }
        updates
    }

    /// The weight that the other validators would have. L11
    fn absent_weight(&self, number: u64, counted: &[CountedUpdate]) -> u64 {
        let counts = |id: &PeerId| counted.iter().any(|update| update.member == *id);
        let present = self.stake_where(|id, _| counts(id));
        let absent = self.stake_where(|id, m| !counts(id) && m.counts_from <= number);
        let weight = u128::from(absent) * u128::from(WEIGHT_ONE) / u128::from(present).max(1);
        u64::try_from(weight).unwrap_or(u64::MAX)
    }

    /// Ends the first pending exchange if it has closed and its outcome is clear. Returns whether
    /// it did. L8, L12
    fn complete_exchange(&mut self, events: &mut Vec<LedgerEvent>) -> bool {
        let number = self.first_pending;
        let Some(exchange) = self.exchanges.get(&number) else { return false };
        let phase = match exchange.phase {
            ExchangePhase::Closed { height } => self.outcome(exchange, height),
            ExchangePhase::Passed { .. } => Some(exchange.phase),
            _ => None,
        };
        let Some(phase) = phase else { return false };
        match phase {
            ExchangePhase::Settled { outer_state } => {
                self.outer_state = outer_state;
                events.push(LedgerEvent::ExchangeSettled { exchange: number, outer_state });
                let others = exchange.outer_states.iter().filter(|(_, hash)| **hash != outer_state);
                events.extend(others.map(|(&member, _)| LedgerEvent::OuterStateDiffers {
                    exchange: number,
                    member,
                }));
            }
            ExchangePhase::Passed { reason } if exchange.phase != phase => {
                events.push(LedgerEvent::ExchangePassed { exchange: number, reason });
            }
            _ => {}
        }
        if let Some(exchange) = self.exchanges.get_mut(&number) {
            exchange.phase = phase;
        }
        if let ExchangePhase::Settled { .. } = phase {
            self.earn(number);
            self.consider_growth(number, events);
        }
        self.postpone_growth(number, phase);
        self.first_pending = number.saturating_add(1);
        self.done_height = self.height;
        // L17
        let opened = number.saturating_add(self.rules.open_exchanges);
        self.open_exchange(opened);
        let oldest = self.first_pending.saturating_sub(self.rules.kept_exchanges);
        let kept = self.exchanges.split_off(&oldest);
        for (number, done) in std::mem::replace(&mut self.exchanges, kept) {
            self.pay_out(number, &done, events);
        }
        true
    }

    /// How a closed exchange ends, if that is clear. L8, L12
    fn outcome(&self, exchange: &ExchangeRecord, closed: u64) -> Option<ExchangePhase> {
        let all = self.stake_where(|_, _| true);
        let mut stakes: BTreeMap<Hash, u64> = BTreeMap::new();
        for (id, hash) in &exchange.outer_states {
            let stake = stakes.entry(*hash).or_default();
            let member = self.members.get(id).filter(|member| member.is_validator());
            *stake = stake.saturating_add(member.map_or(0, |member| member.stake));
        }
        let (best, stake) = match stakes.iter().max_by_key(|(_, stake)| **stake) {
            Some((hash, stake)) => (Some(*hash), *stake),
            None => (None, 0),
        };
        let silent = self.stake_where(|id, _| !exchange.outer_states.contains_key(id));
        let waited = self.height.saturating_sub(closed.max(self.done_height));
        match best {
            Some(outer_state) if self.rules.quorum.is_reached(stake, all) => {
                Some(ExchangePhase::Settled { outer_state })
            }
            _ if !self.rules.quorum.is_reached(stake.saturating_add(silent), all) => {
                Some(ExchangePhase::Passed { reason: PassReason::Disagreement })
            }
            _ if waited >= self.rules.settle_blocks => {
                Some(ExchangePhase::Passed { reason: PassReason::Timeout })
            }
            _ => None,
        }
    }

    /// Whether the validators that satisfy `stated` form a quorum.
    pub fn is_decided(&self, stated: impl Fn(&PeerId, &MemberRecord) -> bool) -> bool {
        let all = self.stake_where(|_, _| true);
        self.rules.quorum.is_reached(self.stake_where(stated), all)
    }

    /// Stake of the validators for which `stated` is true.
    pub fn stake_where(&self, stated: impl Fn(&PeerId, &MemberRecord) -> bool) -> u64 {
        let members = self.members.iter().filter(|(id, m)| m.is_validator() && stated(id, m));
        members.fold(0, |sum, (_, member)| sum.saturating_add(member.stake))
    }
}
