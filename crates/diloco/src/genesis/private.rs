//! Members that train on their own data with or without differential privacy.

use std::collections::{BTreeMap, BTreeSet};

use super::{Admission, Genesis, GenesisMember};
use crate::crypto::PeerId;
use crate::validation::ValidationErrors;

impl Genesis {
    /// The key of the member with this name.
    pub fn key_of(&self, name: &str) -> Option<PeerId> {
        self.members.iter().find(|member| member.name == name).map(|member| member.key)
    }

    /// The private members, and who may audit each of them.
    pub fn private_members(&self) -> BTreeMap<PeerId, BTreeSet<PeerId>> {
        let auditors = |member: &GenesisMember| {
            member.auditors.iter().filter_map(|name| self.key_of(name)).collect()
        };
        let private = self.members.iter().filter(|member| member.private);
        private.map(|member| (member.key, auditors(member))).collect()
    }

    pub(super) fn validate_privacy(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        errors.merge(self.privacy.validate(&self.train.without_losses()));
        for GenesisMember { name, auditors, .. } in self.members.iter().filter(|m| !m.private) {
            let reason =
                format!("everybody audits {name}; remove this, or set private = true for {name}");
            errors.require(auditors.is_empty(), "members.auditors", reason);
        }
        let private: Vec<_> = self.members.iter().filter(|member| member.private).collect();
        for GenesisMember { name, auditors, .. } in &private {
            for auditor in auditors {
                let reason = format!("{auditor:?}, an auditor of {name}, is not a member");
                errors.require(self.key_of(auditor).is_some(), "members.auditors", reason);
            }
            let reason = format!("{name} cannot audit itself; name others");
            errors.require(!auditors.contains(name), "members.auditors", reason);
        }
        if private.iter().any(|member| !member.auditors.is_empty()) && self.audit_percent() == 0 {
            let reason = "federation.audit_percent = 0 turns all audits off; leave out one of them";
            errors.push("members.auditors", reason);
        }
        let reason = "no member is private and none can join, so this protects no data; set \
            private = true for members with their own dataset (members.0.private=true: the first \
            one), or leave out [privacy]";
        let is_useless = private.is_empty() && self.federation.admission == Admission::Closed;
        errors.require(!(self.privacy.is_on() && is_useless), "privacy.epsilon", reason);
        errors.into_result()
    }
}

#[cfg(test)]
mod tests {
    use crate::genesis::Genesis;
    use crate::genesis::tests::genesis;

    /// The second of three members is private, and the third one audits it.
    fn private() -> Genesis {
        let mut genesis = genesis();
        genesis.privacy.epsilon = Some(8.0);
        genesis.members[1].private = true;
        genesis.members[1].auditors = vec!["m3".into()];
        genesis
    }

    #[test]
    fn auditors_are_part_of_the_identity_and_their_names_are_not() {
        let first = private();
        assert_eq!(first.validate(), Ok(()));
        let keys = [1, 2].map(|index| first.members[index].key);
        assert_eq!(first.private_members(), [(keys[0], [keys[1]].into())].into());
        let mut renamed = first.clone();
        renamed.members[2].name = "clinic".into();
        renamed.members[1].auditors = vec!["clinic".into()];
        assert_eq!(first.hash(), renamed.hash());
        renamed.members[1].auditors.clear();
        assert_ne!(first.hash(), renamed.hash());
    }

    #[test]
    fn what_private_members_lack_is_named() {
        type Change = fn(&mut Genesis);
        let changes: [(&str, Change); 9] = [
            ("privacy.update_noise: must be", |g| g.privacy.update_noise = Some(1e300)),
            ("set privacy.update_noise too", |g| g.privacy.update_clip = Some(1.0)),
            ("privacy.noise: must be", |g| g.privacy.noise = Some(0.0)),
            ("privacy.clip: must be", |g| g.privacy.clip = Some(0.0)),
            ("turns all audits off", |g| g.federation.audit_percent = 0),
            ("no member is private", |g| {
                (g.members[1].private, g.federation.admission) = (false, super::Admission::Closed);
            }),
            ("\"m4\", an auditor of m2, is not a member", |g| {
                g.members[1].auditors.push("m4".into())
            }),
            ("m2 cannot audit itself", |g| g.members[1].auditors.push("m2".into())),
            ("everybody audits m2", |g| g.members[1].private = false),
        ];
        for (words, change) in changes {
            let mut wrong = private();
            change(&mut wrong);
            let errors = wrong.validate().unwrap_err().to_string();
            assert!(errors.contains(words), "no {words} in {errors}");
        }
    }
}
