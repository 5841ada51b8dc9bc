//! Handles the results of background tasks.

use std::collections::BTreeSet;

use super::duties::DownloadError;
use super::shared_states::StateFiles;
use super::{FollowerState, Node};
use crate::crypto::{Hash, PeerId};
use crate::error_chain::one_line;
use crate::node::outer::follower::{Followed, Follower};
use crate::node::{Error, OuterSnapshot, SignedContact};
use crate::protocol::replica::{Duty, ReplicaEffect, UpdateSenders};
use crate::protocol::{Ledger, UpdateBlob};
use crate::spool::UpdateWork;

/// The result of a background task.
pub(super) enum Done {
    /// An update was fetched and is valid, or was unavailable.
    Fetched(Duty, Result<UpdateSenders, DownloadError>),
    /// The same for one that the follower waits for.
    Found(Hash),
    /// The trainer's update for an exchange was read, or was damaged.
    ReadUpdate(u64, Result<Option<(UpdateWork, UpdateBlob)>, Error>),
    /// The follower has done all that it could.
    Followed(Box<Follower>, Result<Vec<Followed>, Error>),
    /// Another member's ledger, if a valid one was found.
    Ledger(Option<Box<Ledger>>),
    /// An outer state was fetched, or was unavailable.
    OuterState(Option<OuterSnapshot>),
    /// The state for auditing this receipt was fetched, with these blobs, or was unavailable.
    AuditedState(Hash, Result<(), DownloadError>, BTreeSet<Hash>),
    /// A member's state after an exchange is ready to serve, or is missing.
    SharedState((u64, PeerId), Option<StateFiles>),
    /// Contacts from another member.
    Contacts(Vec<SignedContact>),
    /// The validators report that this node's membership has ended.
    MembershipEnded,
}

impl Node {
    /// Handles a result, and returns the replica's effects.
    pub(super) fn take_done(&mut self, done: Done) -> Result<Vec<ReplicaEffect>, Error> {
        match done {
            Done::Fetched(duty, outcome) => {
                let Duty::Fetch { exchange, receipt, member, update } = duty else {
                    return Ok(Vec::new());
                };
                match outcome {
                    Ok(senders) => {
                        self.fetching.remove(&duty);
                        Ok(self.replica.hold(exchange, receipt, senders))
                    }
                    // A fetched but invalid update stays in `fetching`: a retry would fail too.
                    Err(why) => {
                        if self.network.blobs().size_bytes(update.hash).is_none() {
                            self.fetching.remove(&duty);
                        }
                        self.reporter.refuse(exchange, member, one_line(&why));
                        Ok(Vec::new())
                    }
                }
            }
            Done::Found(hash) => {
                self.missing.remove(&hash);
                Ok(Vec::new())
            }
            Done::ReadUpdate(exchange, read) => self.publish_update(exchange, read?),
            Done::MembershipEnded => Err(self.end_as_former_member()),
            Done::Ledger(ledger) => self.adopt_ledger(ledger),
            Done::Contacts(contacts) => {
                self.take_contacts(contacts)?;
                Ok(Vec::new())
            }
            Done::AuditedState(receipt, fetched, blobs) => {
                self.order_audit(receipt, fetched, blobs)?;
                Ok(Vec::new())
            }
            Done::SharedState(about, files) => {
                self.audits.shared.finish(about, files);
                Ok(Vec::new())
            }
            Done::OuterState(snapshot) => {
                self.adopt_state(snapshot);
                Ok(Vec::new())
            }
            Done::Followed(follower, outcome) => self.take_followed(*follower, outcome),
        }
    }

    fn take_followed(
        &mut self,
        follower: Follower,
        outcome: Result<Vec<Followed>, Error>,
    ) -> Result<Vec<ReplicaEffect>, Error> {
        let (next, hash) = (follower.next(), follower.hash());
        self.follower_state = FollowerState { next, hash };
        self.sync.snapshots = follower.snapshots().to_vec();
        self.follower = Some(follower);
        let mut effects = Vec::new();
        for followed in outcome? {
            match followed {
                Followed::Computed { exchange, hash } => {
                    effects.extend(self.replica.state_outer(self.now(), exchange, hash)?);
                }
                Followed::Done(done) => self.reporter.add(self.replica.ledger(), done),
                Followed::Behind => self.sync.needs_state = true,
                Followed::Adopted { exchange } => {
                    (self.report)(&format!("synced the weights before round {exchange}"));
                    self.sync.needs_state = false;
                }
                Followed::Wrong { snapshot } => self.refuse_state(snapshot),
                Followed::Missing { exchange, updates } => {
                    for counted in updates {
                        self.find(exchange, &counted);
                    }
                }
            }
        }
        Ok(effects)
    }
}
