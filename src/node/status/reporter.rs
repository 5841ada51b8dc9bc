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
use crate::node::outer::follower::DoneExchange;
use crate::node::runtime::FollowerState;
use crate::node::{
    ConvictionStatus, Error, ExchangeStatus, FundsStatus, MemberStatus, NodePhase, NodeStatus,
    OwnContribution, OwnWork, PaymentStatus,
};
use crate::p2p::{Network, PeerInfo};
use crate::protocol::consensus::Consensus;
use crate::protocol::replica::Replica;
use crate::protocol::{
    Amount, Conviction, ExchangePhase, Ledger, LedgerEvent, MemberRecord, MemberStanding,
    MissingPart,
};
use crate::spool::UpdateWork;

pub(crate) struct Reporter {
    dir: PathBuf,
    federation: Hash,
    member: PeerId,
    names: BTreeMap<PeerId, String>,
    tokens_per_batch: u64,
    started: u64,
    /// The total number of exchanges in the run.
    exchanges_in_all: u64,
    page: Option<SocketAddr>,
    contribution: OwnContribution,
    /// The last exchanges, the newest last.
    exchanges: VecDeque<ExchangeStatus>,
    /// Updates that this node rejects, by exchange.
    refused: BTreeMap<u64, Vec<(PeerId, String)>>,
    /// The trainer's work for pending exchanges.
    trained: BTreeMap<u64, OwnWork>,
    /// The last payments of this member, the newest last.
    payments: VecDeque<PaymentStatus>,
    /// The slashed amounts of convicted members.
    burnt: BTreeMap<PeerId, u64>,
    done_at: Instant,
    written_at: Instant,
    /// The last status, for the page.
    latest: watch::Sender<Option<Arc<NodeStatus>>>,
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
        let (exchanges, contribution) = earlier
            .map(|status| (status.exchanges.into(), status.contribution))
            .unwrap_or_default();
        let names = genesis.members.iter().map(|member| (member.key, member.name.clone()));
        Self {
            dir,
            federation,
            member,
            names: names.collect(),
            tokens_per_batch: genesis.tokens_per_batch(),
            started: unix_time(),
            exchanges_in_all: genesis.rounds().saturating_mul(genesis.outer.fragments as u64),
            page: None,
            contribution,
            exchanges,
            refused: BTreeMap::new(),
            trained: BTreeMap::new(),
            payments: VecDeque::new(),
            burnt: BTreeMap::new(),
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
    pub fn add_work(&mut self, exchange: u64, work: &UpdateWork) {
        let is_public = work.epsilon_millionths.is_none();
        let own = OwnWork {
            tokens: work.batches.saturating_mul(self.tokens_per_batch),
            batches_per_step: work.batches_per_step(),
            loss: is_public.then_some(work.loss_micronats as f64 / 1e6),
            epsilon: work.epsilon_millionths.map(|epsilon| epsilon as f64 / 1e6),
            computed_seconds: work.computed_ms as f64 / 1e3,
            waited_seconds: work.waited_ms as f64 / 1e3,
        };
        // The exchange may have ended without it, and a restart finds old updates in the spool.
        let Some(done) = self.exchanges.iter_mut().find(|done| done.exchange == exchange) else {
            self.trained.insert(exchange, own);
            return;
        };
        if done.own.replace(own).is_none() {
            self.contribution.add_seconds(&own);
        }
    }

    pub fn add(&mut self, ledger: &Ledger, done: DoneExchange) {
        let DoneExchange { exchange, moved, hash, rejected, skipped, grown_to } = done;
        let record = ledger.exchanges().get(&exchange);
        let counted = record.map_or(&[][..], |record| &record.counted);
        let is_counted = |id: &PeerId| !rejected.iter().any(|(rejected, _)| rejected == id);
        let counted: Vec<PeerId> =
            counted.iter().map(|update| update.member).filter(is_counted).collect();
        let updates = record.into_iter().flat_map(|record| record.updates.values());
        let receipts = updates.filter(|update| counted.contains(&update.member));
        let receipts: Vec<_> = receipts.map(|update| (update.member, &update.receipt)).collect();
        let public = receipts.iter().filter(|(member, _)| !ledger.is_private(member));
        let losses: Vec<_> = public.map(|(_, r)| r.loss_micronats as f64 / 1e6).collect();
        let mean = losses.iter().sum::<f64>() / losses.len().max(1) as f64;
        let tokens = receipts.iter().map(|(_, receipt)| receipt.tokens);
        let mut refused = self.refused.remove(&exchange).unwrap_or_default();
        // It may have been fetched later than this node could know.
        refused.retain(|(id, _)| !counted.contains(id));
        refused.extend(rejected);
        self.refused.retain(|&number, _| number > exchange);
        let own = self.trained.remove(&exchange);
        self.trained.retain(|&number, _| number > exchange);
        if let Some(own) = &own {
            self.contribution.add_seconds(own);
        }
        if let Some((_, receipt)) = receipts.iter().find(|(member, _)| *member == self.member) {
            self.contribution.updates += 1;
            self.contribution.tokens = self.contribution.tokens.saturating_add(receipt.tokens);
        }
        self.exchanges.push_back(ExchangeStatus {
            exchange,
            time: unix_time(),
            seconds: self.done_at.elapsed().as_secs_f64(),
            loss: (!losses.is_empty()).then_some(mean),
            tokens: tokens.fold(0, u64::saturating_add),
            own,
            counted,
            refused,
            step_norm: moved.step_norm,
            skipped,
            outer_state: hash,
            grown_to,
        });
        self.done_at = Instant::now();
        while self.exchanges.len() > SHOWN_EXCHANGES {
            self.exchanges.pop_front();
        }
    }

    /// Records a reward or a slashed amount in the block at `height`.
    pub fn note_payment(&mut self, height: u64, event: &LedgerEvent) {
        match event {
            LedgerEvent::Paid { member, reason, amount, .. } if *member == self.member => {
                let reason = reason.words();
                self.payments.push_back(PaymentStatus { height, amount: Amount(*amount), reason });
                while self.payments.len() > SHOWN_PAYMENTS {
                    self.payments.pop_front();
                }
            }
            LedgerEvent::Burnt { member, amount } => {
                *self.burnt.entry(*member).or_default() += amount;
            }
            _ => {}
        }
    }

    pub fn set_names(&mut self, names: impl Iterator<Item = (PeerId, String)>) {
        self.names.extend(names);
    }

    /// The usual time of a round.
    pub fn round_time(&self) -> Option<Duration> {
        let last = self.exchanges.iter().rev().take(8).map(|exchange| exchange.seconds);
        let count = last.len() as f64;
        Duration::try_from_secs_f64(last.sum::<f64>() / count).ok()
    }

    pub fn write_if_due<O: Consensus>(
        &mut self,
        replica: &Replica<O>,
        state: &FollowerState,
        network: &Network,
    ) -> Result<(), Error> {
        match self.written_at.elapsed() >= WRITE_INTERVAL {
            true => self.write(replica, state, network, NodeEnd::Running),
            false => Ok(()),
        }
    }

    pub fn write<O: Consensus>(
        &mut self,
        replica: &Replica<O>,
        state: &FollowerState,
        network: &Network,
        end: NodeEnd,
    ) -> Result<(), Error> {
        self.written_at = Instant::now();
        let ledger = replica.ledger();
        let missing = ledger.missing().into_iter().map(|(id, part)| {
            let part = match part {
                MissingPart::Receipt => "its update",
                MissingPart::Bytes => "the bytes of its update",
            };
            (id, part.to_owned())
        });
        let members = self.members(ledger, &network.peers());
        let (phase, failure) = match end {
            NodeEnd::Running => (self.phase(replica, &members, state.next), None),
            NodeEnd::Stopped => (NodePhase::Stopped, None),
            NodeEnd::Failed(why) => (NodePhase::Stopped, Some(why)),
        };
        let port = network.address().sockets.first().map_or(0, SocketAddr::port);
        let funds = ledger.member_funds(&self.member).unwrap_or_default();
        let status = NodeStatus {
            time: unix_time(),
            started: self.started,
            federation: self.federation,
            member: self.member,
            page: self.page.filter(|_| phase != NodePhase::Stopped),
            port,
            phase,
            failure,
            height: ledger.height(),
            exchange: ledger.first_open(),
            missing: missing.collect(),
            members,
            outer_state: state.hash,
            next_exchange: state.next,
            convictions: ledger
                .convictions()
                .iter()
                .map(|conviction| self.conviction(conviction))
                .collect(),
            contribution: self.contribution,
            funds: FundsStatus {
                stake: Amount(funds.stake),
                earned_stake: Amount(funds.own_stake),
                escrowed: Amount(funds.escrowed),
                balance: Amount(funds.balance),
            },
            payments: self.payments.iter().cloned().collect(),
            exchanges: self.exchanges.iter().cloned().collect(),
        };
        let written = status.write(&self.dir);
        self.latest.send_replace(Some(Arc::new(status)));
        written
    }

    fn conviction(&self, conviction: &Conviction) -> ConvictionStatus {
        let Conviction { member: id, exchange, offence, receipt } = *conviction;
        let name = self.names.get(&id).cloned().unwrap_or_else(|| short_id(&id));
        let lost = Amount(self.burnt.get(&id).copied().unwrap_or(0));
        ConvictionStatus { id, name, exchange, offence, receipt, lost }
    }

    fn members(&self, ledger: &Ledger, peers: &BTreeMap<PeerId, PeerInfo>) -> Vec<MemberStatus> {
        let member = |(id, member): (&PeerId, &MemberRecord)| {
            let peer = peers.get(id);
            let route = peer.and_then(|peer| peer.route).map(|address| address.to_string());
            MemberStatus {
                id: *id,
                name: self.names.get(id).cloned().unwrap_or_else(|| short_id(id)),
                standing: match member.standing {
                    MemberStanding::Invited => "invited, but has not joined yet".into(),
                    MemberStanding::Newcomer { earned } => {
                        let (earned, stake) = (Amount(earned), Amount(ledger.first_stake()));
                        format!("on probation, earning its first stake: {earned} of {stake} NEURO")
                    }
                    MemberStanding::Leaving { after } => {
                        format!(
                            "has left; its last updates can be audited until round {after} is over"
                        )
                    }
                    _ if member.counts_from > ledger.first_open() => {
                        format!(
                            "suspended: its updates count again from round {}",
                            member.counts_from
                        )
                    }
                    MemberStanding::Validator => "votes".into(),
                    MemberStanding::Away => "is away".into(),
                },
                earned: Amount(ledger.member_funds(id).unwrap_or_default().earned()),
                last_update: member.last_receipt.map(|(exchange, _)| exchange),
                epsilon: last_epsilon(ledger, id).or_else(|| self.shown_epsilon(id)),
                route,
                round_trip: peer.and_then(|peer| peer.round_trip).map(|time| time.as_secs_f64()),
                reached_us: peer.and_then(|peer| peer.reached_us).map(seconds_since_1970),
                received_bytes: peer.map_or(0, |peer| peer.received_bytes),
                sent_bytes: peer.map_or(0, |peer| peer.sent_bytes),
                last_error: peer.and_then(|peer| peer.last_error.clone()),
            }
        };
        let mut members: Vec<_> = ledger.members().iter().map(member).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// The epsilon of a member in the last status. It stays when the ledger forgets the receipt.
    fn shown_epsilon(&self, id: &PeerId) -> Option<f64> {
        self.latest.borrow().as_ref()?.members.iter().find(|member| member.id == *id)?.epsilon
    }

    fn phase<O: Consensus>(
        &self,
        replica: &Replica<O>,
        members: &[MemberStatus],
        next: u64,
    ) -> NodePhase {
        let ledger = replica.ledger();
        let is_here = |id: PeerId| {
            id == self.member
                || members.iter().any(|member| member.id == id && member.route.is_some())
        };
        let pending = ledger.first_pending();
        if !ledger.members().contains_key(&self.member) {
            return NodePhase::Ejected;
        }
        if next >= self.exchanges_in_all {
            return NodePhase::Finished;
        }
        if !ledger.is_decided(|id, _| is_here(*id)) {
            return NodePhase::TooFewMembers;
        }
        // One exchange behind is usual: the node has just heard that the others have done it.
        if next + 1 < pending {
            return NodePhase::CatchingUp;
        }
        if !replica.is_voting() {
            return NodePhase::Abstaining;
        }
        match ledger.exchanges().get(&pending).map(|record| record.phase) {
            Some(ExchangePhase::Closed { .. }) => NodePhase::Settling,
            _ => NodePhase::Training,
        }
    }
}

/// The epsilon in the last receipt of a private member.
fn last_epsilon(ledger: &Ledger, id: &PeerId) -> Option<f64> {
    let (exchange, _) = ledger.members().get(id).filter(|_| ledger.is_private(id))?.last_receipt?;
    let (_, update) = ledger.exchanges().get(&exchange)?.update_from(id)?;
    Some(update.receipt.epsilon_millionths? as f64 / 1e6)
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

const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const SHOWN_PAYMENTS: usize = 32;
const SHOWN_EXCHANGES: usize = 256;
