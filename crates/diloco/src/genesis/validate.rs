//! Validation of a genesis file.

use std::collections::BTreeSet;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{ATOMS_PER_NEURO, Amount, Economy, MAX_SPAN_ROUNDS, MAX_STAKE};

use super::{Genesis, GenesisMember, NO_KEY};
use crate::aggregate::{Clip, MAX_PEERS};
use crate::genesis::is_plain_name;

impl Genesis {
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        errors.merge(self.plan(Hash([0; 32])));
        errors.merge(self.outer_settings());
        let steps = self.train.steps;
        let inner = self.outer.inner_steps;
        if inner > 0 && !steps.is_multiple_of(inner) {
            let whole = steps.next_multiple_of(inner);
            let reason =
                format!("{steps} is not a multiple of outer.inner_steps = {inner}; use {whole}");
            errors.push("train.steps", reason);
        }
        errors.merge(self.validate_growth());
        errors.merge(self.validate_privacy());
        let rounds = self.validate_rounds();
        let are_rounds_valid = rounds.is_ok();
        errors.merge(rounds);
        self.validate_robustness(&mut errors);
        if let Some(reason) = self.excessive_pay() {
            errors.push("economy.round_pay", reason);
        }
        if self.members.is_empty() {
            errors.push("members", "a federation needs at least one [[members]] table");
        } else if let Some(reason) = self.stake_overflow() {
            errors.push("members.stake", reason);
        } else if are_rounds_valid
            && let Err(error) = self.rules(Hash([0; 32]), &vec![0; 1 + self.max_growths()]).check()
        {
            errors.push("federation", error);
        }
        let most = self.federation.max_members;
        let reason = format!("{most} is above {MAX_PEERS}, the most updates that are aggregated");
        errors.require(most as usize <= MAX_PEERS, "federation.max_members", reason);
        let name = &self.federation.name;
        let reason = format!("{name:?} must have 1 to 64 letters, digits, `-`, `_`, `.`");
        errors.require(is_plain_name(name), "federation.name", reason);
        let reason = "a federation starts with one dataset; add more with `node propose --data`";
        errors.require(self.data.mixture.is_empty(), "data.mixture", reason);
        let reason = "members do not share these directories; use `neuroshard eval --data`";
        errors.require(self.data.validation.is_empty(), "data.validation", reason);
        self.validate_members(&mut errors);
        errors.into_result()
    }

    /// Checks the budget, spans, snapshots and windows.
    fn validate_rounds(&self) -> Result<(), ValidationErrors> {
        let federation = &self.federation;
        let mut errors = ValidationErrors::new();
        let inner = self.outer.inner_steps.max(1);
        for (key, value, most) in [
            ("span_steps", federation.span_steps, MAX_SPAN_ROUNDS.saturating_mul(inner)),
            ("snapshot_rounds", federation.snapshot_rounds, MAX_SPAN_ROUNDS),
            ("audit_percent", federation.audit_percent.into(), 100),
            ("draw_window_s", federation.draw_window_s, federation.audit_window_s),
        ] {
            let least = u64::from(key != "audit_percent");
            let reason = format!("{value} must be from {least} to {most}");
            errors.require((least..=most).contains(&value), format!("federation.{key}"), reason);
        }
        if let Some(tokens) = federation.tokens.filter(|tokens| !(1.0..=1e18).contains(tokens)) {
            errors.push("federation.tokens", format!("{tokens} must be from 1 to 1e18"));
        }
        if let Some(f) = federation.byzantine_fraction.filter(|f| !(0.0..=0.3334).contains(f)) {
            let reason = format!("{f} must be from 0 to 0.3333; consensus tolerates no more");
            errors.push("federation.byzantine_fraction", reason);
        }
        errors.into_result()
    }

    /// Refuses settings under which the aggregation rule could not bound a Byzantine member.
    fn validate_robustness(&self, errors: &mut ValidationErrors) {
        let trusting = "set federation.byzantine_fraction = 0 to trust every update";
        if self.aggregate.clip == Clip::None && self.may_distrust_updates() {
            let reason = format!(
                "\"none\" lets one member move the model arbitrarily; leave it out, or {trusting}"
            );
            errors.push("aggregate.clip", reason);
        }
        let dominant = self.byzantine_fraction().dominant_member(&self.members, |it| it.stake);
        if let Some(GenesisMember { name, stake, .. }) = dominant {
            let all: u128 = self.members.iter().map(|member| u128::from(member.stake)).sum();
            let reason = format!(
                "{name} has {}% of the stake, so the others cannot outvote its updates; give it \
                 less than half, or {trusting}",
                100 * u128::from(*stake) / all
            );
            errors.push("members.stake", reason);
        }
    }

    fn validate_members(&self, errors: &mut ValidationErrors) {
        let mut seen = BTreeSet::new();
        for member in &self.members {
            let name = &member.name;
            for text in member.addresses.iter().chain([name]) {
                let reason = format!("two members share {text:?}; each needs its own");
                errors.require(seen.insert(text), "members", reason);
            }
            let reason = format!("{name} has none; `neuroshard node key` on its machine prints it");
            errors.require(member.key != NO_KEY, "members.key", reason);
            for address in &member.addresses {
                if let Err(error) = address.parse::<NodeAddress>() {
                    errors.push("members.addresses", format!("{name}: {error}"));
                }
            }
        }
    }

    /// Whether the total stake would overflow.
    fn stake_overflow(&self) -> Option<String> {
        let all: u128 = self.members.iter().map(|member| u128::from(member.stake)).sum();
        let most = (MAX_STAKE - 1) / ATOMS_PER_NEURO;
        (all > u128::from(most))
            .then(|| format!("all members have {all} NEURO together; at most {most} are possible"))
    }

    /// Whether rewards would be capped below the configured amount to keep fraud unprofitable.
    fn excessive_pay(&self) -> Option<String> {
        let pay = self.economy.round_pay;
        let percent = self.audit_percent();
        let stake =
            self.members.iter().map(|member| member.stake).filter(|stake| *stake > 0).min()?;
        let most = Economy::most_pay(stake.saturating_mul(ATOMS_PER_NEURO), percent)
            / self.span_rounds().max(1);
        // The default was not chosen by the user, and deposits soon lift the cap on it.
        (percent > 0 && pay.0 > most && pay > Economy::default().round_pay).then(|| {
            format!(
                "with a stake of {stake} NEURO and {percent}% audits, a round pays {} at most; \
                 lower it, or raise the stakes (members.stake)",
                Amount(most)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;

    use super::*;
    use crate::genesis::tests::genesis;

    #[test]
    fn pay_that_would_make_fraud_profitable_is_rejected() {
        let mut genesis = genesis();
        genesis.federation.span_steps = 10 * genesis.outer.inner_steps;
        genesis.economy.round_pay = Amount(ATOMS_PER_NEURO / 1000);
        assert_eq!(genesis.validate(), Ok(()));
        genesis.economy.round_pay.0 += 1;
        let errors = genesis.validate().unwrap_err().to_string();
        assert!(errors.contains("a round pays 0.001 at most"), "{errors}");
        for member in &mut genesis.members {
            member.stake = 2;
        }
        assert_eq!(genesis.validate(), Ok(()));
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        assert_eq!(genesis().validate(), Ok(()));
        let mut wrong = genesis();
        wrong.members[0].key = NO_KEY;
        wrong.members[1].addresses = vec!["example.org".into()];
        wrong.federation.name = String::new();
        wrong.outer.inner_steps = 0;
        wrong.federation.max_members = 257;
        let errors = wrong.validate().unwrap_err().to_string();
        for words in [
            "members.key: m1",
            "m2: \"example.org\"",
            "federation.name",
            "inner_steps",
            "max_members: 257",
        ] {
            assert!(errors.contains(words), "no {words} in\n{errors}");
        }
    }

    #[test]
    fn settings_that_the_protocol_cannot_honor_are_rejected() {
        type Change = fn(&mut Genesis);
        let changes: [(&str, Change); 9] = [
            ("federation.span_steps: 0", |g| g.federation.span_steps = 0),
            ("federation.snapshot_rounds: 5000", |g| g.federation.snapshot_rounds = 5000),
            ("federation.draw_window_s: 60", |g| g.federation.audit_window_s = 59),
            ("federation.tokens: NaN", |g| g.federation.tokens = Some(f64::NAN)),
            ("byzantine_fraction: 0.4", |g| g.federation.byzantine_fraction = Some(0.4)),
            ("byzantine_fraction: -1", |g| g.federation.byzantine_fraction = Some(-1.0)),
            ("aggregate.clip", |g| g.aggregate.clip = Clip::None),
            ("members.stake: m4 has 50% of the stake", |g| g.members[3].stake = 3),
            ("outer.overlap_steps: 50 must be below", |g| g.outer.overlap_steps = 50),
        ];
        let mut four = genesis();
        let key = PeerId::from_index(4);
        four.members.push(GenesisMember { name: "m4".into(), key, ..GenesisMember::default() });
        for (words, change) in changes {
            let mut wrong = four.clone();
            change(&mut wrong);
            let errors = wrong.validate().unwrap_err().to_string();
            assert!(errors.contains(words), "no {words} in {errors}");
        }
        four.members[3].stake = 30;
        four.aggregate.clip = Clip::None;
        four.federation.byzantine_fraction = Some(0.0);
        assert_eq!(four.validate(), Ok(()));
    }
}
