//! Translates between the names of members and their keys.

use std::path::Path;

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::{Genesis, is_plain_name};
use neuroshard_node::node::{MemberList, short_id};

use super::FederationError;
use crate::job::Error;

/// The names of the members that a node knows.
#[derive(Default)]
pub struct Names(Vec<(PeerId, String)>);

impl Names {
    /// Those of the current members. Empty if the node in `dir` has never run.
    pub fn read(dir: &Path) -> Self {
        let members = MemberList::read(dir).map(|list| list.members).unwrap_or_default();
        Self(members.into_iter().map(|member| (member.key, member.name)).collect())
    }

    /// Adds the names of the founding members.
    pub fn with_genesis(mut self, genesis: &Genesis) -> Self {
        for member in &genesis.members {
            if !self.0.iter().any(|(key, _)| *key == member.key) {
                self.0.push((member.key, member.name.clone()));
            }
        }
        self
    }

    /// The member's name, or a prefix of its key.
    pub fn name(&self, id: &PeerId) -> String {
        let known = self.0.iter().find(|(key, _)| key == id);
        known.map_or_else(|| short_id(id), |(_, name)| name.clone())
    }

    /// Parses a public key or a member's name.
    pub fn find(&self, text: &str) -> Result<PeerId, Error> {
        // Keys come first, because a member can name itself after the key of another.
        if let Ok(key) = text.parse() {
            return Ok(key);
        }
        let mut named = self.0.iter().filter(|(_, name)| name == text);
        match (named.next(), named.next()) {
            (Some((key, _)), None) => Ok(*key),
            (Some(_), Some(_)) => Err(FederationError::AmbiguousName(text.to_owned()).into()),
            (None, _) => Err(FederationError::UnknownMember(text.to_owned()).into()),
        }
    }
}

/// Checks the name of a new member, which appears in the logs of all others.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    if is_plain_name(name) {
        return Ok(());
    }
    Err(FederationError::InvalidName(name.to_owned()).into())
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;

    #[test]
    fn a_name_cannot_impersonate_a_key() {
        let [victim, attacker] = [1, 2].map(|it| SigningKey::from_secret(&[it; 32]).public_key());
        let names = Names(vec![(attacker, victim.to_string())]);
        assert_eq!(names.find(&victim.to_string()).ok(), Some(victim));
    }
}
