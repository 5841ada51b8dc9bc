//! Gossips a replica's statements and its height.

use std::mem::take;
use std::time::Duration;

use super::message::Message;
use super::{Outcome, Replica, ReplicaEffect, ReplicaTimer};
use crate::protocol::consensus::Consensus;
use crate::protocol::{MemberStanding, Transaction};

impl<O: Consensus> Replica<O> {
    /// Persists a new statement, then broadcasts it.
    pub(super) fn say(&mut self, now: Duration, new: Vec<Transaction>) -> Outcome {
        let new = self.withhold_or_release(new);
        if new.is_empty() {
            return Ok(Vec::new());
        }
        let mut effects: Vec<_> = new.iter().cloned().map(ReplicaEffect::AppendStatement).collect();
        effects.push(ReplicaEffect::Sync);
        effects.push(ReplicaEffect::Broadcast(Message::Transactions(new.clone()).encode()));
        new.into_iter().for_each(|transaction| self.chain.add(transaction, now));
        effects.extend(self.continue_chain(now)?);
        Ok(effects)
    }

    /// Announces this replica's height, and retransmits long-pending transactions.
    pub(super) fn announce(&mut self, now: Duration) -> Outcome {
        let interval = self.pace.announce_interval;
        let mut effects = vec![ReplicaEffect::SetTimer(ReplicaTimer::Announce, interval)];
        // Otherwise announcements would dominate an idle node's work.
        let height = self.chain.ledger.height();
        self.announced = match self.announced {
            Some((last, times)) if last == height => Some((height, (times + 1) % QUIET_INTERVALS)),
            _ => Some((height, 0)),
        };
        if self.announced == Some((height, 0)) {
            effects.push(ReplicaEffect::Broadcast(Message::Height(height).encode()));
        }
        effects.extend(self.challenge_others());
        let since = now.saturating_sub(interval * 2);
        let waiting = self.chain.mempool.waiting_since(since, &self.chain.ledger);
        if !waiting.is_empty() {
            effects.push(ReplicaEffect::Broadcast(Message::Transactions(waiting).encode()));
        }
        let is_over =
            self.round_timeout.is_over(now, &self.chain.ledger, self.catch_up.is_current());
        let late = is_over.then(|| self.statements.late(&self.chain.ledger)).flatten();
        effects.extend(self.say(now, late.into_iter().collect())?);
        effects.extend(self.continue_chain(now)?);
        Ok(effects)
    }

    /// Whether this member's statements, except payments, are withheld.
    ///
    /// Any statement makes an invited or absent member a validator (L15). If it is still
    /// abstaining, the others might then need its vote for those very blocks.
    pub fn is_withholding(&self) -> bool {
        let standing = self.ledger().members().get(&self.id()).map(|member| member.standing);
        matches!(standing, Some(MemberStanding::Invited | MemberStanding::Away))
            && !self.is_voting()
    }

    /// The statements to send now, from `new` and the withheld ones.
    fn withhold_or_release(&mut self, mut new: Vec<Transaction>) -> Vec<Transaction> {
        let ledger = &self.chain.ledger;
        self.withheld.retain(|old| {
            !new.contains(old) && ledger.check(old).err().is_none_or(|refusal| refusal.is_early())
        });
        if self.is_withholding() {
            self.withheld.extend(new.extract_if(.., |said| !said.payload.is_payment()));
            return new;
        }
        take(&mut self.withheld).into_iter().chain(new).collect()
    }
}

/// An unchanged height is announced again after this many intervals.
const QUIET_INTERVALS: u32 = 4;
