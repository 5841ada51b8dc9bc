//! The part of a node's status about the members: their grants, their funds, and the faults that
//! the federation tolerates.

use neuroshard_base::crypto::PeerId;
use neuroshard_page::count;
use neuroshard_protocol::{
    Amount, AuditLot, FaultMargin, Ledger, Member, PlaceId, Seat, UpdateReceipt,
};
use serde::{Deserialize, Serialize};

use super::NodeStatus;

/// A member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub id: PeerId,
    pub seat: Seat,
    pub name: String,
    pub standing: Standing,
    /// Its granted votes. A member with votes is a validator.
    pub votes: u32,
    /// Its shares: the batches per inner step that it may train.
    pub shares: u16,
    /// Whether a host has seated it, without an amendment.
    pub is_volunteer: bool,
    /// The place of a volunteer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<PlaceId>,
    /// Whether it trains on its own text.
    pub is_private: bool,
    /// The chance that a span that it starts now is drawn for an audit, from 0 to 1.
    pub audit_rate: f64,
    /// Whether it is invited and has shares, but nobody can draw its spans.
    pub is_unaudited: bool,
    pub funds: FundsStatus,
    /// Whether it has announced a trainer for which rounds wait.
    pub is_training: bool,
    /// The round of its last update.
    pub last_update: Option<u64>,
    /// For a private member: the epsilon in the latest receipt seen since this node started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// The network path, if it is connected.
    pub route: Option<String>,
    /// Whether it is connected, but its node has long sent nothing.
    pub is_silent: bool,
    /// Whether the chain has halted, and this validator has sent no vote on the next block.
    pub withholds_vote: bool,
    /// Whether it is a validator that has not stored an update for which the round waits.
    pub lacks_update: bool,
    /// Round-trip time in seconds.
    pub round_trip: Option<f64>,
    /// When it last opened a connection to this node.
    pub reached_us: Option<u64>,
    /// Bytes from the member, since this node started.
    pub received_bytes: u64,
    /// Bytes to the member, since this node started.
    pub sent_bytes: u64,
    /// Why the last connection failed.
    pub last_error: Option<String>,
    /// Whether it cannot connect because it has another genesis file or protocol version.
    #[serde(default)]
    pub is_incompatible: bool,
    /// The release of its program, as it last reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// Whether a member may use its grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// It may.
    Active,
    /// It was slashed. It still votes, but cannot train or audit until an amendment.
    Suspended,
    /// Its grant is zero. Its record is deleted once no audit involves it.
    Removed,
}

/// The funds of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FundsStatus {
    /// What a slashing would cost it.
    pub deposit: Amount,
    /// The part of the deposit that is the pay of spans that can still be audited.
    pub unsettled: Amount,
    /// What the deposit retains besides that, before anything flows to the owner.
    pub reserve: Amount,
    /// In the account of its owner.
    pub balance: Amount,
}

/// The faults that the federation survives, whichever members they hit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToleranceStatus {
    /// For blocks and amendments, among the validators.
    pub consensus: MarginStatus,
    /// For rounds and aggregation, among the members with shares.
    pub training: MarginStatus,
}

/// The faults that one mechanism survives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarginStatus {
    /// The members that take part in it.
    pub members: usize,
    /// How many of them may be offline.
    pub offline: usize,
    /// How many of them may be Byzantine.
    pub byzantine: usize,
    /// The members whose absence alone stops it.
    pub essential: Vec<PeerId>,
}

impl NodeStatus {
    /// The standing of the member on a seat. The ledger deletes a removed member after a while.
    #[doc(hidden)]
    pub fn standing(&self, seat: Seat) -> Standing {
        let member = self.members.iter().find(|member| member.seat == seat);
        member.map_or(Standing::Removed, |member| member.standing)
    }
}

impl MemberStatus {
    /// A member without its connection. `before` is its previous status, which remembers its last
    /// update for longer than the ledger does.
    pub(super) fn new(
        ledger: &Ledger,
        member: &Member,
        name: String,
        before: Option<&Self>,
    ) -> Self {
        let Member { seat, key, grant, .. } = *member;
        let receipt = last_receipt(ledger, seat);
        let epsilon = receipt.and_then(|receipt| receipt.result.epsilon_millionths);
        let audit_rate = Self::audit_chance(ledger, member);
        let standing = if member.is_removed() {
            Standing::Removed
        } else if ledger.convictions().is_suspended(seat) {
            Standing::Suspended
        } else {
            Standing::Active
        };
        Self {
            id: key,
            seat,
            name,
            standing,
            votes: grant.votes,
            shares: grant.shares,
            is_volunteer: member.is_volunteer(),
            place: member.place,
            is_private: grant.is_private,
            audit_rate,
            is_unaudited: member.is_trainer() && !member.is_volunteer() && audit_rate == 0.0,
            funds: FundsStatus::new(ledger, &key),
            is_training: is_training(ledger, member),
            last_update: receipt.map(|receipt| receipt.round).or_else(|| before?.last_update),
            epsilon: epsilon.map(|millionths| millionths as f64 / 1e6).or_else(|| before?.epsilon),
            route: None,
            is_silent: false,
            withholds_vote: false,
            lacks_update: member.is_validator() && lacks_update(ledger, seat),
            round_trip: None,
            reached_us: None,
            received_bytes: 0,
            sent_bytes: 0,
            last_error: None,
            is_incompatible: false,
            version: None,
        }
    }

    /// The chance that a span that a member starts now is drawn for an audit, from 0 to 1. It is 0
    /// if no other member may draw it.
    pub fn audit_chance(ledger: &Ledger, member: &Member) -> f64 {
        let has_auditor = ledger.members().iter().any(|other| {
            let is_suspended = ledger.convictions().is_suspended(other.seat);
            other.seat != member.seat && other.shares() > 0 && !is_suspended
        });
        let rate = if member.is_trainer() && has_auditor { ledger.audit_rate(member) } else { 0 };
        rate as f64 / AuditLot::CERTAIN as f64
    }

    /// Its votes and shares in words.
    pub(super) fn describe_grant(&self) -> String {
        if self.is_volunteer {
            return "volunteer".to_owned();
        }
        format!("{}, {}", count(self.votes.into(), "vote"), count(self.shares.into(), "share"))
    }
}

impl FundsStatus {
    /// The funds of the member with this key. Any other key has only a balance.
    #[doc(hidden)]
    pub fn new(ledger: &Ledger, id: &PeerId) -> Self {
        match ledger.members().by_key(id).and_then(|member| ledger.member_funds(member.seat)) {
            Some(funds) => Self {
                deposit: Amount(funds.deposit),
                unsettled: Amount(funds.unsettled),
                reserve: Amount(funds.reserve),
                balance: Amount(funds.balance),
            },
            None => Self { balance: Amount(ledger.accounts().balance(id)), ..Self::default() },
        }
    }

    /// The deposit and the balance.
    pub fn total(&self) -> Amount {
        Amount(self.deposit.0.saturating_add(self.balance.0))
    }
}

impl ToleranceStatus {
    pub(super) fn new(ledger: &Ledger) -> Self {
        let tolerance = ledger.charter().tolerance();
        let status = |FaultMargin { members, offline, byzantine, essential }| {
            let essential = essential.iter().filter_map(|seat| ledger.members().get(*seat));
            let essential = essential.map(|member| member.key).collect();
            MarginStatus { members, offline, byzantine, essential }
        };
        Self { consensus: status(tolerance.consensus), training: status(tolerance.training) }
    }
}

/// Whether a member's trainer runs, and may publish. The first round also waits for founders whose
/// trainers have never announced themselves, and may be queued for a day.
pub(crate) fn is_training(ledger: &Ledger, member: &Member) -> bool {
    let trainer = ledger.trainer(member.seat);
    let has_appeared = trainer.sequence > 0 || ledger.pending().get(member.seat).is_some();
    trainer.is_running
        && (has_appeared || ledger.open_round() > 0)
        && member.is_trainer()
        && !ledger.convictions().is_suspended(member.seat)
}

fn lacks_update(ledger: &Ledger, validator: Seat) -> bool {
    let timely = |member: &Member| ledger.pending().timely(member.seat);
    let mut updates = ledger.members().invited().filter_map(timely);
    updates.any(|update| !update.is_held_by(validator) && !update.is_ready(ledger.members()))
}

/// A member's newest receipt that the ledger still has.
fn last_receipt(ledger: &Ledger, seat: Seat) -> Option<&UpdateReceipt> {
    let closed = ledger.rounds().iter().rev().filter_map(|(_, record)| record.closed.as_ref());
    let mut accepted = closed.flat_map(|closed| &closed.updates);
    let pending = ledger.pending().get(seat).map(|update| &update.receipt);
    pending.or_else(|| accepted.find(|update| update.seat == seat).map(|update| &update.receipt))
}
