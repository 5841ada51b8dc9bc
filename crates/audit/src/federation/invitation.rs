//! Reads the public contents of any kind of invitation.

use std::path::Path;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_node::invitation::{InvitationError, InvitationKind, PoolInvitation};
use neuroshard_node::{Invitation, JoinAddress};
use neuroshard_run::job::Error;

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
        Self::parse(&String::from_utf8_lossy(&bytes))
            .map_err(|error| error.diagnose().at(path.display()).into())
    }

    fn parse(text: &str) -> Result<Self, InvitationError> {
        let lasting = |admits, inviter, addresses| Self {
            admits,
            inviter,
            addresses,
            federation: None,
            expires: None,
        };
        Ok(match InvitationKind::detect(text)? {
            InvitationKind::Member => {
                let (invitation, inviter) = Invitation::from_text(text)?;
                let Invitation { federation, expires, addresses, .. } = invitation;
                let federation = Some(federation);
                Self { admits: "member", inviter, addresses, federation, expires: Some(expires) }
            }
            InvitationKind::Volunteer => {
                let JoinAddress { addresses, host, .. } = text.parse()?;
                lasting("volunteer", host, addresses)
            }
            InvitationKind::Pool => {
                let leader = PoolInvitation::from_text(text)?.leader;
                lasting("machine", leader.peer, leader.addresses)
            }
        })
    }
}

const MAX_BYTES: u64 = 64 << 10;
