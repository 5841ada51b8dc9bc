//! Reads the public contents of any kind of invitation.

use std::path::Path;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_node::node::{Invitation, InvitationError, JoinAddress};
use neuroshard_node::pool::PoolInvitation;

use crate::job::Error;

/// What an invitation says, without its secret.
pub struct InvitationSummary {
    /// Whom it admits: `member`, `volunteer` or `machine`.
    pub admits: &'static str,
    /// The key of the member or the pool's leader that has issued it.
    pub inviter: PeerId,
    /// Where the inviter can be reached.
    pub addresses: Vec<NodeAddress>,
    /// The hash of the federation. A pool has none, nor has a host's address for volunteers.
    pub federation: Option<Hash>,
    /// Its expiry in Unix seconds, if it has one.
    pub expires: Option<u64>,
}

impl InvitationSummary {
    /// Reads the invitation in a file, and checks its signature or checksum.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let bytes =
            files::read_regular(path, MAX_BYTES).map_err(files::Error::new("read", path))?;
        let text = String::from_utf8_lossy(&bytes);
        if let Ok((invitation, inviter)) = Invitation::from_text(&text) {
            let Invitation { federation, expires, addresses, .. } = invitation;
            let federation = Some(federation);
            let expires = Some(expires);
            Ok(Self { admits: "member", inviter, addresses, federation, expires })
        } else if let Some(address) = text.lines().find_map(|it| it.parse::<JoinAddress>().ok()) {
            let JoinAddress { addresses, host, .. } = address;
            let federation = None;
            Ok(Self { admits: "volunteer", inviter: host, addresses, federation, expires: None })
        } else if let Ok(PoolInvitation { leader, .. }) = PoolInvitation::from_text(&text) {
            let inviter = leader.peer;
            let addresses = leader.addresses;
            Ok(Self { admits: "machine", inviter, addresses, federation: None, expires: None })
        } else {
            Err(Error::invalid(&path.display().to_string(), InvitationError::Damaged.to_string()))
        }
    }
}

const MAX_BYTES: u64 = 64 << 10;
