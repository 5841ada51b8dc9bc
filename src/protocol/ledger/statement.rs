//! Validates transactions and records their effects.
//!
//! Nothing is decided here. So the order of transactions matters only where one refers to another.

use super::member::LeaveRequest;
use super::{
    Conviction, ExchangePhase, ExchangeRecord, Ledger, LedgerEvent, MemberRecord, MemberStanding,
    RefusalReason, UpdateRecord,
};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{
    AuditFinding, MAX_REWARD_PERCENT, MAX_SEGMENTS, MAX_STAKE, Payload, Receipt, Transaction,
};

const EXCHANGE: &str = "exchange";
const BLOCK: &str = "block";

impl Ledger {
    /// Whether the next block may have this transaction. Does not verify the signature.
    pub(super) fn examine(&self, transaction: &Transaction) -> Result<(), RefusalReason> {
        let id = transaction.member();
        if transaction.payload.is_payment() {
            return self.examine_payment(&id, &transaction.payload);
        }
        // L34
        if let Payload::Join { height } = transaction.payload {
            return self.examine_join(&id, height);
        }
        let member = self.members.get(&id).ok_or(RefusalReason::NotMember)?;
        // It can still defend its last updates.
        if member.is_leaving() && !matches!(transaction.payload, Payload::Audited { .. }) {
            return Err(RefusalReason::Leaving);
        }
        if member.is_newcomer() && !self.may_newcomer_say(&id, &transaction.payload) {
            return Err(RefusalReason::OnProbation);
        }
        self.examine_payload(id, member, transaction)
    }

    fn examine_payload(
        &self,
        id: PeerId,
        member: &MemberRecord,
        transaction: &Transaction,
    ) -> Result<(), RefusalReason> {
        match &transaction.payload {
            // L5
            Payload::Receipt(receipt) => self.examine_receipt(&id, member, receipt, transaction),
            // L6
            Payload::Held { exchange, receipts, received } => {
                self.examine_held(&id, member, *exchange, receipts, received)
            }
            // L7
            Payload::Late { exchange } => self.examine_late(&id, *exchange),
            // L8
            Payload::OuterState { exchange, hash } => self.examine_state(&id, *exchange, hash),
            // L21
            Payload::Audited { exchange, receipt, finding, secret } => {
                self.examine_audit(&id, *exchange, receipt, *finding)?;
                let is_turn = |secret: &Hash| {
                    self.drawn_secret(&id, *exchange, receipt, |_| *secret).is_some()
                };
                match secret.as_ref().is_none_or(is_turn) {
                    true => Ok(()),
                    false => Err(RefusalReason::NotDrawn),
                }
            }
            // L13
            Payload::Invite { member: invited, height } => {
                self.examine_invite(member, invited, *height)
            }
            // L14
            Payload::Leave { height } => match member.leave {
                LeaveRequest::Requested => Err(RefusalReason::Repeated),
                LeaveRequest::None => self.examine_height(member.used_height, *height),
            },
            // L15
            Payload::Present { height } => match member.standing {
                MemberStanding::Validator => Err(RefusalReason::Repeated),
                _ => self.examine_height(member.used_height, *height),
            },
            // L30
            Payload::Propose { economy, height } => {
                if *economy == self.economy || member.proposes == Some(*economy) {
                    return Err(RefusalReason::Repeated);
                }
                if economy.reward_percent > MAX_REWARD_PERCENT {
                    return Err(RefusalReason::Percent(economy.reward_percent));
                }
                self.examine_height(member.used_height, *height)
            }
            // L37
            Payload::Upgrade { upgrade, height } => {
                if self.upgrade == Some(*upgrade) || member.upgrade == Some(*upgrade) {
                    return Err(RefusalReason::Repeated);
                }
                self.examine_upgrade(*upgrade)?;
                self.examine_height(member.used_height, *height)
            }
            // L34
            Payload::Join { height } => self.examine_join(&id, *height),
            // L26, L28
            Payload::Transfer { .. }
            | Payload::Stake { .. }
            | Payload::Unstake { .. }
            | Payload::SetOwner { .. }
            | Payload::ReplaceKey { .. } => self.examine_payment(&id, &transaction.payload),
        }
    }

    /// Records an accepted transaction.
    pub(super) fn record(&mut self, transaction: &Transaction, events: &mut Vec<LedgerEvent>) {
        let id = transaction.member();
        if transaction.payload.is_payment() {
            return self.record_payment(id, &transaction.payload);
        }
        if let Payload::Join { .. } = transaction.payload {
            return self.record_join(id, events);
        }
        let block = self.height.saturating_add(1);
        let Some(member) = self.members.get_mut(&id) else { return };
        // L15
        if !member.is_newcomer() {
            member.last_seen = self.first_pending;
        }
        if matches!(member.standing, MemberStanding::Invited | MemberStanding::Away) {
            (member.standing, member.used_height) = (MemberStanding::Validator, block);
            events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
        }
        match &transaction.payload {
            Payload::Receipt(receipt) => self.record_receipt(id, receipt, transaction, events),
            Payload::Held { exchange, receipts, received } => {
                let seat = member.seat;
                self.record_held(id, seat, *exchange, receipts, received);
            }
            Payload::Late { exchange } => {
                if let Some(exchange) = self.exchanges.get_mut(exchange) {
                    exchange.late.insert(id);
                }
            }
            Payload::OuterState { exchange, hash } => {
                self.record_state(id, *exchange, *hash, events);
            }
            Payload::Audited { exchange, receipt, finding, secret } => {
                self.record_finding(id, *exchange, receipt, *finding, secret.is_some());
            }
            Payload::Invite { member: invited, .. } => {
                (member.invites, member.used_height) = (Some(*invited), block);
            }
            Payload::Leave { .. } => {
                (member.leave, member.used_height) = (LeaveRequest::Requested, block);
            }
            Payload::Present { .. } => member.used_height = block,
            Payload::Propose { economy, .. } => {
                (member.proposes, member.used_height) = (Some(*economy), block);
            }
            Payload::Upgrade { upgrade, .. } => {
                (member.upgrade, member.used_height) = (Some(*upgrade), block);
            }
            // `record_join` and `record_payment` do these.
            Payload::Join { .. }
            | Payload::Transfer { .. }
            | Payload::Stake { .. }
            | Payload::Unstake { .. }
            | Payload::SetOwner { .. }
            | Payload::ReplaceKey { .. } => {}
        }
    }

    fn record_finding(
        &mut self,
        id: PeerId,
        exchange: u64,
        receipt: &Hash,
        finding: AuditFinding,
        is_drawn: bool,
    ) {
        let exchange = self.exchanges.get_mut(&exchange);
        if let Some(update) = exchange.and_then(|known| known.updates.get_mut(receipt)) {
            update.findings.insert(id, finding);
            if is_drawn {
                update.drawn_by.insert(id);
            }
            // L36
            let is_useful = is_drawn && finding.offence().is_none();
            if let Some(author) = self.members.get_mut(&update.member)
                && author.is_newcomer()
                && is_useful
            {
                author.last_seen = self.first_pending;
            }
        }
    }

    fn examine_receipt(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        receipt: &Receipt,
        transaction: &Transaction,
    ) -> Result<(), RefusalReason> {
        let (bytes, max) = (receipt.update.size_bytes, self.max_update_bytes(receipt.exchange));
        if bytes > max {
            return Err(RefusalReason::UpdateSize { bytes, max });
        }
        if receipt.states.len() > MAX_SEGMENTS {
            return Err(RefusalReason::Segments { count: receipt.states.len() });
        }
        let (requested, max) = (receipt.requested_batches, self.rules.max_batches);
        if !(1..=max).contains(&requested) {
            return Err(RefusalReason::Batches { requested, max });
        }
        if receipt.state.is_none() && self.rules.audit_percent > 0 {
            return Err(RefusalReason::NoStateHash);
        }
        let number = receipt.exchange;
        let exchange = self.known_exchange(number)?;
        if let Some((first, _)) = exchange.update_from(id) {
            return examine_second(exchange, number, id, *first == transaction.id());
        }
        match member.last_receipt {
            Some((last, _)) if last >= number => {
                Err(RefusalReason::ReceiptOrder { exchange: number, last })
            }
            last => {
                let expected = last.map(|(_, receipt)| receipt);
                match receipt.previous == expected {
                    true if self.can_audit(receipt) => Ok(()),
                    true => Err(RefusalReason::OldState),
                    false => Err(RefusalReason::PreviousReceipt { expected }),
                }
            }
        }
    }

    fn record_receipt(
        &mut self,
        id: PeerId,
        receipt: &Receipt,
        transaction: &Transaction,
        events: &mut Vec<LedgerEvent>,
    ) {
        let (number, second) = (receipt.exchange, transaction.id());
        let came_in = self.first_open;
        let Some(exchange) = self.exchanges.get_mut(&number) else { return };
        if let Some((&first, _)) = exchange.update_from(&id) {
            exchange.contradictions.insert(id);
            events.push(LedgerEvent::Contradiction { exchange: number, member: id, first, second });
            return;
        }
        let (holders, findings, drawn_by) = Default::default();
        let claim = receipt.clone();
        let is_from_newcomer = self.members.get(&id).is_some_and(MemberRecord::is_newcomer);
        let update = UpdateRecord {
            member: id,
            receipt: claim,
            came_in,
            findings,
            drawn_by,
            is_from_newcomer,
            holders,
            is_judged: false,
            is_unproved: false,
        };
        exchange.updates.insert(second, update);
        events.push(LedgerEvent::ReceiptAdded { exchange: number, member: id, receipt: second });
        if let Some(member) = self.members.get_mut(&id) {
            member.last_receipt = Some((number, second));
            // L20
            if !member.is_newcomer() {
                member.requested_batches = receipt.requested_batches;
            }
            // L9
            let next = number.saturating_add(2).max(self.first_open.saturating_add(1));
            member.expected_before = member.expected_before.max(next);
        }
    }

    fn examine_held(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        number: u64,
        receipts: &[Hash],
        received: &[(PeerId, u64)],
    ) -> Result<(), RefusalReason> {
        if number < self.first_open {
            return Err(too_late(EXCHANGE, number, self.first_open));
        }
        let exchange = self.known_exchange(number)?;
        if !receipts.is_sorted_by(|a, b| a < b) {
            return Err(RefusalReason::ReceiptList);
        }
        let mut new = 0;
        for &receipt in receipts {
            let unknown = RefusalReason::UnknownReceipt { exchange: number, receipt };
            let update = exchange.updates.get(&receipt).ok_or(unknown)?;
            new += u32::from(!update.is_held_by(member));
        }
        if new == 0 {
            return Err(RefusalReason::Repeated);
        }
        // Bounds the list against spam. Members may have replaced their keys in the meantime.
        let most = 2 * self.rules.max_members as usize;
        let is_possible = exchange.may_have_received(id, member.seat, receipts, received);
        match is_possible && received.len() <= most {
            true => Ok(()),
            false => Err(RefusalReason::Received),
        }
    }

    fn examine_late(&self, id: &PeerId, number: u64) -> Result<(), RefusalReason> {
        let exchange = self.known_exchange(number)?;
        if number < self.first_open {
            return Err(too_late(EXCHANGE, number, self.first_open));
        }
        if number > self.first_open {
            return Err(too_early(EXCHANGE, number, self.first_open));
        }
        if exchange.late.contains(id) { Err(RefusalReason::Repeated) } else { Ok(()) }
    }

    fn examine_state(&self, id: &PeerId, number: u64, hash: &Hash) -> Result<(), RefusalReason> {
        let exchange = self.known_exchange(number)?;
        if let ExchangePhase::Passed { .. } = exchange.phase {
            return Err(RefusalReason::PassedExchange { exchange: number });
        }
        if number > self.first_pending || exchange.is_open() {
            return Err(too_early(EXCHANGE, number, self.first_pending));
        }
        match exchange.outer_states.get(id) {
            Some(first) => examine_second(exchange, number, id, first == hash),
            None => Ok(()),
        }
    }

    fn record_state(&mut self, id: PeerId, number: u64, hash: Hash, events: &mut Vec<LedgerEvent>) {
        let Some(exchange) = self.exchanges.get_mut(&number) else { return };
        if let Some(&first) = exchange.outer_states.get(&id) {
            exchange.contradictions.insert(id);
            let (member, second) = (id, hash);
            events.push(LedgerEvent::Contradiction { exchange: number, member, first, second });
            return;
        }
        exchange.outer_states.insert(id, hash);
        match exchange.phase {
            ExchangePhase::Settled { outer_state } if outer_state != hash => {
                events.push(LedgerEvent::OuterStateDiffers { exchange: number, member: id });
            }
            _ => {}
        }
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
        let is_ejected = |c: &Conviction| c.member == *key && c.offence.is_slashable();
        if self.convictions.iter().any(is_ejected) {
            return Err(RefusalReason::Ejected(*key));
        }
        match self.members.contains_key(key) {
            true => Err(RefusalReason::AlreadyMember(*key)),
            false => Ok(()),
        }
    }

    /// L4
    pub(super) fn examine_height(&self, used: u64, height: u64) -> Result<(), RefusalReason> {
        let next = self.height.saturating_add(1);
        if height > next {
            return Err(too_early(BLOCK, height, next));
        }
        if height <= used { Err(too_late(BLOCK, height, next)) } else { Ok(()) }
    }

    /// Whether another member with this stake may join.
    pub(super) fn has_room(&self, stake: u64) -> bool {
        let all = self.members.values().fold(stake, |sum, m| sum.saturating_add(m.stake));
        self.members.len() < self.rules.max_members as usize && all < MAX_STAKE
    }

    pub(super) fn known_exchange(&self, number: u64) -> Result<&ExchangeRecord, RefusalReason> {
        self.exchanges.get(&number).ok_or_else(|| match self.exchanges.last_key_value() {
            Some((&last, _)) if number > last => too_early(EXCHANGE, number, last),
            _ => too_late(EXCHANGE, number, self.first_open),
        })
    }
}

/// A second statement where only one is allowed. A conflicting one is accepted once, as evidence.
/// L10
fn examine_second(
    exchange: &ExchangeRecord,
    number: u64,
    id: &PeerId,
    same: bool,
) -> Result<(), RefusalReason> {
    match exchange.contradictions.contains(id) {
        _ if same => Err(RefusalReason::Repeated),
        true => Err(RefusalReason::ContradictionKnown { exchange: number }),
        false => Ok(()),
    }
}

fn too_early(what: &'static str, number: u64, now: u64) -> RefusalReason {
    RefusalReason::TooEarly { what, number, now }
}

fn too_late(what: &'static str, number: u64, now: u64) -> RefusalReason {
    RefusalReason::TooLate { what, number, now }
}
