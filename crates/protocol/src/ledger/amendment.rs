//! Votes on amendments, and their effects.
//!
//! Each validator backs at most one amendment. Accepting one clears all votes, because they were
//! cast for a federation that has now changed.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::PeerId;

use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason};
use crate::{
    Amendment, BlobRef, DataSource, MAX_SOURCES, MAX_STAKE, Member, Rules, TrainingChanges,
};

/// An amendment that some validators back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal<'a> {
    /// What it would change.
    pub amendment: &'a Amendment,
    /// Its backers, ordered by key.
    pub backers: Vec<PeerId>,
    /// Their stake, in atoms.
    pub stake: u64,
}

impl Ledger {
    /// The open proposals, ordered by their IDs.
    pub fn proposals(&self) -> Vec<Proposal<'_>> {
        let mut proposals = BTreeMap::new();
        for (id, member) in self.members.iter().filter(|(_, member)| member.is_validator()) {
            let Some(amendment) = member.proposes.as_deref() else { continue };
            let empty = Proposal { amendment, backers: Vec::new(), stake: 0 };
            let proposal = proposals.entry(amendment.id()).or_insert(empty);
            proposal.backers.push(*id);
            proposal.stake = proposal.stake.saturating_add(member.stake);
        }
        proposals.into_values().collect()
    }

    /// The node key of the member that joined with `first_key`.
    pub fn current_key(&self, first_key: &PeerId) -> Result<PeerId, RefusalReason> {
        let found = self.members.iter().find(|(_, member)| member.first_key == *first_key);
        found.map(|(id, _)| *id).ok_or(RefusalReason::UnknownMember(*first_key))
    }

    /// The amendment that was accepted last.
    pub fn last_amendment(&self) -> Option<&Amendment> {
        self.governance.last.as_ref()
    }

    /// The rules after the open round: with the accepted changes that wait for its close.
    pub fn next_rules(&self) -> Rules {
        let mut rules = self.rules.clone();
        rules.amend(self.governance.scheduled.clone());
        rules
    }

    /// The data mixture that was accepted last. Empty for the synthetic language.
    pub fn sources(&self) -> &[DataSource] {
        self.mixture(self.governance.scheduled.sources.as_ref().unwrap_or(&self.rules.sources))
    }

    /// The bundles of the genesis dataset, of [`Self::sources`], and of all known rounds.
    pub fn datasets_in_use(&self) -> BTreeSet<BlobRef> {
        let planned = self.rounds.values().flat_map(|record| &record.plan.sources);
        planned.chain(self.sources()).chain(&self.rules.data).map(|source| source.bundle).collect()
    }

    /// `sources`, or the genesis dataset if there is none.
    pub(super) fn mixture<'a>(&'a self, sources: &'a [DataSource]) -> &'a [DataSource] {
        if sources.is_empty() { self.rules.data.as_slice() } else { sources }
    }

    pub(super) fn examine_vote(
        &self,
        member: &MemberRecord,
        amendment: &Amendment,
    ) -> Result<(), RefusalReason> {
        match member.proposes.as_deref().unwrap_or(&Amendment::default()) == amendment {
            true => Err(RefusalReason::Repeated),
            false => self.examine_amendment(amendment),
        }
    }

    /// Whether an amendment could take effect now.
    pub fn examine_amendment(&self, amendment: &Amendment) -> Result<(), RefusalReason> {
        let Amendment { economy, byzantine_fraction, stakes, remove, training, rollback, .. } =
            amendment;
        if self.is_finished() && (rollback.is_some() || *training != TrainingChanges::default()) {
            return Err(RefusalReason::Finished);
        }
        self.examine_training(training)?;
        // Until the close, a new economy is in force together with the old rules.
        for mut rules in [self.rules.clone(), self.next_rules()] {
            rules.amend(training.clone());
            rules.economy = economy.unwrap_or(rules.economy);
            rules.byzantine_fraction = byzantine_fraction.or(rules.byzantine_fraction);
            rules.check().map_err(RefusalReason::Rules)?;
        }
        if let Some(round) = rollback.filter(|it| !self.restore_points().contains_key(it)) {
            return Err(RefusalReason::NoRestorePoint { round });
        }
        if let Some(id) = remove {
            let id = &self.current_key(id)?;
            let member = self.members.get(id).filter(|member| !member.is_leaving());
            member.ok_or(RefusalReason::UnknownMember(*id))?;
            if self.stake_where(|other, _| other != id) == 0 {
                return Err(RefusalReason::LastValidator);
            }
        }
        if let Some(id) = amendment.reinstate {
            let member = self
                .members
                .get(&self.current_key(&id)?)
                .ok_or(RefusalReason::UnknownMember(id))?;
            if !member.is_suspended() && member.locked_bonds == 0 {
                return Err(RefusalReason::Amendment("the member has not defaulted in a dispute"));
            }
        }
        if let Some((member, auditors)) = &amendment.private_member {
            self.examine_private_member(member, auditors)?;
        }
        self.examine_stakes(stakes)?;
        self.examine_dominance(amendment)
    }

    /// Refuses new stakes, or a new f, under which one validator would dominate the aggregation.
    ///
    /// Other amendments are exempt, removals above all. Members leave and unstake at will, so an
    /// attacker could otherwise arrange that its removal leaves somebody with half of the stake.
    fn examine_dominance(&self, amendment: &Amendment) -> Result<(), RefusalReason> {
        if amendment.stakes.is_empty() && amendment.byzantine_fraction.is_none() {
            return Ok(());
        }
        let mut validators = Vec::new();
        for (id, member) in &self.members {
            if !member.is_validator() || amendment.remove == Some(member.first_key) {
                continue;
            }
            let grant = amendment.stakes.iter().find(|grant| grant.id == member.first_key);
            let granted = grant.map_or(member.granted, |grant| grant.stake);
            let stake = member.stake.saturating_sub(member.granted).saturating_add(granted);
            validators.push(Member { id: *id, stake });
        }
        let fraction = amendment.byzantine_fraction.unwrap_or(self.byzantine_fraction());
        match fraction.dominant_member(&validators, |member| member.stake) {
            Some(member) => Err(RefusalReason::DominantStake(member.id)),
            None => Ok(()),
        }
    }

    fn examine_private_member(
        &self,
        id: &PeerId,
        auditors: &BTreeSet<PeerId>,
    ) -> Result<(), RefusalReason> {
        let validator = |id: &PeerId| {
            let member = self.members.get(&self.current_key(id)?).filter(|it| it.is_validator());
            member.ok_or(RefusalReason::UnknownMember(*id))
        };
        let seat = validator(id)?.seat;
        for auditor in auditors.iter() {
            validator(auditor)?;
        }
        // Its spans are judged by the rules under which they began.
        let has_work = self.pending.updates.contains_key(&self.current_key(id)?)
            || self.spans.values().any(|it| it.seat == seat);
        let why = if has_work {
            "the member has unpaid spans; stop its trainer, and wait until they are paid"
        } else if auditors.contains(id) {
            "a member cannot audit itself"
        } else {
            return Ok(());
        };
        Err(RefusalReason::Amendment(why))
    }

    fn examine_training(&self, changes: &TrainingChanges) -> Result<(), RefusalReason> {
        let require = |holds, why| if holds { Ok(()) } else { Err(RefusalReason::Amendment(why)) };
        require(changes.lr.is_none_or(|lr| lr.is_valid()), "optim.lr must be from 1e-12 to 10")?;
        if let Some(sources) = &changes.sources {
            let bundles = BTreeSet::from_iter(sources.iter().map(|source| source.bundle.hash));
            let is_valid = (1..=MAX_SOURCES).contains(&sources.len())
                && bundles.len() == sources.len()
                && sources.iter().all(|source| source.weight > 0);
            require(is_valid, "a mixture has 1 to 64 different datasets, with weights above 0")?;
        }
        Ok(())
    }

    fn examine_stakes(&self, stakes: &[Member]) -> Result<(), RefusalReason> {
        let mut all = self.members.values().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
        if !stakes.is_sorted_by(|a, b| a.id < b.id) || stakes.iter().any(|it| it.stake == 0) {
            return Err(RefusalReason::Amendment("each member can have one stake, above 0"));
        }
        for Member { id, stake } in stakes {
            let member = self.members.get(&self.current_key(id)?).filter(|it| it.is_validator());
            let member = member.ok_or(RefusalReason::UnknownMember(*id))?;
            all = all.saturating_add(stake.saturating_sub(member.granted));
        }
        match all < MAX_STAKE {
            true => Ok(()),
            false => Err(RefusalReason::Amendment("all stakes together would be too large")),
        }
    }

    /// Drops the proposals that can no longer take effect, and accepts one with two thirds.
    pub(super) fn decide_amendments(&mut self, events: &mut Vec<LedgerEvent>) {
        let mut obsolete = Vec::new();
        let mut accepted = None;
        for Proposal { amendment, backers, stake } in self.proposals() {
            if self.examine_amendment(amendment).is_err() {
                obsolete.extend(backers);
            } else if self.rules.quorum.is_reached(stake, self.all_stake()) {
                accepted = Some(amendment.clone());
            }
        }
        for (id, member) in &mut self.members {
            member.proposes.take_if(|_| accepted.is_some() || obsolete.contains(id));
        }
        if let Some(amendment) = accepted {
            self.accept(amendment, events);
        }
    }

    fn accept(&mut self, amendment: Amendment, events: &mut Vec<LedgerEvent>) {
        let from =
            self.progress.open.saturating_add(if amendment.rollback.is_some() { 1 } else { 2 });
        events.push(LedgerEvent::Amended { id: amendment.id(), from });
        self.rules.economy = amendment.economy.unwrap_or(self.rules.economy);
        if let Some(fraction) = amendment.byzantine_fraction {
            self.rules.set_byzantine_fraction(fraction);
            self.progress.byzantine_fraction = fraction;
        }
        for member in &amendment.stakes {
            self.grant(*member);
        }
        if let Some(member) = amendment.remove.and_then(|id| self.named_mut(id)) {
            member.wants_to_leave = true;
            self.begin_leaving(events);
        }
        if let Some(member) = amendment.reinstate.and_then(|id| self.named_mut(id)) {
            member.counts_from = 0;
            member.locked = 0;
            member.locked_bonds = 0;
        }
        if let Some((member, auditors)) = &amendment.private_member {
            // Their keys cannot change from now on.
            let current = |id| self.current_key(id).unwrap_or(*id);
            let member = current(member);
            let auditors = auditors.iter().map(current).collect();
            self.rules.private_members.insert(member, auditors);
        }
        let earlier = std::mem::take(&mut self.governance.scheduled);
        self.governance.scheduled = amendment.training.clone().or(earlier);
        if let Some(round) = amendment.rollback {
            self.roll_back(round, events);
        }
        self.governance.last = Some(amendment);
    }

    fn named_mut(&mut self, first_key: PeerId) -> Option<&mut MemberRecord> {
        self.members.values_mut().find(|member| member.first_key == first_key)
    }

    /// Sets a member's granted stake, by minting or burning the difference.
    fn grant(&mut self, Member { id, stake }: Member) {
        let Ok(id) = self.current_key(&id) else { return };
        let Some(old) = self.members.get(&id).map(|member| member.granted) else { return };
        let granted = old.min(stake).saturating_add(self.mint(stake.saturating_sub(old)));
        self.burn(old.saturating_sub(stake));
        self.members.entry(id).and_modify(|member| {
            member.stake = member.stake - old + granted;
            member.granted = granted;
        });
    }

    /// Puts the accepted changes into force. No receipt may be pending.
    pub(super) fn apply_scheduled(&mut self) {
        self.rules.amend(std::mem::take(&mut self.governance.scheduled));
    }
}
