//! Validation of a genesis file.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{Genesis, NO_KEY};
use crate::aggregate::MAX_PEERS;
use crate::crypto::Hash;
use crate::genesis::is_plain_name;
use crate::protocol::{ATOMS_PER_NEURO, Amount, Economy, MAX_STAKE};
use crate::validation::ValidationErrors;

impl Genesis {
    /// Checks the whole genesis file.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        errors.merge(self.plan(Hash([0; 32])));
        errors.merge(self.outer_settings());
        let (steps, inner) = (self.train.steps, self.outer.inner_steps);
        if inner > 0 && !steps.is_multiple_of(inner) {
            let whole = steps.next_multiple_of(inner);
            let reason =
                format!("{steps} is not a multiple of outer.inner_steps = {inner}; use {whole}");
            errors.push("train.steps", reason);
        }
        errors.merge(self.validate_growth());
        errors.merge(self.validate_privacy());
        let (has_audits, kept) = (self.audit_percent() > 0, self.federation.kept_exchanges);
        let reason = "audits do not support fragments yet; use 0, or outer.fragments = 1";
        errors.require(
            !has_audits || self.outer.fragments <= 1,
            "federation.audit_percent",
            reason,
        );
        let reason = format!(
            "{kept} is below {LEAST_KEPT}, so no audit could finish; raise it, or set \
             federation.audit_percent = 0"
        );
        errors.require(!has_audits || kept >= LEAST_KEPT, "federation.kept_exchanges", reason);
        if let Some(reason) = self.excessive_pay() {
            errors.push("economy.round_pay", reason);
        }
        if self.members.is_empty() {
            errors.push("members", "a federation needs at least one [[members]] table");
        } else if let Some(reason) = self.stake_overflow() {
            errors.push("members.stake", reason);
        } else if let Err(error) =
            self.rules(Hash([0; 32]), &vec![0; 1 + self.max_growths()]).check()
        {
            errors.push("federation", error);
        }
        let most = self.federation.max_members;
        let reason = format!("{most} is above {MAX_PEERS}, the most updates that are aggregated");
        errors.require(most as usize <= MAX_PEERS, "federation.max_members", reason);
        let name = &self.federation.name;
        let reason = format!("{name:?} must have 1 to 64 letters, digits, `-`, `_`, `.`");
        errors.require(is_plain_name(name), "federation.name", reason);
        self.validate_members(&mut errors);
        errors.into_result()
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
                let parsed = address.parse::<SocketAddr>();
                let is_reachable = parsed.is_ok_and(|parsed| !parsed.ip().is_unspecified());
                let reason = format!("{address:?} of {name} is not a reachable `address:port`");
                errors.require(is_reachable, "members.addresses", reason);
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
        let (pay, percent) = (self.economy.round_pay, self.audit_percent());
        let stake =
            self.members.iter().map(|member| member.stake).filter(|stake| *stake > 0).min()?;
        let most = Economy::most_pay(stake.saturating_mul(ATOMS_PER_NEURO), percent);
        (percent > 0 && pay.0 > most).then(|| {
            format!(
                "with a stake of {stake} NEURO and {percent}% audits, a round pays {} at most; \
                 take less, or larger stakes (members.stake)",
                Amount(most)
            )
        })
    }
}

/// Rounds that an audit may take, with all that comes before and after.
const LEAST_KEPT: u64 = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate;
    use crate::crypto::PeerId;
    use crate::genesis::GenesisMember;
    use crate::genesis::tests::genesis;

    #[test]
    fn pay_that_would_make_fraud_worthwhile_is_named() {
        let mut genesis = genesis();
        genesis.economy.round_pay = Amount(ATOMS_PER_NEURO / 100);
        assert_eq!(genesis.validate(), Ok(()));
        genesis.economy.round_pay.0 += 1;
        let errors = genesis.validate().unwrap_err().to_string();
        assert!(errors.contains("a round pays 0.01 at most"), "{errors}");
        genesis.members.iter_mut().for_each(|member| member.stake = 2);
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
            "\"example.org\" of m2",
            "federation.name",
            "inner_steps",
            "max_members: 257",
        ] {
            assert!(errors.contains(words), "no {words} in\n{errors}");
        }
    }

    #[test]
    fn rules_that_cannot_outvote_anybody_are_refused() {
        let errors = |stakes: &[u64], aggregate: &aggregate::Config| {
            let member = |(stake, index): (&u64, u64)| GenesisMember {
                name: format!("m{index}"),
                key: PeerId::from_index(index),
                stake: *stake,
                ..GenesisMember::default()
            };
            let members = stakes.iter().zip(1..).map(member).collect();
            Genesis { members, aggregate: aggregate.clone(), ..genesis() }
                .validate()
                .err()
                .unwrap_or_default()
                .to_string()
        };
        let faulty = |faulty| aggregate::Config { faulty, ..aggregate::Config::default() };
        let krum = aggregate::Config { rule: Rule::Krum, ..faulty(None) };
        for (stakes, aggregate) in [
            (&[1][..], faulty(None)),
            (&[1, 1], faulty(None)),
            (&[2, 1], faulty(Some(0))),
            (&[2, 1], aggregate::Config::plain_mean()),
            (&[1, 1, 1, 0], faulty(Some(1))),
            (&[40, 20, 20, 20], faulty(None)),
            (&[1 << 30, 1 << 29, (1 << 29) + 1, 1 << 29], faulty(None)),
            (&[1; 5], krum.clone()),
        ] {
            assert_eq!(errors(stakes, &aggregate), "", "{stakes:?} {aggregate:?}");
        }
        for (stakes, aggregate, words) in [
            (&[2, 1][..], faulty(None), "members.stake: m1 has 66% of the stake"),
            (&[1, 1, 4, 2], faulty(None), "members.stake: m3 has 50% of the stake"),
            (&[1, 1], faulty(Some(1)), "there are 2: set aggregate.faulty to 0; or"),
            (&[1, 1, 1, 0], faulty(Some(2)), "there are 3: set aggregate.faulty to 1 or less"),
            (&[40, 20, 20, 20], faulty(Some(2)), "leave aggregate.faulty out"),
            (&[1; 4], krum, "use geometric_median"),
        ] {
            let found = errors(stakes, &aggregate);
            assert!(found.contains(words), "no {words} in {found}");
        }
    }
}
