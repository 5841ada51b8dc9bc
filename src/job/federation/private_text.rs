//! The datasets of private members that a trainer or an auditor is given.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::str::FromStr;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::metrics::RunDir;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};

use super::FederationError;
use crate::job::Error;

/// The private members, and the auditors of each.
pub(super) type PrivateMembers = BTreeMap<PeerId, BTreeSet<PeerId>>;

/// The location of a private member's dataset.
#[derive(Clone, Debug)]
pub struct PrivateText {
    /// Name of the member.
    pub name: String,
    /// The directory of the prepared dataset.
    pub dir: PathBuf,
}

/// An argument that is not a [`PrivateText`].
#[derive(Debug, thiserror::Error)]
#[error("expected NAME=DIR")]
pub struct InvalidPrivateText;

impl FromStr for PrivateText {
    type Err = InvalidPrivateText;

    fn from_str(text: &str) -> Result<Self, InvalidPrivateText> {
        match text.split_once('=') {
            Some((name, dir)) if !name.is_empty() && !dir.is_empty() => {
                Ok(Self { name: name.to_owned(), dir: dir.into() })
            }
            _ => Err(InvalidPrivateText),
        }
    }
}

impl PrivateText {
    /// The argument for a trainer.
    pub(crate) fn argument(&self) -> String {
        format!("--private-text={}={}", self.name, self.dir.display())
    }

    /// Whether the trainer of `member` needs it: as its own dataset, or for audits.
    pub(crate) fn is_for(&self, member: &GenesisMember, genesis: &Genesis) -> bool {
        let owner = genesis.members.iter().find(|owner| owner.name == self.name);
        let is_auditor = owner.is_some_and(|owner| owner.auditors.contains(&member.name));
        let has_secret =
            !genesis.privacy.is_on() || RunDir::new(&self.dir).privacy_secret().exists();
        member.name == self.name || (is_auditor && has_secret)
    }
}

pub(super) fn invalid(reason: &str) -> Error {
    Error::invalid("--private-text", reason)
}

/// Checks that all `texts` belong to `private` members, and that `peer` has its own. A member that
/// is not in the genesis file goes by the first digits of its key.
pub fn check_texts(
    genesis: &Genesis,
    private: &PrivateMembers,
    peer: PeerId,
    texts: &[PrivateText],
) -> Result<(), Error> {
    let names = Vec::from_iter(private.keys().map(|key| genesis.member_name(key)));
    for (i, PrivateText { name, .. }) in texts.iter().enumerate() {
        if texts[..i].iter().any(|text| text.name == *name) {
            return Err(invalid(&format!("{name} has two texts; leave out one")));
        }
        if !names.contains(name) {
            return Err(match names.join(", ").as_str() {
                "" => invalid("the federation has no private member; see `node propose --private`"),
                known => invalid(&format!("{name} is not a private member; those are: {known}")),
            });
        }
    }
    let own = genesis.member_name(&peer);
    match private.contains_key(&peer) && texts.iter().all(|text| text.name != own) {
        true => Err(FederationError::NoPrivateText(own).into()),
        false => Ok(()),
    }
}
