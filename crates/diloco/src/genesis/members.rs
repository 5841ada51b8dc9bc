//! The founders and their grants.

use std::collections::BTreeSet;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{Grant, MAX_BATCHES, Members};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Genesis;

/// `[[members]]`: a founder. Founders get the seats from 0 on, in the order of these tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GenesisMember {
    /// The name in dashboards and logs.
    pub name: String,
    /// The public key of its node: 64 hexadecimal digits, as `neuroshard key` prints them.
    #[schemars(with = "String")]
    pub key: PeerId,
    /// Its power in consensus and in amendments. A member with votes is a validator, whose node
    /// should always be online.
    pub votes: u32,
    /// Each share lets it train one batch per inner step; up to 4096. Shares also count in the
    /// quorum of a round, in aggregation and in the audit lottery. 0: it does not train.
    pub shares: u16,
    /// Where its node can be reached: `HOST:PORT` with a host name or an IP address, and
    /// `tcp://HOST:PORT` if it runs a relay there.
    pub addresses: Vec<String>,
    /// Whether it trains on text of its own, which it does not share. It is then neither audited
    /// nor paid. With `[privacy]`, its updates are differentially private
    /// (docs/train/differential-privacy.md). Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

impl GenesisMember {
    /// Its addresses. In a valid genesis file, all of them parse.
    pub fn parsed_addresses(&self) -> Vec<NodeAddress> {
        self.addresses.iter().filter_map(|text| text.parse().ok()).collect()
    }

    /// What it may do at the start.
    pub fn grant(&self) -> Grant {
        Grant { votes: self.votes, shares: self.shares, is_private: self.private, places: 0 }
    }

    fn validate_grant(&self, errors: &mut ValidationErrors) {
        let Self { name, shares, .. } = self;
        let reason = format!("{name} has neither votes nor shares; give it some, or leave it out");
        errors.require(!self.grant().is_empty(), "members", reason);
        let reason = format!("{name} has {shares}; at most {MAX_BATCHES} are possible");
        errors.require(*shares <= MAX_BATCHES, "members.shares", reason);
    }
}

impl Default for GenesisMember {
    fn default() -> Self {
        Self {
            name: "member".into(),
            key: NO_KEY,
            votes: 1,
            shares: 1,
            addresses: Vec::new(),
            private: false,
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

    /// The founders on their seats.
    pub fn founders(&self) -> Members {
        Members::founders(self.members.iter().map(|member| (member.key, member.grant())))
    }

    /// The number of founders that train.
    pub fn trainers(&self) -> usize {
        self.members.iter().filter(|member| member.shares > 0).count()
    }

    /// The shares of all founders together.
    pub fn total_shares(&self) -> u64 {
        self.members.iter().map(|member| u64::from(member.shares)).sum()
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
            // Every invalid address repeats it.
            let name = abbreviate(&member.name, 64);
            for text in member.addresses.iter().chain([&member.name]) {
                let reason = format!("two members share {text:?}; each needs its own");
                errors.require(seen.insert(text), "members", reason);
            }
            let reason = format!("{name} has none; `neuroshard key` on its machine prints it");
            errors.require(member.key != NO_KEY, "members.key", reason);
            for address in &member.addresses {
                if let Err(error) = address.parse::<NodeAddress>() {
                    errors.push("members.addresses", format!("{name}: {error}"));
                }
            }
            member.validate_grant(&mut errors);
        }
        let has_validator = self.members.iter().any(|member| member.votes > 0);
        errors.require(has_validator, "members.votes", "nobody has a vote; give a member one");
        let reason = "nobody trains; give a member a share";
        errors.require(self.trainers() > 0, "members.shares", reason);
        errors.into_result()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::genesis::tests::genesis;

    #[test]
    fn members_are_named_briefly() {
        let genesis = genesis();
        assert_eq!(genesis.member_name(&genesis.members[0].key), genesis.members[0].name);
        assert_eq!(genesis.member_name(&PeerId([0xab; 32])), "abababab");
    }

    #[test]
    fn invalid_grants_are_reported() {
        type Change = fn(&mut Genesis);
        let changes: [(&str, Change); 4] = [
            ("nobody has a vote", |g| g.members.iter_mut().for_each(|it| it.votes = 0)),
            ("nobody trains", |g| g.members.iter_mut().for_each(|it| it.shares = 0)),
            ("m2 has neither", |g| {
                g.members[1].votes = 0;
                g.members[1].shares = 0;
            }),
            ("m2 has 4097; at most 4096", |g| g.members[1].shares = 4097),
        ];
        for (words, change) in changes {
            let mut wrong = genesis();
            change(&mut wrong);
            let errors = wrong.validate().unwrap_err().to_string();
            assert!(errors.contains(words), "no {words} in {errors}");
        }
    }

    #[test]
    fn errors_do_not_multiply_a_long_name() {
        let mut genesis = genesis();
        genesis.members[0].name = "a".repeat(100_000);
        genesis.members[0].addresses = (0..10).map(|i| format!("@@ {i}")).collect();
        assert!(genesis.validate_members().unwrap_err().to_string().len() < 10_000);
    }
}
