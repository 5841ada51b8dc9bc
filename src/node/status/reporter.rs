//! Collects what a node does, and writes its status.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;

use super::{short_id, unix_time};
use crate::crypto::{Hash, PeerId};
use crate::genesis::Genesis;
use crate::history::OuterStep;
use crate::node::{
    AuditsStatus, ConvictionStatus, Error, ExchangeStatus, FundsStatus, MemberStatus, NodePhase,
    NodeStatus, OwnContribution, OwnWork, PaymentStatus, RoundWait,
};
use crate::p2p::Network;
use crate::protocol::consensus::Tendermint;
use crate::protocol::participant::{Inventory, Orders};
use crate::protocol::replica::Replica;
use crate::protocol::{
    Amount, BlobRef, Conviction, Ledger, LedgerEvent, MissingPart, Offence, PayReason, Receipt,
};
use crate::spool::UpdateWork;

pub(crate) struct Reporter {
    dir: PathBuf,
    federation: Hash,
    member: PeerId,
    names: BTreeMap<PeerId, String>,
    /// Tokens of an exchange with one batch per step.
    exchange_tokens: u64,
    /// The parameters of each model size.
    parameters: Vec<u64>,
    started: u64,
    page: Option<SocketAddr>,
    contribution: OwnContribution,
    /// The last exchanges, the newest last.
    exchanges: VecDeque<ExchangeStatus>,
    /// Updates that this node rejects, by exchange.
    refused: BTreeMap<u64, Vec<(PeerId, String)>>,
    /// The trainer's work for pending exchanges, and when it was handed in.
    trained: BTreeMap<u64, (OwnWork, Instant)>,
    /// The part of an exchange's steps that a trainer takes before the previous one has closed.
    overlap: f64,
    /// The last payments of this member, the newest last.
    payments: VecDeque<PaymentStatus>,
    audits: AuditsStatus,
    /// What convictions have cost, by member and exchange.
    fines: BTreeMap<(PeerId, u64), u64>,
    /// The conviction whose rewards and burn are the next events.
    sentenced: Option<Conviction>,
    /// The members in the last status.
    members: Vec<MemberStatus>,
    done_at: Instant,
    written_at: Instant,
    /// The last status, for the page.
    latest: watch::Sender<Option<Arc<NodeStatus>>>,
}

/// The parts of a node that its status describes.
pub(crate) struct NodeView<'a> {
    pub replica: &'a Replica<Tendermint>,
    pub network: &'a Network,
    pub inventory: &'a Inventory,
    pub orders: &'a Orders,
    /// Whether the trainer's heartbeat is running.
    pub has_trainer: bool,
}

/// Whether a status is the node's last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeEnd {
    Running,
    Stopped,
    /// For this reason.
    Failed(String),
}

impl Reporter {
    /// Resumes from the saved status.
    pub fn new(dir: PathBuf, genesis: &Genesis, member: PeerId) -> Self {
        let federation = genesis.hash();
        let earlier = NodeStatus::read(&dir).filter(|status| status.federation == federation);
        let convictions = earlier.iter().flat_map(|status| &status.convictions);
        let fines = convictions.clone().map(|it| ((it.id, it.exchange), it.lost.0)).collect();
        // The member list no longer has those who were ejected.
        let convicted: Vec<_> = convictions.map(|it| (it.id, it.name.clone())).collect();
        let (exchanges, contribution, audits, members) = earlier
            .map(|it| (it.exchanges.into(), it.contribution, it.audits, it.members))
            .unwrap_or_default();
        let steps = genesis.outer.inner_steps / genesis.outer.fragments.max(1) as u64;
        let sizes = genesis.model_sizes().unwrap_or_default();
        let names = genesis.members.iter().map(|member| (member.key, member.name.clone()));
        Self {
            dir,
            federation,
            member,
            names: convicted.into_iter().chain(names).collect(),
            exchange_tokens: genesis.tokens_per_batch().saturating_mul(steps),
            parameters: sizes.iter().map(|dims| dims.parameters()).collect(),
            started: unix_time(),
            page: None,
            contribution,
            exchanges,
            refused: BTreeMap::new(),
            trained: BTreeMap::new(),
            overlap: genesis.outer.overlap_steps as f64 / steps.max(1) as f64,
            payments: VecDeque::new(),
            audits,
            fines,
            sentenced: None,
            members,
            done_at: Instant::now(),
            written_at: Instant::now(),
            latest: watch::Sender::default(),
        }
    }

    pub fn set_page(&mut self, address: SocketAddr) {
        self.page = Some(address);
    }

    /// Subscribes to the latest status.
    pub fn latest(&self) -> watch::Receiver<Option<Arc<NodeStatus>>> {
        self.latest.subscribe()
    }

    /// An update that this node does not hold, and why.
    pub fn refuse(&mut self, exchange: u64, member: PeerId, why: String) {
        let refused = self.refused.entry(exchange).or_default();
        if !refused.iter().any(|(id, _)| *id == member) {
            refused.push((member, why));
        }
    }

    /// The trainer of this member has worked for an exchange.
    pub fn add_work(&mut self, receipt: &Receipt, work: &UpdateWork) {
        let (exchange, batches) = (receipt.exchange, u64::from(receipt.batches));
        let own = OwnWork {
            tokens: batches.saturating_mul(self.exchange_tokens),
            batches_per_step: batches,
            loss: receipt.result.mean_loss().filter(|loss| loss.is_finite()),
            epsilon: receipt.result.epsilon_millionths.map(|epsilon| epsilon as f64 / 1e6),
            computed_seconds: work.computed_ms as f64 / 1e3,
            waited_seconds: 0.0,
        };
        // What the trainer has waited before this update belongs to the previous exchange.
        let before = self.exchanges.iter_mut().find(|done| done.exchange + 1 == exchange);
        if let Some(before) = before.and_then(|done| done.own.as_mut()) {
            let measured = work.waited_ms as f64 / 1e3;
            self.contribution.waited_seconds += measured - before.waited_seconds;
            before.waited_seconds = measured;
        }
        // The exchange may have ended without it, and a restart finds old updates in the spool.
        let Some(done) = self.exchanges.iter_mut().find(|done| done.exchange == exchange) else {
            self.trained.insert(exchange, (own, Instant::now()));
            return;
        };
        if done.own.is_none() {
            done.own = Some(own);
            self.contribution.add_seconds(&own);
        }
    }

    /// Records an event. `ledger` is the state after its block.
    pub fn note_event(&mut self, ledger: &Ledger, event: &LedgerEvent) {
        let names = &self.names;
        self.audits.note(event, unix_time(), |id| name_in(names, id));
        match *event {
            LedgerEvent::ExchangeClosed { exchange } => self.add_exchange(ledger, exchange),
            LedgerEvent::OuterStateDiffers { exchange, member } => {
                self.refuse(exchange, member, "it started from a wrong outer state".into());
            }
            LedgerEvent::Convicted(conviction) => {
                self.sentenced = Some(conviction).filter(|it| it.offence != Offence::WrongState);
            }
            LedgerEvent::Paid { member, reason, amount, .. } => {
                if let PayReason::Reward { offender } = reason {
                    self.add_fine(offender, amount);
                }
                if member == self.member {
                    let (height, amount) = (ledger.height(), Amount(amount));
                    self.payments.push_back(PaymentStatus {
                        height,
                        amount,
                        reason: reason.words(),
                    });
                    self.payments.drain(..self.payments.len().saturating_sub(SHOWN_PAYMENTS));
                }
            }
            LedgerEvent::Burnt { member, amount } => {
                self.add_fine(member, amount);
                self.sentenced = None;
            }
            _ => {}
        }
    }

    fn add_fine(&mut self, member: PeerId, amount: u64) {
        if let Some(conviction) = self.sentenced.filter(|it| it.member == member) {
            *self.fines.entry((member, conviction.exchange)).or_default() += amount;
        }
    }

    fn add_exchange(&mut self, ledger: &Ledger, exchange: u64) {
        let is_new = self.exchanges.back().is_none_or(|last| last.exchange < exchange);
        let Some(closed) = ledger.closed(exchange).filter(|_| is_new) else { return };
        let mut done = ExchangeStatus::new(ledger, closed, unix_time());
        done.seconds = std::mem::replace(&mut self.done_at, Instant::now()).elapsed().as_secs_f64();
        done.refused = self.refused.remove(&exchange).unwrap_or_default();
        // Its author may have replaced it, or only this node's copy was damaged.
        done.refused.retain(|(id, _)| !done.counted.contains(id));
        // An estimate, until the trainer's next update brings its own measurement.
        done.own = self.trained.remove(&exchange).map(|(own, since)| {
            let idle = since.elapsed().as_secs_f64() - self.overlap * own.computed_seconds;
            OwnWork { waited_seconds: idle.max(0.0), ..own }
        });
        let next_size = usize::from(closed.plan.size) + 1;
        done.grown_to = self.parameters.get(next_size).copied().filter(|_| closed.grows);
        self.refused.retain(|&number, _| number > exchange);
        self.trained.retain(|&number, _| number > exchange);
        if let Some(own) = &done.own {
            self.contribution.add_seconds(own);
        }
        if let Some(update) = closed.counted().find(|update| update.member == self.member) {
            let batches = u64::from(update.receipt.batches) * closed.plan.steps;
            let tokens = batches.saturating_mul(ledger.rules().batch_tokens);
            self.contribution.updates += 1;
            self.contribution.tokens = self.contribution.tokens.saturating_add(tokens);
        }
        self.exchanges.push_back(done);
        self.exchanges.drain(..self.exchanges.len().saturating_sub(SHOWN_EXCHANGES));
    }

    /// Records the outer step that this node has taken for an exchange.
    pub fn note_outer_step(&mut self, exchange: u64, step: &OuterStep, state_after: Hash) {
        let mut newest = self.exchanges.iter_mut().rev();
        let Some(done) = newest.find(|done| done.exchange == exchange) else { return };
        done.outer_state = Some(state_after);
        done.skipped.clone_from(&step.skipped);
        done.refused.extend(step.outvoted.iter().map(|member| (*member, OUTVOTED.to_owned())));
        done.counted.retain(|id| !step.outvoted.contains(id));
    }

    /// The name of a member, or the first digits of its key.
    pub fn name(&self, id: &PeerId) -> String {
        name_in(&self.names, id)
    }

    pub fn set_names(&mut self, names: impl Iterator<Item = (PeerId, String)>) {
        self.names.extend(names);
    }

    pub fn write_if_due(&mut self, view: &NodeView) -> Result<(), Error> {
        // Its size grows with the members.
        match self.written_at.elapsed() >= WRITE_INTERVAL * view.replica.ledger().pace_factor() {
            true => self.write(view, NodeEnd::Running),
            false => Ok(()),
        }
    }

    pub fn write(&mut self, view: &NodeView, end: NodeEnd) -> Result<(), Error> {
        self.written_at = Instant::now();
        let ledger = view.replica.ledger();
        self.members = self.members(view);
        self.audits.follow(ledger, view.orders);
        let (phase, failure) = match end {
            NodeEnd::Running => (self.phase(view), None),
            NodeEnd::Stopped => (NodePhase::Stopped, None),
            NodeEnd::Failed(why) => (NodePhase::Stopped, Some(why)),
        };
        let (rules, state) = (ledger.rules(), view.inventory.states.keys().next_back().copied());
        let snapshot = view.orders.training.as_ref().map(|order| order.snapshot);
        let next_exchange = view.orders.first_incomplete(state.max(snapshot).unwrap_or(0));
        let missing_bytes = |blob: &BlobRef| {
            view.network.blobs().missing_bytes(blob.hash).unwrap_or(blob.size_bytes)
        };
        let status = NodeStatus {
            time: unix_time(),
            started: self.started,
            federation: self.federation,
            member: self.member,
            page: self.page.filter(|_| phase != NodePhase::Stopped),
            port: view.network.port(),
            phase,
            has_trainer: view.has_trainer,
            failure,
            height: ledger.height(),
            exchange: ledger.open_exchange(),
            wait: RoundWait::new(ledger),
            missing: missing(ledger),
            members: self.members.clone(),
            counted_tokens: ledger.counted_batches().saturating_mul(rules.batch_tokens),
            total_tokens: rules.total_batches.saturating_mul(rules.batch_tokens),
            outer_state: view.inventory.states.get(&next_exchange).copied(),
            max_update_bytes: rules.max_update_bytes,
            missing_snapshot_bytes: view.orders.fetch_snapshots.values().map(missing_bytes).sum(),
            next_exchange,
            audits: self.audits.clone(),
            convictions: ledger.convictions().iter().map(|it| self.conviction(it)).collect(),
            contribution: self.contribution,
            funds: FundsStatus::new(ledger, &self.member),
            payments: self.payments.iter().cloned().collect(),
            exchanges: self.exchanges.iter().cloned().collect(),
        };
        let written = status.write(&self.dir);
        self.latest.send_replace(Some(Arc::new(status)));
        written
    }

    fn conviction(&self, conviction: &Conviction) -> ConvictionStatus {
        let Conviction { member: id, exchange, offence } = *conviction;
        let lost = Amount(self.fines.get(&(id, exchange)).copied().unwrap_or(0));
        ConvictionStatus { id, name: self.name(&id), exchange, offence, lost }
    }

    fn members(&self, view: &NodeView) -> Vec<MemberStatus> {
        let (ledger, peers) = (view.replica.ledger(), view.network.peers());
        let member = |id: &PeerId| {
            let before = self.members.iter().find(|member| member.id == *id);
            let member = MemberStatus::new(ledger, *id, self.name(id), before);
            let Some(peer) = peers.get(id) else { return member };
            MemberStatus {
                route: peer.route.map(|address| address.to_string()),
                round_trip: peer.round_trip.map(|time| time.as_secs_f64()),
                reached_us: peer.reached_us.map(seconds_since_1970),
                received_bytes: peer.received_bytes,
                sent_bytes: peer.sent_bytes,
                last_error: peer.last_error.clone(),
                ..member
            }
        };
        let mut members: Vec<_> = ledger.members().keys().map(member).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    fn phase(&self, view: &NodeView) -> NodePhase {
        let ledger = view.replica.ledger();
        let is_here = |id: &PeerId| {
            *id == self.member || self.members.iter().any(|it| it.id == *id && it.route.is_some())
        };
        let has_last_state = view.inventory.states.contains_key(&ledger.open_exchange());
        if !ledger.members().contains_key(&self.member) {
            NodePhase::Ejected
        } else if ledger.is_finished() && ledger.spans().is_empty() && has_last_state {
            NodePhase::Finished
        } else if !ledger.is_decided(|id, _| is_here(id)) {
            NodePhase::TooFewMembers
        } else if view.orders.training.is_none() {
            NodePhase::CatchingUp
        } else if !view.replica.is_voting() {
            NodePhase::Abstaining
        } else if ledger.is_finished() {
            NodePhase::Auditing
        } else {
            NodePhase::Training
        }
    }
}

/// The members that the open exchange waits for, and what it lacks from each.
fn missing(ledger: &Ledger) -> Vec<(PeerId, String)> {
    let missing = ledger.missing().into_iter().filter(|_| !ledger.is_finished());
    let words = |part| match part {
        MissingPart::Receipt => "its update",
        MissingPart::Bytes => "the bytes of its update",
    };
    missing.map(|(id, part)| (id, words(part).to_owned())).collect()
}

fn name_in(names: &BTreeMap<PeerId, String>, id: &PeerId) -> String {
    names.get(id).cloned().unwrap_or_else(|| short_id(id))
}

impl OwnContribution {
    fn add_seconds(&mut self, work: &OwnWork) {
        self.computed_seconds += work.computed_seconds;
        self.waited_seconds += work.waited_seconds;
    }
}

fn seconds_since_1970(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

const OUTVOTED: &str = "an outlier among the members' updates";
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const SHOWN_PAYMENTS: usize = 32;
const SHOWN_EXCHANGES: usize = 256;
