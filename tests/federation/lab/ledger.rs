//! Reads a site's ledger as an operator does.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::Amount;
use serde::Deserialize;

use super::Site;

/// The output of `ledger show --json`, as far as the scenario reads it.
#[derive(Deserialize)]
pub struct Ledger {
    pub supply: Supply,
    pub members: Vec<Member>,
    pub accounts: Vec<Account>,
}

#[derive(Deserialize)]
pub struct Supply {
    pub minted: Amount,
    pub burnt: Amount,
}

#[derive(Deserialize)]
pub struct Member {
    pub key: PeerId,
    pub deposit: Amount,
    pub balance: Amount,
}

#[derive(Deserialize)]
pub struct Account {
    pub key: PeerId,
    pub balance: Amount,
}

impl Ledger {
    /// `None` if the node does not respond.
    pub(super) fn show(site: Site) -> Option<Self> {
        let output = site.output(&["neuroshard", "ledger", "show", "member", "--json"]);
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    pub fn member(&self, key: PeerId) -> Option<&Member> {
        self.members.iter().find(|member| member.key == key)
    }
}
