//! The ledger's record of an exchange.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use super::data_division::DataDivision;
use super::member::{MemberRecord, MemberSet};
use super::traffic::UpdateTraffic;
use crate::crypto::{Hash, PeerId};
use crate::protocol::{AuditFinding, Receipt, UpdateBlob};

/// The phase of an exchange, with the height at which it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ExchangePhase {
    /// Updates are accepted.
    #[default]
    Open,
    /// The round has timed out. Updates still count if they are held within the grace blocks.
    Late {
        /// Since this block.
        height: u64,
    },
    /// The updates that count are fixed. Nodes compute the next outer state.
    Closed {
        /// Since this block.
        height: u64,
    },
    /// The members agreed on the next outer state.
    Settled {
        /// Its hash.
        outer_state: Hash,
    },
    /// There was no outer step.
    Passed {
        /// The cause.
        reason: PassReason,
    },
}

/// Why an exchange ended without an outer step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum PassReason {
    /// Too few members had an available update.
    TooFewUpdates,
    /// The members computed different states, and none can win any more.
    Disagreement,
    /// The members did not agree in time.
    Timeout,
}

/// An exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ExchangeRecord {
    /// Its phase.
    pub phase: ExchangePhase,
    /// All published updates, by the identity of the transaction with the receipt.
    pub updates: BTreeMap<Hash, UpdateRecord>,
    /// The updates that count, in the order of the members' keys. Fixed when the exchange closes.
    pub counted: Vec<CountedUpdate>,
    /// The weight that the validators without a counted update would have had. Fixed on closing.
    /// L11
    pub absent: u64,
    /// The members that have reported a timeout.
    pub late: BTreeSet<PeerId>,
    /// Hashes of the next outer state, as members computed it.
    pub outer_states: BTreeMap<PeerId, Hash>,
    /// The members that have equivocated.
    pub contradictions: BTreeSet<PeerId>,
    /// Pending rewards, which are paid when the ledger forgets the exchange. L27
    pub pay: BTreeMap<PeerId, u64>,
    /// Updates that members have fetched and sent, while the exchange was open. L32
    pub traffic: BTreeMap<PeerId, UpdateTraffic>,
    /// How many members can audit an update. Fixed when the exchange opens. L21
    pub(super) auditors: u64,
    /// The data assignment. Fixed when the first exchange of a round opens. L20
    pub(super) data: DataDivision,
}

/// A published update.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UpdateRecord {
    /// The update's author.
    pub member: PeerId,
    /// The member's claim.
    pub receipt: Receipt,
    /// The first open exchange when the receipt arrived; a later one for a straggler.
    pub came_in: u64,
    /// The findings of its auditors.
    pub findings: BTreeMap<PeerId, AuditFinding>,
    /// The auditors that proved they had sampled it. L31
    pub drawn_by: BTreeSet<PeerId>,
    /// Whether its member was on probation when the receipt arrived. L35
    pub is_from_newcomer: bool,
    /// The members that hold its bytes.
    pub(super) holders: MemberSet,
    /// Whether the verdict has been applied.
    pub(super) is_judged: bool,
    /// Whether its reward is forfeited, because nobody could audit it. L23
    pub(super) is_unproved: bool,
}

/// An update that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CountedUpdate {
    /// The update's author.
    pub member: PeerId,
    /// ID of the receipt's transaction.
    pub receipt: Hash,
    /// Its bytes.
    pub update: UpdateBlob,
    /// Its weight in units of 1 / [`WEIGHT_ONE`](super::WEIGHT_ONE). L11
    pub weight: u64,
}

impl ExchangeRecord {
    /// Whether it has not closed.
    pub fn is_open(&self) -> bool {
        matches!(self.phase, ExchangePhase::Open | ExchangePhase::Late { .. })
    }

    /// A member's update, and the identity of the transaction with its receipt.
    pub fn update_from(&self, member: &PeerId) -> Option<(&Hash, &UpdateRecord)> {
        self.updates.iter().find(|(_, update)| update.member == *member)
    }

    /// Replaces a member's key. L28
    pub(super) fn rename(&mut self, old: &PeerId, new: &PeerId) {
        let rename = |id: &mut PeerId| {
            if id == old {
                *id = *new;
            }
        };
        self.counted.iter_mut().for_each(|counted| rename(&mut counted.member));
        for update in self.updates.values_mut() {
            rename(&mut update.member);
            rename_key(&mut update.findings, old, new);
            rename_entry(&mut update.drawn_by, old, new);
        }
        rename_entry(&mut self.late, old, new);
        rename_entry(&mut self.contradictions, old, new);
        rename_key(&mut self.outer_states, old, new);
        rename_key(&mut self.pay, old, new);
        rename_key(&mut self.traffic, old, new);
    }

    /// Removes a former member's statements. Updates that already count stay.
    pub(super) fn forget(&mut self, id: &PeerId, member: &MemberRecord) {
        self.updates.retain(|_, update| update.member != *id);
        self.updates.values_mut().for_each(|update| update.holders.remove(member.seat));
        self.late.remove(id);
        self.outer_states.remove(id);
        self.contradictions.remove(id);
        self.traffic.remove(id);
        for update in self.updates.values_mut() {
            update.findings.remove(id);
            update.drawn_by.remove(id);
        }
    }
}

fn rename_key<T>(map: &mut BTreeMap<PeerId, T>, old: &PeerId, new: &PeerId) {
    if let Some(value) = map.remove(old) {
        map.insert(*new, value);
    }
}

fn rename_entry(set: &mut BTreeSet<PeerId>, old: &PeerId, new: &PeerId) {
    if set.remove(old) {
        set.insert(*new);
    }
}

impl UpdateRecord {
    /// Whether this member has its bytes.
    pub fn is_held_by(&self, member: &MemberRecord) -> bool {
        self.holders.contains(member.seat)
    }

    /// Whether it has an unresolved accusation, missing state or conflicting findings. All members
    /// then audit it. L22
    pub fn is_disputed(&self) -> bool {
        let says = |finding| self.findings.values().any(|found| *found == finding);
        let differ = says(AuditFinding::Equal) && says(AuditFinding::ForcedError);
        let accuses = |finding: &AuditFinding| finding.offence().is_some();
        !self.is_judged && (differ || self.findings.values().any(accuses))
    }
}
