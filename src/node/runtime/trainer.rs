//! The node's side of the spool: assignments for its trainer, and updates from it.

use super::{Done, Node};
use crate::crypto::PeerId;
use crate::diloco::StepAssignment;
use crate::node::Error;
use crate::protocol::replica::{ReplicaEffect, TrainedUpdate};
use crate::protocol::{DataShare, UpdateBlob};
use crate::spool::UpdateWork;

impl Node {
    /// Writes the trainer's data assignments when a new exchange opens.
    pub(super) fn write_assignments(&mut self) -> Result<(), Error> {
        let ledger = self.replica.ledger();
        let last = ledger.exchanges().last_key_value().map(|(exchange, _)| *exchange);
        if self.assigned == last {
            return Ok(());
        }
        let (id, fragments) = (self.replica.id(), self.format.fragments());
        let begins =
            ledger.exchanges().keys().filter(|exchange| exchange.is_multiple_of(fragments));
        let rounds = begins.filter_map(|exchange| self.assignment(*exchange, &id)).collect();
        self.spool.write_assignments(&rounds)?;
        self.assigned = last;
        Ok(())
    }

    /// The round of an exchange, and what a member reads in it.
    pub(super) fn assignment(
        &self,
        exchange: u64,
        member: &PeerId,
    ) -> Option<(u64, StepAssignment)> {
        let share = self.replica.ledger().data_share(exchange, member)?;
        let DataShare { place, batches, places, first } = share;
        let round = exchange / self.format.fragments();
        let since = round.saturating_mul(self.outer.inner_steps);
        let first = first.saturating_mul(self.outer.inner_steps);
        Some((round, StepAssignment { peer: place, peers: places, since, first, batches }))
    }

    /// Writes the member's key to the spool, which starts the trainer. A newcomer's trainer waits
    /// for the weights.
    fn call_trainer(&mut self) -> Result<(), Error> {
        let pending = self.replica.ledger().first_pending();
        if !self.is_trainer_called && self.follower_state.next >= pending && self.is_member() {
            self.spool.write_member(self.replica.id())?;
            self.is_trainer_called = true;
        }
        Ok(())
    }

    /// Stops the trainer if the membership has ended.
    pub(super) fn dismiss_trainer(&self) -> Result<(), Error> {
        match self.is_member() || self.spool.has_membership_ended() {
            true => Ok(()),
            false => Ok(self.spool.end_membership()?),
        }
    }

    fn is_member(&self) -> bool {
        self.replica.ledger().members().contains_key(&self.replica.id())
    }

    /// Reads the trainer's new updates in the background. They are read in order, because each
    /// receipt references the previous one.
    pub(super) fn find_updates(&mut self) -> Result<(), Error> {
        if !self.replica.is_current() {
            return Ok(());
        }
        self.call_trainer()?;
        let exchanges = self.replica.ledger().exchanges();
        let oldest = exchanges.keys().next().copied().unwrap_or(0);
        self.published.retain(|exchange| *exchange >= oldest);
        if self.is_reading_update {
            return Ok(());
        }
        let is_new =
            |exchange: &u64| exchanges.contains_key(exchange) && !self.published.contains(exchange);
        let Some(exchange) = self.spool.updates()?.into_iter().find(is_new) else { return Ok(()) };
        self.is_reading_update = true;
        let (spool, blobs) = (self.spool.clone(), self.network.blobs().clone());
        let (max_bytes, tell) =
            (self.replica.ledger().max_update_bytes(exchange), self.tell.clone());
        tokio::task::spawn_blocking(move || {
            let read = || {
                let Some((work, bytes)) = spool.read_update(exchange, max_bytes)? else {
                    return Ok(None);
                };
                let hash = blobs.add_bytes(&bytes)?;
                Ok(Some((work, UpdateBlob { hash, size_bytes: bytes.len() as u64 })))
            };
            _ = tell.send(Done::ReadUpdate(exchange, read()));
        });
        Ok(())
    }

    /// Publishes an update that was read. `None` if it was damaged: the trainer may write it again.
    pub(super) fn publish_update(
        &mut self,
        exchange: u64,
        read: Option<(UpdateWork, UpdateBlob)>,
    ) -> Result<Vec<ReplicaEffect>, Error> {
        self.is_reading_update = false;
        let Some((work, update)) = read else { return Ok(Vec::new()) };
        self.published.insert(exchange);
        if !self.replica.ledger().exchanges().contains_key(&exchange) {
            // It ended in the meantime.
            return Ok(Vec::new());
        }
        self.reporter.add_work(exchange, &work);
        let size = self.replica.ledger().growths().size(exchange);
        let trained = TrainedUpdate {
            exchange,
            update,
            steps: work.steps,
            tokens: work.batches.saturating_mul(self.tokens_per_batch),
            loss_micronats: work.loss_micronats,
            epsilon_millionths: work.epsilon_millionths,
            requested_batches: self.batch_choice.add(&work, size),
            largest_size: u8::try_from(work.largest_size).unwrap_or(u8::MAX),
            states: work.states.clone(),
            state: work.state,
            is_fresh: work.is_fresh,
        };
        Ok(self.replica.publish(self.now(), trained)?)
    }
}
