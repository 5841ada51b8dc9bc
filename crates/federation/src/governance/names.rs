//! Translates between the names of members and their keys.

use std::path::Path;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_diloco::genesis::{Genesis, is_plain_name};
use neuroshard_node::{MemberList, NodeStatus, short_id};
use neuroshard_protocol::{Ledger, Member, Seat};
use neuroshard_run::job::{Error, FederationError};

/// The names of the members that a node knows.
#[derive(Clone, Debug, Default)]
pub struct Names(Vec<(PeerId, String)>);

impl Names {
    /// Those of the current members and invitees. Empty if the node in `dir` has never run.
    pub fn read(dir: &Path) -> Self {
        let Some(list) = MemberList::read(dir) else { return Self::default() };
        let members = list.members.into_iter().map(|member| (member.key, member.name));
        let invitees = list.invited.into_iter().filter_map(|(key, name)| Some((key, name?)));
        Self(members.chain(invitees).collect())
    }

    /// Adds the names of the founding members.
    pub fn with_genesis(self, genesis: &Genesis) -> Self {
        self.with(genesis.members.iter().map(|member| (member.key, member.name.clone())))
    }

    /// Adds those of the members that the node in `dir` has seen slashed.
    pub(super) fn with_convicted(self, dir: &Path) -> Self {
        let convictions = NodeStatus::read(dir).into_iter().flat_map(|status| status.convictions);
        self.with(convictions.map(|conviction| (conviction.id, conviction.name)))
    }

    fn with(mut self, more: impl Iterator<Item = (PeerId, String)>) -> Self {
        for (key, name) in more {
            if !self.0.iter().any(|(known, _)| *known == key) {
                self.0.push((key, name));
            }
        }
        self
    }

    /// The member's name, or a prefix of its key.
    pub fn name(&self, id: &PeerId) -> String {
        let known = self.0.iter().find(|(key, _)| key == id);
        known.map_or_else(|| short_id(id), |(_, name)| name.clone())
    }

    /// The name of a seat's member, or the seat's number once its record is deleted.
    pub fn seat_name(&self, ledger: &Ledger, seat: Seat) -> String {
        ledger.members().get(seat).map_or_else(|| seat.to_string(), |it| self.name(&it.key))
    }

    /// Parses a public key or a member's name.
    pub fn find(&self, text: &str) -> Result<PeerId, Error> {
        self.find_among(text, |_| true)
    }

    /// The member that `text` gives by its name, by its public key, or as `seat:N`.
    pub fn member<'a>(&self, ledger: &'a Ledger, text: &str) -> Result<&'a Member, Error> {
        let members = ledger.members();
        if let Some(seat) = Self::parse_seat(text) {
            return members.get(seat).ok_or(FederationError::UnknownMember(text.into()).into());
        }
        // A replaced key may still have the name of its successor.
        let key = self.find_among(text, |key| members.contains_key(key))?;
        Ok(members.by_key(&key).ok_or(FederationError::NotAMember(key))?)
    }

    /// Parses `seat:N`, which cannot be a name.
    pub fn parse_seat(text: &str) -> Option<Seat> {
        text.strip_prefix("seat:")?.parse().ok().map(Seat)
    }

    fn find_among(&self, text: &str, counts: impl Fn(&PeerId) -> bool) -> Result<PeerId, Error> {
        // Keys come first, because a member can name itself after the key of another.
        if let Ok(key) = text.parse() {
            return Ok(key);
        }
        let mut named = self.0.iter().filter(|(key, name)| name == text && counts(key));
        match (named.next(), named.next()) {
            (Some((key, _)), None) => Ok(*key),
            (Some(_), Some(_)) => Err(Diagnostic::new(format!("two members have the name {text}"))
                .with_remedy("write a key, or seat:N")
                .into()),
            (None, _) => Err(FederationError::UnknownMember(text.to_owned()).into()),
        }
    }
}

/// Checks the name of a new member, which appears in the logs of all others.
pub(crate) fn check_name(name: &str) -> Result<(), Error> {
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
        let [victim, cheater] = [1, 2].map(|it| SigningKey::from_secret(&[it; 32]).public_key());
        let names = Names(vec![(cheater, victim.to_string())]);
        assert_eq!(names.find(&victim.to_string()).ok(), Some(victim));
    }
}
