//! Who may audit whom; verdicts, suspension and ejection. L21 to L24, L40

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason, UpdateRecord};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{AuditChance, AuditFinding, AuditSampler, Offence, Quorum, Receipt};

/// A member's conviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Conviction {
    /// The convicted member.
    pub member: PeerId,
    /// The exchange of the update that it is about, its own or another one's.
    pub exchange: u64,
    /// ID of the receipt's transaction.
    pub receipt: Hash,
    /// The offence.
    pub offence: Offence,
}

/// What the members have decided about an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// Its member is guilty.
    Guilty(Offence),
    /// [`AuditFinding::Equal`] or [`AuditFinding::ForcedError`] is right.
    Right(AuditFinding),
}

impl Verdict {
    fn offence(self) -> Option<Offence> {
        match self {
            Self::Guilty(offence) => Some(offence),
            Self::Right(_) => None,
        }
    }

    /// Whether this finding agrees with the verdict.
    fn confirms(self, finding: AuditFinding) -> bool {
        match self {
            Self::Right(right) => finding == right,
            Self::Guilty(Offence::NoState) => finding == AuditFinding::NoState,
            Self::Guilty(_) => finding.is_accusation(),
        }
    }

    /// The offence of an auditor whose finding contradicts the verdict.
    fn contradicts(self, finding: AuditFinding) -> Option<Offence> {
        match (self, finding) {
            // The state may have been served only to others.
            (_, AuditFinding::NoState) | (Self::Guilty(Offence::NoState), _) => None,
            (Self::Right(right), finding) if finding == right => None,
            (Self::Right(_), finding) if finding.is_accusation() => Some(Offence::FalseAccusation),
            (Self::Guilty(_), finding) if finding.is_accusation() => None,
            _ => Some(Offence::FalseAudit),
        }
    }
}

impl Ledger {
    /// Whether a member trains on a private dataset. L40
    pub fn is_private(&self, member: &PeerId) -> bool {
        self.rules.private_members.contains_key(member)
    }

    /// Whether `auditor` may replay a member's updates and see its states. L40
    pub fn may_audit(&self, auditor: &PeerId, member: &PeerId) -> bool {
        let auditors = self.rules.private_members.get(member);
        auditors.is_none_or(|auditors| auditors.contains(auditor))
    }

    /// Whether anybody may audit a member. L40
    pub(super) fn has_auditors(&self, member: &PeerId) -> bool {
        self.rules.private_members.get(member).is_none_or(|auditors| !auditors.is_empty())
    }

    /// Whether the rules name the key of a member. L40
    pub(super) fn has_fixed_key(&self, member: &PeerId) -> bool {
        let mut auditors = self.rules.private_members.values();
        self.is_private(member) || auditors.any(|auditors| auditors.contains(member))
    }

    /// L21
    pub(super) fn examine_audit(
        &self,
        id: &PeerId,
        exchange: u64,
        receipt: &Hash,
        finding: AuditFinding,
    ) -> Result<(), RefusalReason> {
        if self.rules.audit_percent == 0 {
            return Err(RefusalReason::NoAudits);
        }
        let unknown = RefusalReason::UnknownReceipt { exchange, receipt: *receipt };
        let update = self.known_exchange(exchange)?.updates.get(receipt).ok_or(unknown)?;
        match finding {
            // L40
            _ if !self.may_audit(id, &update.member) => {
                Err(RefusalReason::NotAuditor(update.member))
            }
            // L24
            _ if update.member == *id && finding.offence().is_some() => {
                Err(RefusalReason::OwnUpdate)
            }
            _ if update.findings.contains_key(id) => Err(RefusalReason::Repeated),
            AuditFinding::Equal | AuditFinding::ForcedError => Ok(()),
            // An accusation forces all members to replay.
            _ if !update.is_disputed() && !self.may_accuse(id) => Err(RefusalReason::Accusations),
            _ => Ok(()),
        }
    }

    /// The secret with which a member sampled the update with this receipt, if it did. `secret`
    /// takes the exchange of the committing receipt: the member's last timely one before the
    /// update. L21
    pub fn drawn_secret(
        &self,
        auditor: &PeerId,
        exchange: u64,
        receipt: &Hash,
        secret: impl Fn(u64) -> Hash,
    ) -> Option<Hash> {
        let record = self.exchanges.get(&exchange)?;
        let update = record.updates.get(receipt)?;
        // L40
        let auditors = match self.rules.private_members.get(&update.member) {
            Some(own) if !own.contains(auditor) => return None,
            Some(own) => own.len() as u64,
            None => record.auditors,
        };
        let mut before = self.exchanges.range(..exchange).rev();
        let fixed = before.find_map(|(number, record)| {
            let (_, own) = record.update_from(auditor)?;
            (own.came_in <= *number).then_some((*number, own.receipt.audit_secret))
        });
        let ((number, commitment), outer_state) = (fixed?, self.outer_state_before(exchange)?);
        // L35
        let percent = if update.is_from_newcomer { 100 } else { self.rules.audit_percent };
        let member = update.member;
        let chance = AuditChance { exchange, member, outer_state, percent, auditors };
        let secret = secret(number);
        let is_drawn = AuditSampler::commitment(&secret) == commitment && chance.is_drawn(&secret);
        is_drawn.then_some(secret)
    }

    /// Whether the ledger knows an update's starting state. L5
    pub(super) fn can_audit(&self, receipt: &Receipt) -> bool {
        let is_known = |id: &Hash| self.exchanges.values().any(|r| r.updates.contains_key(id));
        self.rules.audit_percent == 0
            || receipt.is_fresh
            || receipt.previous.as_ref().is_some_and(is_known)
    }

    /// Whether a member may open a dispute: one at a time, and not after a false accusation.
    fn may_accuse(&self, id: &PeerId) -> bool {
        let is_trusted = self.members.get(id).is_some_and(|m| m.disputes_from <= self.first_open);
        let mut updates = self.exchanges.values().flat_map(|record| record.updates.values());
        let accuses = |finding: &AuditFinding| finding.offence().is_some();
        is_trusted && !updates.any(|u| u.is_disputed() && u.findings.get(id).is_some_and(accuses))
    }

    /// Applies the verdicts that have a quorum. L22, L23, L24
    pub(super) fn judge(&mut self, events: &mut Vec<LedgerEvent>) {
        // One at a time, because each ejection changes the quorum.
        while let Some((exchange, receipt, verdict)) = self.next_verdict() {
            let update = self.exchanges.get_mut(&exchange);
            let Some(update) = update.and_then(|known| known.updates.get_mut(&receipt)) else {
                return;
            };
            update.is_judged = true;
            update.is_unproved = verdict == Verdict::Guilty(Offence::NoState);
            let (member, findings) = (update.member, update.findings.clone());
            // Perhaps only they could not fetch it, but they must not keep all members busy.
            if let Verdict::Right(_) = verdict {
                let silent = findings.iter().filter(|(_, f)| **f == AuditFinding::NoState);
                let until = self.first_open.saturating_add(self.suspension());
                for (id, _) in silent {
                    if let Some(member) = self.members.get_mut(id) {
                        member.disputes_from = until;
                    }
                }
            }
            if verdict == Verdict::Guilty(Offence::NoState) {
                self.lose_pay(exchange, &member);
            }
            let right = findings.iter().filter(|(_, finding)| verdict.confirms(**finding));
            let finders: Vec<_> = right.map(|(id, _)| *id).collect();
            let guilty = verdict.offence().map(|offence| (member, offence));
            let others = findings.into_iter().filter(|(id, _)| guilty.is_none() || *id != member);
            let others =
                others.filter_map(|(id, finding)| Some((id, verdict.contradicts(finding)?)));
            let offenders: Vec<_> = guilty.into_iter().chain(others).collect();
            for (member, offence) in offenders {
                let conviction = Conviction { member, exchange, receipt, offence };
                self.punish(conviction, &finders, events);
            }
        }
    }

    /// The first disputed update with enough matching findings.
    fn next_verdict(&self) -> Option<(u64, Hash, Verdict)> {
        for (&exchange, record) in &self.exchanges {
            for (&receipt, update) in record.updates.iter().filter(|(_, u)| u.is_disputed()) {
                let holds = |is_meant: &dyn Fn(AuditFinding) -> bool| {
                    self.is_found(update, |id| match update.findings.get(id) {
                        Some(finding) => is_meant(*finding),
                        // The member's own receipt counts as an approval.
                        None => *id == update.member && is_meant(AuditFinding::Equal),
                    })
                };
                let verdict = if holds(&AuditFinding::is_accusation) {
                    Verdict::Guilty(self.usual_offence(&update.findings))
                } else if holds(&|finding| finding == AuditFinding::Equal) {
                    Verdict::Right(AuditFinding::Equal)
                } else if holds(&|finding| finding == AuditFinding::ForcedError) {
                    Verdict::Right(AuditFinding::ForcedError)
                } else if holds(&|finding| finding == AuditFinding::NoState) {
                    Verdict::Guilty(Offence::NoState)
                } else {
                    continue;
                };
                return Some((exchange, receipt, verdict));
            }
        }
        None
    }

    /// Whether the validators that satisfy `found` decide about an update. Those without a running
    /// trainer cannot replay and are not needed, but more than a third of all stake is, so that one
    /// is honest. If only some may audit, they decide alone. L22, L40
    fn is_found(&self, update: &UpdateRecord, found: impl Fn(&PeerId) -> bool) -> bool {
        let may_audit = |id: &PeerId| self.may_audit(id, &update.member);
        let is_able = |id: &PeerId, member: &MemberRecord| {
            let trains = member.expected_before > self.first_open;
            may_audit(id) && (trains || *id == update.member || update.findings.contains_key(id))
        };
        let stake = self.stake_where(|id, _| may_audit(id) && found(id));
        let able = self.stake_where(is_able);
        let all = self.stake_where(|id, _| may_audit(id));
        self.rules.quorum.is_reached(stake, able) && Quorum::TwoThirds.includes_honest(stake, all)
    }

    /// The accusation that has the most stake.
    fn usual_offence(&self, findings: &BTreeMap<PeerId, AuditFinding>) -> Offence {
        let mut stakes: BTreeMap<Offence, u64> = BTreeMap::new();
        for (id, finding) in findings {
            let stake = self.members.get(id).map_or(0, |member| member.stake);
            if let Some(offence) = finding.offence().filter(|offence| offence.is_slashable()) {
                let sum = stakes.entry(offence).or_default();
                *sum = sum.saturating_add(stake);
            }
        }
        let most = stakes.into_iter().max_by_key(|(_, stake)| *stake);
        most.map_or(Offence::Update, |(offence, _)| offence)
    }

    /// Exchanges of the first suspension: twice the mean interval between audits, so offences do
    /// not pay.
    pub(super) fn suspension(&self) -> u64 {
        200 / u64::from(self.rules.audit_percent).max(1)
    }

    /// Ejects or suspends a member. `finders` proved the offence.
    fn punish(
        &mut self,
        conviction: Conviction,
        finders: &[PeerId],
        events: &mut Vec<LedgerEvent>,
    ) {
        if self.members.get(&conviction.member).is_some_and(MemberRecord::is_newcomer) {
            self.close_to_newcomers();
        }
        let ejected = match conviction.offence.is_slashable() {
            true => match self.eject_member(&conviction.member) {
                Some(record) => Some(record),
                None => return,
            },
            false => {
                self.suspend(&conviction.member);
                None
            }
        };
        if self.convictions.len() == KEPT_CONVICTIONS {
            self.convictions.remove(0);
        }
        self.convictions.push(conviction);
        events.push(LedgerEvent::Convicted(conviction));
        if let Some(record) = ejected {
            self.confiscate(conviction.member, &record, finders, events);
        }
    }

    /// Excludes a member's updates for a while. A member that has left loses the equivalent amount.
    /// L23
    fn suspend(&mut self, id: &PeerId) {
        let (first_open, once) = (self.first_open, self.suspension());
        let pay = self.economy.round_pay.0;
        let Some(member) = self.members.get_mut(id) else { return };
        let exchanges = once << member.suspensions.min(MOST_DOUBLINGS);
        let until = first_open.saturating_add(exchanges);
        member.counts_from = member.counts_from.max(until);
        member.disputes_from = until;
        member.suspensions = member.suspensions.saturating_add(1);
        if member.is_leaving() {
            let fine = pay.saturating_mul(exchanges).min(member.own_stake());
            member.stake = member.stake.saturating_sub(fine);
            self.burn(fine);
        }
    }
}

/// Older convictions are forgotten, and their keys may be invited again.
const KEPT_CONVICTIONS: usize = 256;
/// Each suspension doubles the previous one, up to this many times.
const MOST_DOUBLINGS: u32 = 32;
