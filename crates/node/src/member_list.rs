//! The member list in the node's directory, for commands and the dashboard.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_protocol::{Grant, Ledger, Seat};
use serde::{Deserialize, Serialize};

use super::address_book::{AddressBook, proposed_keys};

/// The members after a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// Height of the block.
    pub height: u64,
    /// The addresses of this node, which may no longer be a member.
    pub own_addresses: Vec<NodeAddress>,
    /// All members, in seat order.
    pub members: Vec<ListedMember>,
    /// The keys that open proposals would admit, with their chosen names, once these are known.
    pub invited: BTreeMap<PeerId, Option<String>>,
}

/// A member with its name and addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMember {
    pub key: PeerId,
    pub seat: Seat,
    pub name: String,
    pub grant: Grant,
    /// Where it can be reached.
    pub addresses: Vec<NodeAddress>,
}

impl MemberList {
    pub(crate) fn new(ledger: &Ledger, book: &AddressBook, own: PeerId) -> Self {
        let members = ledger.members().iter().map(|member| ListedMember {
            key: member.key,
            seat: member.seat,
            name: book.name(&member.key),
            grant: member.grant,
            addresses: book.address(member.key).addresses,
        });
        let invited = proposed_keys(ledger).into_iter();
        let invited = invited.map(|id| (id, book.contact(&id).map(|_| book.name(&id)))).collect();
        let own_addresses = book.address(own).addresses;
        Self { height: ledger.height(), own_addresses, members: members.collect(), invited }
    }

    /// Reads the file in the directory of a node. `None` if the node has not run yet, or must
    /// write the file again: it only repeats the ledger and the contacts.
    pub fn read(dir: &Path) -> Option<Self> {
        FORMAT.read(&dir.join(FILE)).ok()?
    }

    pub(crate) fn write(&self, dir: &Path) {
        let text = FORMAT.to_text(self).unwrap_or_default().into_bytes();
        let path = dir.join(FILE);
        // It is written only when it changes, so it is worth waiting for.
        let written = files::replace(&path, &text);
        files::optional(&path, || written);
        files::keep(&path);
    }
}

const FILE: &str = "members.json";
const FORMAT: Format = Format::json(1, &[]);
