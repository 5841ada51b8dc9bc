//! The charter: all of a federation's configuration that can change, in one value.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};

use super::rules::require_range;
use super::{
    Amendment, Corpora, Economy, LearningRate, MAX_BATCHES, MAX_DATASET_PERCENT, MAX_ROUND_STEPS,
    Member, Members, Rules, RulesError, Seat,
};

/// The configuration in force. Only an accepted [`Amendment`] replaces it. Within it,
/// volunteers come and go on the places that it grants.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Charter {
    /// The number of amendments so far.
    pub number: u64,
    /// The first round that follows it.
    pub first_round: u64,
    pub members: Members,
    /// The fraction of the shares whose updates may be adversarial (f).
    pub byzantine_fraction: ByzantineFraction,
    /// The volunteers' largest share of a round's aggregation weight, in percent.
    pub volunteer_percent: u8,
    /// How often the model has grown.
    pub model_size: u8,
    /// The peak learning rate, if it is not that of the genesis file.
    pub lr: Option<LearningRate>,
    /// The run ends when this many batches have counted.
    pub total_batches: u64,
    /// Inner steps of a round (H).
    pub inner_steps: u64,
    /// The base audit rate (p), in percent. 0: no audits and no pay.
    pub audit_percent: u8,
    /// What the members train on, unless they are private.
    pub corpora: Corpora,
    /// Rewards and fees.
    pub economy: Economy,
}

impl Charter {
    /// The next charter, with the fields that `amendment` names. What depends on the rest of the
    /// ledger, such as rollbacks and reinstatements, is left to
    /// [`Ledger::charter_after`](super::Ledger::charter_after).
    pub(crate) fn amended(&self, amendment: &Amendment, rules: &Rules) -> Result<Self, RulesError> {
        // First, because each new key is expensive to check.
        let seats = (self.members.invited().count() + amendment.join.len()) as u64;
        require_range("the number of members", seats, 1..=rules.max_members.into())?;
        let mut next = self.clone();
        next.number = self.number.saturating_add(1);
        next.amend_members(amendment)?;
        next.byzantine_fraction = amendment.byzantine_fraction.unwrap_or(self.byzantine_fraction);
        next.volunteer_percent = amendment.volunteer_percent.unwrap_or(self.volunteer_percent);
        next.model_size = amendment.model_size.unwrap_or(self.model_size);
        next.lr = amendment.lr.or(self.lr);
        next.total_batches = amendment.total_batches.unwrap_or(self.total_batches);
        next.inner_steps = amendment.inner_steps.unwrap_or(self.inner_steps);
        next.audit_percent = amendment.audit_percent.unwrap_or(self.audit_percent);
        next.economy = amendment.economy.unwrap_or(self.economy);
        next.corpora = self.corpora.amended(&amendment.data, &next.members)?;
        let size = u64::from(self.model_size);
        require_range("the model size", next.model_size.into(), size..=size + 1)?;
        Ok(next)
    }

    fn amend_members(&mut self, amendment: &Amendment) -> Result<(), RulesError> {
        let number = self.number;
        for (seat, change) in &amendment.members {
            let member = self.active_member(*seat)?;
            if member.is_volunteer() {
                return Err(RulesError::Invalid(
                    "a volunteer's grant and key are fixed; invite it with a new key instead",
                ));
            }
            member.grant = change.applied_to(member.grant);
            if let Some(key) = change.key.filter(|key| *key != member.key) {
                member.key = key;
                member.key_charter = number;
            }
            if member.is_removed() {
                return Err(NO_GRANT);
            }
        }
        for seat in &amendment.remove {
            self.active_member(*seat)?.remove();
        }
        for (key, grant) in &amendment.join {
            if grant.is_empty() {
                return Err(NO_GRANT);
            }
            self.members.add(*key, *grant, None, number);
        }
        let hosts = self.members.clone();
        self.members.remove_volunteers(|it| it.place.is_some_and(|it| !hosts.is_granted(it)));
        let new_keys = self.members.iter().filter(|member| member.key_charter == number);
        match new_keys.map(|member| member.key).find(|key| !key.is_valid_key()) {
            Some(key) => Err(RulesError::NoKey(key)),
            None => Ok(()),
        }
    }

    /// A removal is final: otherwise an older proposal could undo it.
    fn active_member(&mut self, seat: Seat) -> Result<&mut Member, RulesError> {
        let member = self.members.get_mut(seat).filter(|member| !member.is_removed());
        member.ok_or(RulesError::UnknownSeat(seat))
    }

    /// Whether there are private members, with at most f of all shares, present or not.
    pub fn tolerates_private_members(&self) -> bool {
        let private = self.members.shares_where(|member| member.grant.is_private);
        private > 0 && !self.byzantine_fraction.is_exceeded_by(private, self.members.total_shares())
    }

    /// Checks that every value is in its range, and that the members' keys differ.
    pub(crate) fn check(&self, rules: &Rules) -> Result<(), RulesError> {
        let sizes = rules.growth.sizes.len().max(1) as u64;
        let most_members = rules.max_members.into();
        let third = ByzantineFraction::THIRD.0.into();
        let dataset_percent = self.economy.dataset_percent.into();
        // Volunteers count by their places, so that none can keep an amendment from being valid.
        let invited = self.members.invited().count() as u64;
        require_range("the number of members", invited, 1..=most_members)?;
        require_range(
            "byzantine_fraction in 3000ths",
            self.byzantine_fraction.0.into(),
            0..=third,
        )?;
        require_range("the model size", self.model_size.into(), 0..=sizes - 1)?;
        require_range("total_batches", self.total_batches, 1..=u64::MAX)?;
        require_range("inner_steps", self.inner_steps, 1..=MAX_ROUND_STEPS)?;
        require_range("audit_percent", self.audit_percent.into(), 0..=100)?;
        require_range("dataset_percent", dataset_percent, 0..=MAX_DATASET_PERCENT.into())?;
        if self.members.total_votes() == 0 {
            return Err(RulesError::Invalid("no member would have a vote; keep one validator"));
        }
        if self.lr.is_some_and(|lr| !lr.is_valid()) {
            return Err(RulesError::Invalid("optim.lr must be from 1e-12 to 10"));
        }
        self.corpora.check()?;
        let mut keys = BTreeSet::new();
        for Member { key, grant, .. } in self.members.iter() {
            require_range("a grant of shares", grant.shares.into(), 0..=MAX_BATCHES.into())?;
            if !keys.insert(key) {
                return Err(RulesError::MemberTwice(*key));
            }
        }
        self.check_places(rules)
    }

    fn check_places(&self, rules: &Rules) -> Result<(), RulesError> {
        let places = self.members.total_places();
        let seats = self.members.invited().count() as u64 + places;
        require_range("the number of members and places", seats, 1..=rules.max_members.into())?;
        require_range("volunteers.percent", self.volunteer_percent.into(), 10..=90)?;
        if self.members.iter().any(|member| member.grant.places > 0 && !member.is_validator()) {
            return Err(RulesError::Invalid("only a member with votes can have places"));
        }
        if places > 0 && self.byzantine_fraction != ByzantineFraction::THIRD {
            return Err(RulesError::Invalid(
                "places for volunteers need federation.byzantine_fraction = 0.3333",
            ));
        }
        Ok(())
    }
}

const NO_GRANT: RulesError =
    RulesError::Invalid("a member needs votes or shares; to take both away, remove it");

/// The fraction of the shares whose updates may be adversarial (f), in units of 1/3000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct ByzantineFraction(pub u16);

impl ByzantineFraction {
    /// Every update is trusted, and any one of them closes a round.
    pub const ZERO: Self = Self(0);
    /// The maximum, which consensus itself always tolerates.
    pub const THIRD: Self = Self(1000);
    /// The denominator.
    pub const ONE: u16 = 3000;

    /// f times `all`, rounded down.
    pub fn times(self, all: u64) -> u64 {
        (u128::from(all) * u128::from(self.0) / u128::from(Self::ONE)) as u64
    }

    /// Whether `shares` out of `all` is more than f, and so includes a correct trainer.
    pub fn is_exceeded_by(self, shares: u64, all: u64) -> bool {
        shares > self.times(all)
    }

    /// Whether updates with `shares` out of `all` close a round: more than 2f.
    pub fn is_quorum(self, shares: u64, all: u64) -> bool {
        u128::from(shares) * u128::from(Self::ONE) > 2 * u128::from(self.0) * u128::from(all)
    }
}
