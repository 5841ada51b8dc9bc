//! Tells apart the invitations that `neuroshard join` accepts.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_node::node::{self, Invitation, InvitationError, JoinAddress};
use neuroshard_node::pool::PoolInvitation;

use crate::job::Error;
use crate::job::federation::error::FederationError;
use crate::job::federation::node_dir::NodeDir;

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
        match Invitation::from_text(text) {
            Ok(_) => return Ok(Self::Member(text.to_owned())),
            Err(InvitationError::Other) => {}
            Err(damaged) => return Err(FederationError::Invitation(damaged).into()),
        }
        if PoolInvitation::resembles(text) {
            return Ok(Self::Pool(PoolInvitation::from_text(text).map_err(FederationError::from)?));
        }
        // A host prints the address as the end of a command.
        let last_word = text.split_whitespace().next_back().unwrap_or_default();
        if let Ok(address) = last_word.trim_matches('\'').parse() {
            return Ok(Self::Volunteer(address));
        }
        match file {
            Some(file) if text.lines().any(|line| line.trim_start().starts_with('[')) => {
                Ok(Self::Founder(file.to_owned()))
            }
            Some(file) => Err(FederationError::NoInvitation(file.display().to_string()).into()),
            None => Err(FederationError::NoInvitation("the input".into()).into()),
        }
    }

    /// Whether `word` is an invitation that admits whoever has it, or the beginning of one.
    pub fn is_secret(word: &str) -> bool {
        Invitation::resembles(word) || PoolInvitation::resembles(word)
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
