//! A validator may be the only node to decide the block that ends its membership, and the others
//! may be unable to decide it alone. So it serves that block, also after a restart, until an honest
//! validator has it.

use std::path::Path;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_protocol::Member;

use super::{Done, Node};
use crate::node::Error;
use crate::node::request::encode;

/// A handover that is not confirmed yet.
pub(super) struct Handover {
    /// The node's last record as a member.
    pub member: Member,
    /// The last block after which it was one.
    height: u64,
    next_poll: Duration,
    is_reported: bool,
}

impl Handover {
    fn new(member: Member, height: u64) -> Self {
        Self { member, height, next_poll: Duration::ZERO, is_reported: false }
    }

    /// The unfinished handover of the key `id` in a node's directory.
    pub fn read(dir: &Path, id: PeerId) -> Result<Option<Self>, Error> {
        let bytes = files::read(&dir.join(HANDOVER))?.unwrap_or_default();
        let saved = borsh::from_slice::<(Member, u64)>(&bytes).ok();
        Ok(saved.filter(|(member, _)| member.key == id).map(|(member, at)| Self::new(member, at)))
    }
}

impl Node {
    /// Begins a handover if the last block needs one. Must precede storing that block.
    pub(super) fn begin_handover(&mut self) -> Result<(), Error> {
        let Some(before) = self.replica.previous_ledger().filter(|_| !self.is_member()) else {
            return Ok(());
        };
        if let Some(own) =
            before.members().by_key(&self.replica.id()).filter(|it| it.is_validator())
        {
            files::replace(&self.dir.join(HANDOVER), &encode(&(own, before.height())))?;
            self.handover = Some(Handover::new(*own, before.height()));
        }
        Ok(())
    }

    /// Asks the validators whether they have the block, if that is due.
    pub(super) fn poll_handover(&mut self) {
        let now = self.now();
        let Some(handover) = self.handover.as_mut().filter(|it| now >= it.next_poll) else {
            return;
        };
        handover.next_poll = Duration::MAX;
        let height = handover.height;
        let is_confirmed = self.has_membership_ended_since(height);
        self.tasks.spawn(async move { Ok(Done::Handover(is_confirmed.await)) });
    }

    pub(super) fn take_handover_poll(&mut self, is_confirmed: bool) {
        let now = self.now();
        if is_confirmed {
            self.handover = None;
            // A file that remains only makes the next start ask again.
            _ = std::fs::remove_file(self.dir.join(HANDOVER));
        } else if let Some(handover) = &mut self.handover {
            handover.next_poll = now + POLL_INTERVAL;
            if !std::mem::replace(&mut handover.is_reported, true) {
                (self.report)(WAITING);
            }
        }
    }
}

const HANDOVER: &str = "handover";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const WAITING: &str = "this node's membership has ended; it keeps running until the remaining \
    validators have its last block, without which they could halt";
