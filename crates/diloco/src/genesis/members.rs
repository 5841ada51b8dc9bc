//! The founders and their grants.

use std::collections::BTreeSet;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{ArithmeticId, Grant, MAX_BATCHES, Members};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Genesis, arithmetic_numerics};

/// `[[members]]`: a founder. Founders get the seats from 0 on, in the order of these tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GenesisMember {
    /// The name in dashboards and logs.
    pub name: String,
    /// The public key of its node: 64 hexadecimal digits, as `neuroshard node key` prints them.
    #[schemars(with = "String")]
    pub key: PeerId,
    /// Its power in consensus and in amendments. A member with votes is a validator, whose node
    /// should always be online.
    pub votes: u32,
    /// The most batches that it trains per inner step, up to 4096. This is also its weight in the
    /// quorum of a round, in aggregation and in the audit lottery. 0: it does not train.
    pub batches: u16,
    /// Where its node can be reached: `HOST:PORT` with a host name or an IP address, and
    /// `tcp://HOST:PORT` if it runs a relay there.
    pub addresses: Vec<String>,
    /// Whether it trains on text of its own, which it does not share. It is then neither audited
    /// nor paid. With `[privacy]`, its updates are differentially private
    /// (docs/how-to/differential-privacy.md). Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// The arithmetic in which it trains: `bf16`, `f32`, `hopper`, `ampere`, `amx` or `grid`.
    /// Default: that of `[numerics]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arithmetic: Option<String>,
    /// The arithmetics whose spans it audits. Default: that of `[numerics]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replays: Option<Vec<String>>,
}

impl GenesisMember {
    /// Its addresses. In a valid genesis file, all of them parse.
    pub fn parsed_addresses(&self) -> Vec<NodeAddress> {
        self.addresses.iter().filter_map(|text| text.parse().ok()).collect()
    }
}

impl Default for GenesisMember {
    fn default() -> Self {
        Self {
            name: "member".into(),
            key: NO_KEY,
            votes: 1,
            batches: 1,
            addresses: Vec::new(),
            private: false,
            arithmetic: None,
            replays: None,
        }
    }
}

/// A placeholder for which no signature is valid.
const NO_KEY: PeerId = PeerId([0; 32]);

impl Genesis {
    /// A founder's name, or the first digits of any other key.
    pub fn member_name(&self, key: &PeerId) -> String {
        let founder = self.members.iter().find(|member| member.key == *key);
        founder.map_or_else(|| format!("{:.8}", key.to_string()), |member| member.name.clone())
    }

    /// The key of the founder with this name.
    pub fn key_of(&self, name: &str) -> Option<PeerId> {
        self.members.iter().find(|member| member.name == name).map(|member| member.key)
    }

    /// A founder's grant. Unknown arithmetics, which [`Self::validate`] reports, are ignored.
    pub fn grant(&self, member: &GenesisMember) -> Grant {
        let default = Grant::founder(self.arithmetic());
        let arithmetic = member.arithmetic.as_deref().and_then(ArithmeticId::from_name);
        let replays = member
            .replays
            .as_ref()
            .map(|names| names.iter().filter_map(|name| ArithmeticId::from_name(name)).collect());
        Grant {
            votes: member.votes,
            batches: member.batches,
            arithmetic: arithmetic.unwrap_or(default.arithmetic),
            replays: replays.unwrap_or(default.replays),
            is_private: member.private,
            places: 0,
        }
    }

    /// The founders on their seats.
    pub fn founders(&self) -> Members {
        Members::founders(self.members.iter().map(|member| (member.key, self.grant(member))))
    }

    /// The number of founders that train.
    pub fn trainers(&self) -> usize {
        self.members.iter().filter(|member| member.batches > 0).count()
    }

    /// The batches per inner step of all founders together.
    pub fn total_weight(&self) -> u64 {
        self.members.iter().map(|member| u64::from(member.batches)).sum()
    }

    /// The keys of the founders that train on their own text.
    pub fn private_members(&self) -> BTreeSet<PeerId> {
        self.members.iter().filter(|member| member.private).map(|member| member.key).collect()
    }

    pub(super) fn validate_members(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        if self.members.is_empty() {
            let reason = "a federation needs at least one [[members]] table";
            return Err(ValidationErrors::single("members", reason));
        }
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
            self.validate_grant(member, &mut errors);
        }
        let has_validator = self.members.iter().any(|member| member.votes > 0);
        errors.require(has_validator, "members.votes", "nobody has a vote; give a member one");
        let reason = "nobody trains; give a member a batch";
        errors.require(self.trainers() > 0, "members.batches", reason);
        self.validate_coverage(&mut errors);
        errors.into_result()
    }

    fn validate_grant(&self, member: &GenesisMember, errors: &mut ValidationErrors) {
        let name = &member.name;
        let grant = self.grant(member);
        let reason = format!("{name} has neither votes nor batches; give it some, or leave it out");
        errors.require(!grant.is_empty(), "members", reason);
        let reason = format!("{name} has {}; at most {MAX_BATCHES} are possible", grant.batches);
        errors.require(grant.batches <= MAX_BATCHES, "members.batches", reason);
        let trained = member.arithmetic.iter().map(|it| ("members.arithmetic", it));
        let replayed = member.replays.iter().flatten().map(|it| ("members.replays", it));
        for (key, text) in trained.chain(replayed) {
            let reason = format!("{name}: {text:?} is none of {}", ArithmeticId::NAMES.join(", "));
            errors.require(ArithmeticId::from_name(text).is_some(), key, reason);
        }
        if grant.arithmetic == self.arithmetic() {
            return;
        }
        let reason = format!("{name} is differentially private, so it must keep [numerics]");
        errors.require(!(member.private && self.privacy.is_on()), "members.arithmetic", reason);
        // The errors of the federation's own plan are reported once, elsewhere.
        let dataset = Hash([0; 32]);
        if let Some(numerics) = arithmetic_numerics(grant.arithmetic)
            && self.plan(dataset).is_ok()
        {
            errors.merge(self.plan_in(&numerics, dataset));
        }
    }

    /// The ledger refuses the receipts of a member that nobody can audit.
    fn validate_coverage(&self, errors: &mut ValidationErrors) {
        let epoch = self.first_epoch();
        for (founder, member) in self.members.iter().zip(epoch.members.iter()) {
            if member.is_trainer() && !epoch.is_auditable(member) {
                let arithmetic = member.grant.arithmetic.name();
                let reason = format!(
                    "no other trainer replays {arithmetic}, the arithmetic of {}; add \
                     {arithmetic:?} to the `replays` of one",
                    founder.name
                );
                errors.push("members.replays", reason);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_protocol::Seat;

    use super::*;
    use crate::genesis::tests::genesis;

    #[test]
    fn members_are_named_briefly() {
        let genesis = genesis();
        assert_eq!(genesis.member_name(&genesis.members[0].key), genesis.members[0].name);
        assert_eq!(genesis.member_name(&PeerId([0xab; 32])), "abababab");
    }

    #[test]
    fn another_trainer_must_replay_a_public_founders_arithmetic() {
        let mut genesis = genesis();
        let own = genesis.arithmetic().name();
        let other = if own == "f32" { "bf16" } else { "f32" };
        let both = Some(vec![own.to_owned(), other.to_owned()]);
        genesis.members[0].arithmetic = Some(other.into());
        genesis.members[0].replays.clone_from(&both);
        // A validator that does not train never audits.
        genesis.members[1].replays = both;
        genesis.members[1].batches = 0;
        let errors = genesis.validate().unwrap_err().to_string();
        assert!(errors.contains(&format!("replays {other}, the arithmetic of m1")), "{errors}");
        genesis.members[0].private = true;
        assert_eq!(genesis.validate(), Ok(()));
        genesis.members[0].private = false;
        genesis.members[1].batches = 2;
        assert_eq!(genesis.validate(), Ok(()));
        let founders = genesis.founders();
        let grant = |seat| founders.get(Seat(seat)).unwrap().grant;
        assert_eq!(grant(0).arithmetic.name(), other);
        assert!(grant(1).replays.contains(grant(0).arithmetic));
        assert_eq!(grant(2), Grant::founder(genesis.arithmetic()));
    }

    #[test]
    fn invalid_grants_are_reported() {
        type Change = fn(&mut Genesis);
        let changes: [(&str, Change); 7] = [
            ("nobody has a vote", |g| g.members.iter_mut().for_each(|it| it.votes = 0)),
            ("nobody trains", |g| g.members.iter_mut().for_each(|it| it.batches = 0)),
            ("m2 has neither", |g| {
                g.members[1].votes = 0;
                g.members[1].batches = 0;
            }),
            ("m2 has 4097; at most 4096", |g| g.members[1].batches = 4097),
            ("\"fp4\" is none of bf16, f32", |g| g.members[1].arithmetic = Some("fp4".into())),
            ("members.replays: m2", |g| g.members[1].replays = Some(vec!["fp4".into()])),
            ("m2 is differentially private", |g| {
                g.privacy.epsilon = Some(8.0);
                g.members[1].private = true;
                g.members[1].arithmetic = Some("amx".into());
            }),
        ];
        for (words, change) in changes {
            let mut wrong = genesis();
            change(&mut wrong);
            let errors = wrong.validate().unwrap_err().to_string();
            assert!(errors.contains(words), "no {words} in {errors}");
        }
    }
}
