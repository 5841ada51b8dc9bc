//! The event loop. It decides in which order the node's parts run, and passes data between them.

mod recover;
mod start;

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::UpdateKey;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::Clock;
use super::chain::Chain;
use super::chain::local_requests::{LocalRequests, Submitter};
use super::chain::state_sync::StateSync;
use super::checking::Checking;
use super::ending::Ending;
use super::members::admission::Admissions;
use super::members::hosting::{HostView, Hosting, offer};
use super::members::membership::Membership;
use super::planner::Planner;
use super::spool::TrainerLink;
use super::spool::reader::{OwnUpdate, SpoolNews, SpoolReader};
use super::spool::repair::PurgedFiles;
use super::storage::Storage;
use super::tasks::{Done, Tasks};
use crate::p2p::{IncomingRequest, IncomingWatch, Network};
use crate::request::{NodeRequest, encode};
use crate::status::reporter::{NodeView, Reporter};
use crate::{Error, Payee, StatusServer};

pub(super) struct Node {
    chain: Chain,
    sync: StateSync,
    commands: LocalRequests,
    planner: Planner,
    storage: Storage,
    trainer: TrainerLink,
    membership: Membership,
    admissions: Admissions,
    hosting: Hosting,
    checking: Checking,
    ending: Ending,
    reporter: Reporter,
    network: Arc<Network>,
    inbox: mpsc::Receiver<(PeerId, Vec<u8>)>,
    requests: mpsc::Receiver<IncomingRequest>,
    watches: mpsc::Receiver<IncomingWatch>,
    tasks: Tasks,
    clock: Clock,
}

impl Node {
    /// Works until `stop` returns true or the node ends by itself, and then shuts down.
    pub async fn run(
        mut self,
        page: Option<Box<dyn StatusServer>>,
        stop: impl Fn() -> bool,
    ) -> Result<(), Error> {
        if let Some(page) = page {
            self.reporter.serve(page);
        }
        let outcome = self.work(&stop).await.and_then(|()| self.hosting.save());
        self.write_status(Some(&outcome));
        self.tasks.abort_all();
        // Peers also detect an unannounced disconnect.
        self.network.shutdown().await;
        outcome
    }

    async fn work(&mut self, stop: &impl Fn() -> bool) -> Result<(), Error> {
        let mut polled = Duration::ZERO;
        while !stop() {
            let poll_at = polled + POLL_INTERVAL * self.chain.ledger().pace_factor();
            let next = self.chain.next_timer().map_or(poll_at, |at| at.min(poll_at));
            let pause = next.saturating_sub(self.clock.now());
            tokio::select! {
                Some((from, message)) = self.inbox.recv() => if !self.membership.is_visitor(&from) {
                    self.reporter.note_message(from);
                    self.chain.receive(from, &message, &mut self.reporter)?;
                },
                Some(ended) = self.tasks.join_next() => match ended {
                    Err(error) if error.is_cancelled() => {}
                    ended => self.take_done(ended??)?,
                },
                Some(request) = self.requests.recv() => self.respond(request)?,
                Some(watch) = self.watches.recv() => self.take_watch(watch)?,
                () = sleep(pause) => {}
            }
            if let Some(outcome) = self.ending.outcome(self.clock.now(), &self.chain) {
                return self.dismiss_trainer().and(outcome);
            }
            self.chain.fire_timers(&mut self.reporter)?;
            let is_poll_due = self.clock.now() >= poll_at;
            if is_poll_due {
                polled = self.clock.now();
                self.poll()?;
            }
            // A burst of messages is handled first.
            if is_poll_due || self.inbox.is_empty() {
                self.reconcile()?;
            }
        }
        self.dismiss_trainer()
    }

    /// The periodic work, most of which has a longer interval of its own.
    fn poll(&mut self) -> Result<(), Error> {
        let Self { chain, sync, planner, storage, trainer, tasks, clock, .. } = self;
        trainer.signal_rounds(chain.ledger())?;
        trainer.read(chain.ledger(), &planner.inventory, tasks);
        sync.sync_if_behind(clock.now(), chain.replica(), tasks);
        sync.probe_offers(clock.now(), chain.replica(), tasks);
        storage.bundles.update(clock.now(), chain.ledger(), &planner.orders, tasks)?;
        storage.collect_garbage(&planner.inventory, tasks);
        storage.step_requests.answer(clock.now(), &planner.inventory, &planner.orders);
        chain.poll_handover(&self.membership.book, tasks);
        trainer.search_purged(chain.ledger(), || storage.bundles.paths(), tasks);
        planner.has_changed |= self.checking.poll(clock.now(), chain.ledger(), trainer.has_trainer);
        self.write_status(None);
        self.update_members()?;
        self.serve_commands()?;
        self.dismiss_trainer()
    }

    /// Carries out new orders, if the ledger or the inventory has changed or the time has come.
    fn reconcile(&mut self) -> Result<(), Error> {
        let now = self.clock.now();
        let Self { chain, planner, storage, trainer, reporter, tasks, .. } = self;
        planner.has_changed |= chain.take_has_grown();
        // The participant's decisions need a recent ledger.
        if !planner.is_due(now) || !chain.replica().is_current() || !chain.is_member() {
            return Ok(());
        }
        let ledger = chain.ledger();
        storage.recover(ledger, &mut planner.inventory)?;
        planner.inventory.batch_time = reporter.rounds.batch_time(ledger);
        planner.inventory.model_history = reporter.work.model_history(ledger);
        let check = trainer.check.as_ref();
        self.checking.observe(ledger, check, &mut planner.inventory, &mut reporter.work);
        planner.step(now, ledger);
        let transfer = self.checking.plan(now, chain, planner)?;
        planner.orders.statements.extend(transfer);
        storage.follow_orders(ledger, &planner.orders, &mut planner.inventory, tasks)?;
        trainer.write(ledger, planner, storage.lost_blobs(), tasks);
        if reporter.note_rollbacks(planner.backed_rollbacks()) {
            self.write_status(None);
        }
        let Self { chain, planner, reporter, .. } = self;
        // Last, because a member that is a quorum by itself may commit a block at once.
        chain.state(now, std::mem::take(&mut planner.orders.statements), reporter)
    }

    /// Handles the result of a background task.
    fn take_done(&mut self, done: Done) -> Result<(), Error> {
        let ledger = self.chain.ledger();
        let inventory = &mut self.planner.inventory;
        match done {
            Done::Storage(done) => {
                self.storage.take_done(done, ledger, inventory, &mut self.reporter)?
            }
            Done::SpoolWritten(writer, lost) => {
                self.trainer.finish_write(*writer);
                if let Some(blob) = lost {
                    self.storage.take_missing(blob, inventory)?;
                }
            }
            Done::Purged(writer, purged) => {
                self.trainer.finish_search(*writer);
                self.repair(&purged)?;
            }
            Done::SpoolRead(read) => return self.take_spool_news(read.0, read.1),
            Done::Ledger(synced) => {
                let synced = self.sync.take_ledger(self.clock.now(), ledger.height(), synced);
                return synced.map_or(Ok(()), |it| self.chain.adopt(it, &mut self.reporter));
            }
            Done::ProvenHeight(height) => self.sync.take_proven_height(self.clock.now(), height),
            Done::Contacts(contacts) => return self.membership.take_contacts(ledger, contacts),
            // The block has arrived during the poll.
            Done::MembershipEnded if !self.chain.is_member() => {}
            Done::MembershipEnded => {
                // Nothing is removed, so a restart asks again.
                self.trainer.dismiss()?;
                return Err(Error::MembershipEnded);
            }
            Done::Handover(is_confirmed) => self.chain.take_handover_poll(is_confirmed),
            Done::Nothing => return Ok(()),
        }
        self.planner.has_changed = true;
        Ok(())
    }

    fn take_spool_news(&mut self, reader: SpoolReader, news: SpoolNews) -> Result<(), Error> {
        let Self { chain, planner, storage, trainer, reporter, .. } = self;
        let ledger = chain.ledger();
        let update = trainer.take_news(reader, news, ledger, planner, reporter);
        let Some(OwnUpdate { receipt, work, checked }) = update else { return Ok(()) };
        reporter.rounds.add_work(ledger, &receipt, &work);
        let key = UpdateKey::new(chain.id(), &receipt);
        storage.take_own_update(key, checked, ledger, &mut planner.inventory, reporter)?;
        planner.inventory.receipt = Some(receipt);
        planner.has_changed = true;
        Ok(())
    }

    /// Has each part rebuild or fetch its files that were deleted.
    fn repair(&mut self, purged: &PurgedFiles) -> Result<(), Error> {
        if purged.lacks_database {
            self.chain.restore_database()?;
        }
        for blob in &purged.blobs {
            self.storage.take_missing(*blob, &mut self.planner.inventory)?;
        }
        for id in &purged.bundles {
            self.storage.bundles.forget(*id);
        }
        Ok(())
    }

    /// Serves another node's request.
    fn respond(&mut self, request: IncomingRequest) -> Result<(), Error> {
        let IncomingRequest { from, request, response } = request;
        let ledger = self.chain.ledger();
        let book = &mut self.membership.book;
        let is_member = ledger.members().contains_key(&from);
        let bytes = match NodeRequest::decode(&request) {
            Some(NodeRequest::Ledger)
                if is_member || self.hosting.take_ledger_turn(self.clock.now(), from) =>
            {
                self.sync.serve(self.clock.now(), &self.chain, from)?
            }
            Some(NodeRequest::Contacts) if is_member => Some(encode(&book.all())),
            Some(NodeRequest::Step { round }) if is_member => {
                let requests = &mut self.storage.step_requests;
                requests.hold(self.clock.now(), from, round, response);
                requests.answer(self.clock.now(), &self.planner.inventory, &self.planner.orders);
                return Ok(());
            }
            Some(NodeRequest::MembershipEnded { height }) => {
                Some(encode(&(!is_member && ledger.height() > height)))
            }
            Some(NodeRequest::Welcome { invitation }) => {
                let offer = self.hosting.may_see_run(from, invitation)?.then(|| {
                    let round_seconds = self.reporter.rounds.usual_seconds();
                    offer(ledger, from, round_seconds, self.storage.bundles.dataset_bytes(ledger))
                });
                Some(encode(&self.admissions.welcome(ledger, book, from, invitation, offer)?))
            }
            Some(NodeRequest::Payee(key)) => Some(encode(&Ok::<_, ()>(Payee::find(ledger, key)))),
            Some(NodeRequest::Transfer(transaction)) => {
                let submitter = Submitter::Remote(response);
                return self.chain.submit_transfer(
                    from,
                    *transaction,
                    submitter,
                    &mut self.reporter,
                );
            }
            Some(NodeRequest::Join { invitation, contact }) => {
                Some(encode(&self.admissions.admit(ledger, book, from, invitation, contact)?))
            }
            _ => None,
        };
        if let Some(bytes) = bytes {
            // The requester may have disconnected.
            _ = response.send(bytes);
        }
        Ok(())
    }

    /// Serves the request of an applicant for a place, or of a key that wants the final model.
    fn take_watch(&mut self, watch: IncomingWatch) -> Result<(), Error> {
        let ledger = self.chain.ledger();
        self.hosting.take_watch(self.clock.now(), ledger, &mut self.planner, watch)?;
        self.membership.set_visitors(ledger, self.hosting.visitors());
        Ok(())
    }

    /// Follows a host's codes, its line and its visitors.
    fn update_hosting(&mut self) -> Result<(), Error> {
        let ledger = self.chain.ledger();
        let view = HostView {
            ledger,
            connected: self.network.connected(),
            round_seconds: self.reporter.rounds.usual_seconds(),
            dataset_bytes: self.storage.bundles.dataset_bytes(ledger),
        };
        for key in self.hosting.update(self.clock.now(), &view, &mut self.planner)? {
            self.checking.readmit(&key, &mut self.planner)?;
        }
        self.reporter.set_given_names(&self.planner.inventory.policy.names);
        self.membership.set_visitors(ledger, self.hosting.visitors());
        Ok(())
    }

    /// Follows the members, the invitees and the applicants, at most once per second.
    fn update_members(&mut self) -> Result<(), Error> {
        if !self.membership.begin_update() {
            return Ok(());
        }
        self.update_hosting()?;
        let Self { chain, planner, membership, admissions, reporter, tasks, .. } = self;
        let ledger = chain.ledger();
        membership.publish(ledger, reporter)?;
        membership.ask_for_contacts(ledger, tasks);
        membership.check_own_membership(ledger, tasks);
        // A node that is behind needs the contacts of later members, and misjudges its invitations.
        if !chain.replica().is_current() {
            return Ok(());
        }
        let now = self.clock.now();
        if let Some(withdrawal) = admissions.back_invitees(now, ledger, planner)? {
            chain.state(now, vec![withdrawal], reporter)?;
        }
        let approved = &planner.inventory.policy.approved;
        membership.prune_contacts(|id| {
            admissions.is_asking(id) || approved.iter().any(|it| it.join.contains_key(id))
        })
    }

    fn serve_commands(&mut self) -> Result<(), Error> {
        for request in self.commands.poll(self.clock.now()) {
            if let Some(transaction) = self.commands.serve(&request, &self.chain)? {
                let policy = &mut self.planner.inventory.policy;
                self.admissions.cancel_if_withdrawn(&transaction, policy)?;
                self.chain.submit(transaction, Submitter::Command(request), &mut self.reporter)?;
            }
        }
        Ok(())
    }

    /// Stops the trainer if the membership has ended.
    fn dismiss_trainer(&self) -> Result<(), Error> {
        match self.chain.is_member() || self.trainer.is_dismissed() {
            true => Ok(()),
            false => self.trainer.dismiss(),
        }
    }

    /// Writes the status if it is due, or if the node has come to this `end`.
    fn write_status(&mut self, end: Option<&Result<(), Error>>) {
        let view = NodeView {
            replica: self.chain.replica(),
            network: &self.network,
            inventory: &self.planner.inventory,
            orders: &self.planner.orders,
            proofs: &self.storage.proofs.kept,
            has_trainer: self.trainer.has_trainer,
            has_untrusted_ledger: self.sync.untrusted_at == Some(self.chain.ledger().height()),
            pool: self.trainer.pool.as_ref(),
            hosting: &|| self.hosting.status(self.chain.ledger(), &self.planner),
            lost_file: &|| {
                let Planner { orders, inventory, .. } = &self.planner;
                self.storage.lost_file(self.chain.ledger(), orders, inventory)
            },
            checks: &|| self.checking.status(self.chain.ledger(), &self.planner),
        };
        self.reporter.write(&view, end);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
