//! The member list in the node's directory, for commands and the dashboard.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Error;
use super::address_book::AddressBook;
use crate::address::NodeAddress;
use crate::crypto::PeerId;
use crate::files;
use crate::protocol::{Ledger, Member, MemberStanding};

/// The members after a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// Height of the block.
    pub height: u64,
    /// All members, in the order of their keys.
    pub members: Vec<ListedMember>,
    /// Invitees that await approval, with the names that they have chosen, once these are known.
    pub invited: BTreeMap<PeerId, Option<String>>,
}

/// A member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMember {
    /// Its key.
    pub key: PeerId,
    /// Its name.
    pub name: String,
    /// Its stake.
    pub stake: u64,
    /// Whether it votes.
    pub is_validator: bool,
    /// Where it can be reached.
    pub addresses: Vec<NodeAddress>,
}

impl MemberList {
    pub(super) fn new(ledger: &Ledger, book: &AddressBook) -> Self {
        let members = ledger.members().iter();
        let members = members.map(|(&key, record)| ListedMember {
            key,
            name: book.name(&key),
            stake: record.stake,
            is_validator: record.standing == MemberStanding::Validator,
            addresses: book.address(key).addresses,
        });
        let invited = ledger.members().values().filter_map(|member| member.invites());
        let invited = invited.map(|id| (id, book.contact(&id).map(|_| book.name(&id)))).collect();
        Self { height: ledger.height(), members: members.collect(), invited }
    }

    /// The voting members.
    pub fn validators(&self) -> Vec<Member> {
        let decide = self.members.iter().filter(|member| member.is_validator && member.stake > 0);
        decide.map(|member| Member { id: member.key, stake: member.stake }).collect()
    }

    /// Reads the file in the directory of a node. `None` if the node has not run yet.
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(dir.join(FILE)).ok()?).ok()
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), Error> {
        let text = serde_json::to_vec_pretty(self).unwrap_or_default();
        Ok(files::replace(&dir.join(FILE), &text)?)
    }
}

const FILE: &str = "members.json";
