//! Tells apart the invitations that `neuroshard join` accepts.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_node as node;
use neuroshard_node::invitation::{InvitationError, InvitationKind, PoolInvitation};
use neuroshard_node::{Invitation, JoinAddress};
use neuroshard_run::job::{Error, FederationError};

use crate::node_dir::NodeDir;

/// Something with which a machine can join.
pub enum AnyInvitation {
    /// The text of an invitation to become a member.
    Member(String),
    /// A genesis file that lists this machine's key.
    Founder(PathBuf),
    Volunteer(JoinAddress),
    Pool(PoolInvitation),
}

impl AnyInvitation {
    /// Recognizes `text`, which is the beginning of `file`, or else of standard input.
    pub fn recognize(text: &str, file: Option<&Path>) -> Result<Self, Error> {
        let parsed = InvitationKind::detect(text).and_then(|kind| match kind {
            InvitationKind::Member => {
                Invitation::from_text(text).map(|_| Self::Member(text.into()))
            }
            InvitationKind::Volunteer => text.parse().map(Self::Volunteer),
            InvitationKind::Pool => PoolInvitation::from_text(text).map(Self::Pool),
        });
        if !matches!(parsed, Err(InvitationError::NotFound)) {
            return Ok(parsed.map_err(FederationError::Invitation)?);
        }
        match file {
            Some(file) if text.lines().any(|line| line.trim_start().starts_with('[')) => {
                Ok(Self::Founder(file.to_owned()))
            }
            Some(file) => Err(FederationError::NoInvitation(file.display().to_string()).into()),
            None => Err(FederationError::NoInvitation("the input".into()).into()),
        }
    }

    /// The directory in which to join if the operator names none. For a member it is `usual`, or
    /// `usual-2` and so on if that belongs to somebody else, such as the inviter. A volunteer
    /// has its own default, in the user's data directory, and a pool's machine keeps no files.
    pub fn default_dir(&self, usual: &str) -> NodeDir {
        match self {
            Self::Member(text) => member_dir(text, usual).unwrap_or_else(|| NodeDir::new(usual)),
            Self::Founder(_) | Self::Volunteer(_) | Self::Pool(_) => NodeDir::new(usual),
        }
    }
}

fn member_dir(text: &str, usual: &str) -> Option<NodeDir> {
    let (invitation, inviter) = Invitation::from_text(text).ok()?;
    let numbered = (2..u32::MAX).map(|number| format!("{usual}-{number}"));
    let dirs = std::iter::once(usual.to_owned()).chain(numbered).map(NodeDir::new);
    let mut existing = dirs.clone().take_while(|dir| files::is_dir(dir.path()));
    // A stopped member of this federation joins again with a new invitation, and keeps its seat.
    let can_rejoin = |dir: &NodeDir| {
        dir.genesis().is_ok_and(|genesis| genesis.hash() == invitation.federation)
            && dir.signing_key().is_ok_and(|key| key.public_key() != inviter)
            && node::require_running(dir.path()).is_err()
    };
    existing
        .find(|dir| invitation.is_redeemed_in(dir.path()))
        .or_else(|| dirs.into_iter().find(|dir| !dir.has_genesis() || can_rejoin(dir)))
}
