//! Collects what a node does, and writes its status.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;

use super::curves::CurveLog;
use super::from_ledger::{missing, refused_arithmetic};
use super::health::NodeProcess;
use super::log::StatusLog;
use super::overview::MeanRound;
use super::watchdog::Watchdog;
use super::{short_id, unix_time};
use crate::crypto::{Hash, PeerId};
use crate::diloco::scheduled_lr;
use crate::error_chain::one_line;
use crate::genesis::Genesis;
use crate::history::OuterStep;
use crate::metrics::{MetricsRecord, StepRecord};
use crate::model::Dims;
use crate::node::{
    AuditsStatus, ConvictionStatus, Error, FundsStatus, KeptProof, MemberStatus, NodePhase,
    NodeStatus, OwnContribution, OwnWork, PageServer, ProposalStatus, Report, RoundStatus,
    RoundWait, StartCommands,
};
use crate::p2p::Network;
use crate::plot::format_si;
use crate::protocol::consensus::Tendermint;
use crate::protocol::participant::{Inventory, Orders};
use crate::protocol::replica::Replica;
use crate::protocol::{
    BlobRef, Conviction, Ledger, LedgerEvent, MAX_MEMBERS, Offence, PayReason, Receipt,
};
use crate::spool::{PoolStatus, UpdateWork};
use crate::train::Plan;

pub(crate) struct Reporter {
    dir: PathBuf,
    federation: Hash,
    member: PeerId,
    names: BTreeMap<PeerId, String>,
    genesis: Genesis,
    /// The model's sizes.
    sizes: Vec<Dims>,
    /// For its learning rates.
    plan: Option<Plan>,
    process: NodeProcess,
    commands: StartCommands,
    report: Report,
    log: StatusLog,
    curves: CurveLog,
    watchdog: Watchdog,
    begun: Instant,
    started: u64,
    page: Option<SocketAddr>,
    contribution: OwnContribution,
    /// The last rounds, the newest last.
    rounds: VecDeque<RoundStatus>,
    /// Updates that this node rejects, by round.
    refused: BTreeMap<u64, Vec<(PeerId, String)>>,
    /// The trainer's work for pending rounds, and when it was handed in.
    trained: BTreeMap<u64, (OwnWork, Instant)>,
    audits: AuditsStatus,
    /// What convictions have cost, by member and round.
    fines: BTreeMap<(PeerId, u64), u64>,
    /// The conviction whose rewards and burn are the next events.
    sentenced: Option<Conviction>,
    /// The members in the last status.
    members: Vec<MemberStatus>,
    done_at: Instant,
    /// Whether the node was current when the last round closed.
    was_current: bool,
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
    pub proofs: &'a BTreeMap<BlobRef, KeptProof>,
    /// Whether the trainer's heartbeat is running.
    pub has_trainer: bool,
    pub pool: Option<&'a PoolStatus>,
}

impl Reporter {
    /// Resumes from the saved status.
    pub fn new(
        dir: PathBuf,
        genesis: &Genesis,
        member: PeerId,
        commands: StartCommands,
        report: Report,
    ) -> Self {
        let federation = genesis.hash();
        let earlier = NodeStatus::read(&dir).filter(|status| status.federation == federation);
        let convictions = earlier.iter().flat_map(|status| &status.convictions);
        let fines = convictions.clone().map(|it| ((it.id, it.round), it.lost.0)).collect();
        // The member list no longer has those who were ejected.
        let convicted: Vec<_> = convictions.map(|it| (it.id, it.name.clone())).collect();
        let (rounds, contribution, audits, members) = earlier
            .map(|it| (it.rounds.into(), it.contribution, it.audits, it.members))
            .unwrap_or_default();
        let names = genesis.members.iter().map(|member| (member.key, member.name.clone()));
        Self {
            curves: CurveLog::open(&dir),
            dir,
            federation,
            member,
            names: convicted.into_iter().chain(names).collect(),
            genesis: genesis.clone(),
            sizes: genesis.model_sizes().unwrap_or_default(),
            plan: genesis.plan(Hash([0; 32])).ok(),
            process: NodeProcess::current(),
            commands,
            report,
            log: StatusLog::default(),
            watchdog: Watchdog::default(),
            begun: Instant::now(),
            started: unix_time(),
            page: None,
            contribution,
            rounds,
            refused: BTreeMap::new(),
            trained: BTreeMap::new(),
            audits,
            fines,
            sentenced: None,
            members,
            done_at: Instant::now(),
            was_current: false,
            written_at: Instant::now(),
            latest: watch::Sender::default(),
        }
    }

    /// Serves the latest status and the curves. A dashboard failure does not stop the node.
    pub fn serve(&mut self, page: PageServer) {
        self.page = Some(page.address());
        tokio::spawn(page.serve(self.latest.subscribe(), self.curves.curves.subscribe()));
    }

    /// Logs the records of the trainer's last evaluation, unless they are logged already.
    pub fn add_evaluation(&mut self, ledger: &Ledger, records: &[MetricsRecord]) {
        let Some(step) = records.last().map(MetricsRecord::step) else { return };
        let curves = self.curves.curves.borrow();
        let is_old = curves.heldout.as_ref().is_some_and(|last| last.rounds >= step);
        let is_after_gap = step > curves.last_step;
        drop(curves);
        if is_old || step > ledger.open_round() {
            return;
        }
        if is_after_gap {
            // After a state sync, readers need the tokens that precede it.
            let tokens = counted_tokens(ledger);
            self.curves.add(&MetricsRecord::Step(StepRecord {
                step,
                tokens,
                ..Default::default()
            }));
        }
        records.iter().for_each(|record| self.curves.add(record));
    }

    /// An update that this node does not hold, and why.
    pub fn refuse(&mut self, round: u64, member: PeerId, why: String) {
        let refused = self.refused.entry(round).or_default();
        if !refused.iter().any(|(id, _)| *id == member) {
            refused.push((member, why));
        }
    }

    /// The trainer of this member has worked for a round.
    pub fn add_work(&mut self, ledger: &Ledger, receipt: &Receipt, work: &UpdateWork) {
        let (round, batches) = (receipt.round, u64::from(receipt.batches));
        let steps = ledger.rounds().get(&round).map_or(0, |record| record.plan.steps);
        let own = OwnWork {
            tokens: (batches * steps).saturating_mul(ledger.rules().batch_tokens),
            batches_per_step: batches,
            loss: receipt.result.mean_loss().filter(|loss| loss.is_finite()),
            epsilon: receipt.result.epsilon_millionths.map(|epsilon| epsilon as f64 / 1e6),
            computed_seconds: work.computed_ms as f64 / 1e3,
            waited_seconds: 0.0,
        };
        // What the trainer has waited before this update belongs to the previous round.
        let before = self.rounds.iter_mut().find(|done| done.round + 1 == round);
        if let Some(before) = before.and_then(|done| done.own.as_mut()) {
            let measured = work.waited_ms as f64 / 1e3;
            self.contribution.waited_seconds += measured - before.waited_seconds;
            before.waited_seconds = measured;
        }
        // The round may have ended without it, and a restart finds old updates in the spool.
        let Some(done) = self.rounds.iter_mut().find(|done| done.round == round) else {
            self.trained.insert(round, (own, Instant::now()));
            return;
        };
        if done.own.is_none() {
            done.own = Some(own);
            self.contribution.add_seconds(&own);
        }
    }

    /// Records an event. The replica has applied its block.
    pub fn note_event(&mut self, replica: &Replica<Tendermint>, event: &LedgerEvent) {
        let (ledger, names) = (replica.ledger(), &self.names);
        // A node that catches up sees rounds close faster than they did.
        let is_current = replica.is_current() && replica.blocks_behind() <= 1;
        if let Some(entry) = self.audits.note(event, unix_time(), |id| name_in(names, id)) {
            (self.report)(&format!("audit: {}", entry.text));
        }
        match *event {
            LedgerEvent::RoundClosed { round } => self.add_round(ledger, round, is_current),
            LedgerEvent::OuterStateDiffers { round, member } => {
                self.refuse(round, member, "it started from a wrong outer state".into());
            }
            LedgerEvent::Convicted(conviction) => {
                self.sentenced = Some(conviction).filter(|it| it.offence != Offence::WrongState);
            }
            LedgerEvent::Paid { reason: PayReason::Reward { offender }, amount, .. } => {
                self.add_fine(offender, amount);
            }
            LedgerEvent::Amended { id, from } => {
                // A later block may have replaced it already.
                let amendment = ledger.last_amendment().filter(|it| it.id() == id);
                let changes = amendment.map(|it| it.describe(ledger, &|id| self.name(id)));
                let changes = changes.map_or_else(|| id.to_string(), |lines| lines.join(", "));
                (self.report)(&format!("amendment accepted: {changes} (in force by round {from})"));
                self.curves.annotate(from, changes);
            }
            LedgerEvent::RolledBack { cancelled, to } => (self.report)(&format!(
                "rollback: round {cancelled} is cancelled; training resumes from the weights \
                 before round {to}"
            )),
            LedgerEvent::Burnt { member, amount } => {
                self.add_fine(member, amount);
                self.sentenced = None;
            }
            _ => {}
        }
    }

    fn add_fine(&mut self, member: PeerId, amount: u64) {
        if let Some(conviction) = self.sentenced.filter(|it| it.member == member) {
            *self.fines.entry((member, conviction.round)).or_default() += amount;
        }
    }

    fn add_round(&mut self, ledger: &Ledger, round: u64, is_current: bool) {
        let is_new = self.rounds.back().is_none_or(|last| last.round < round);
        let Some(closed) = ledger.closed(round).filter(|_| is_new) else { return };
        let mut done = RoundStatus::new(ledger, closed, unix_time());
        done.seconds = std::mem::replace(&mut self.done_at, Instant::now()).elapsed().as_secs_f64();
        let is_next = self.rounds.back().is_some_and(|last| last.round + 1 == round);
        done.is_timed =
            std::mem::replace(&mut self.was_current, is_current) && is_current && is_next;
        let lr = |plan| scheduled_lr(plan, &closed.plan.schedule, 0);
        done.lr = self.plan.as_ref().map_or(0.0, lr);
        if round >= self.curves.curves.borrow().last_step {
            self.curves.add(&MetricsRecord::Step(done.record(counted_tokens(ledger))));
        }
        // The part of its steps that a trainer takes before the previous round has closed.
        let overlap = self.genesis.outer.overlap_steps as f64 / closed.plan.steps.max(1) as f64;
        done.refused = self.refused.remove(&round).unwrap_or_default();
        // Its author may have replaced it, or only this node's copy was damaged.
        done.refused.retain(|(id, _)| !done.counted.contains(id));
        // An estimate, until the trainer's next update brings its own measurement.
        done.own = self.trained.remove(&round).map(|(own, since)| {
            let idle = since.elapsed().as_secs_f64() - overlap * own.computed_seconds;
            OwnWork { waited_seconds: idle.max(0.0), ..own }
        });
        let next_size = usize::from(closed.plan.size) + 1;
        done.grown_to = self.sizes.get(next_size).map(Dims::parameters).filter(|_| closed.grows);
        self.refused.retain(|&number, _| number > round);
        self.trained.retain(|&number, _| number > round);
        if let Some(own) = &done.own {
            self.contribution.add_seconds(own);
        }
        if let Some(update) = closed.counted().find(|update| update.member == self.member) {
            let batches = u64::from(update.receipt.batches) * closed.plan.steps;
            let tokens = batches.saturating_mul(ledger.rules().batch_tokens);
            self.contribution.updates += 1;
            self.contribution.tokens = self.contribution.tokens.saturating_add(tokens);
        }
        self.rounds.push_back(done);
        self.rounds.drain(..self.rounds.len().saturating_sub(SHOWN_ROUNDS));
    }

    /// Records the outer step that this node has taken for a round.
    pub fn note_outer_step(&mut self, round: u64, step: &OuterStep, state_after: Hash) {
        let mut newest = self.rounds.iter_mut().rev();
        let Some(done) = newest.find(|done| done.round == round) else { return };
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
        // Former keys keep their names, unless a member has made very many.
        if self.names.len() > 4 * MAX_MEMBERS as usize {
            self.names.clear();
        }
        self.names.extend(names);
    }

    /// Writes the status if it is due or the node has come to this `end`, and logs the changes.
    pub fn write(&mut self, view: &NodeView, end: Option<&Result<(), Error>>) -> Result<(), Error> {
        // Its size grows with the members.
        let interval = WRITE_INTERVAL * view.replica.ledger().pace_factor();
        if end.is_none() && self.written_at.elapsed() < interval {
            return Ok(());
        }
        self.written_at = Instant::now();
        let status = self.status(view, end);
        self.log.lines(&status, &self.commands).iter().for_each(|line| (self.report)(line));
        let written = status.write(&self.dir);
        self.latest.send_replace(Some(Arc::new(status)));
        written
    }

    fn status(&mut self, view: &NodeView, end: Option<&Result<(), Error>>) -> NodeStatus {
        let ledger = view.replica.ledger();
        self.members = self.members(view);
        self.audits.follow(ledger, view.orders);
        let phase = if end.is_some() { NodePhase::Stopped } else { self.phase(view) };
        let (rules, state) = (ledger.rules(), view.inventory.states.keys().next_back().copied());
        let snapshot = view.orders.training.as_ref().map(|order| order.snapshot);
        let next_round = view.orders.first_incomplete(state.max(snapshot).unwrap_or(0));
        let missing_bytes = |blob: &BlobRef| {
            view.network.blobs().missing_bytes(blob.hash).unwrap_or(blob.size_bytes)
        };
        NodeStatus {
            time: unix_time(),
            started: self.started,
            federation: self.federation,
            federation_name: self.genesis.federation.name.clone(),
            model: self.describe_model(ledger),
            process: self.process.clone(),
            member: self.member,
            page: self.page.filter(|_| phase != NodePhase::Stopped),
            port: view.network.port(),
            phase,
            has_trainer: view.has_trainer,
            pool: view.pool.cloned(),
            refused_arithmetic: (view.inventory.receipt.as_ref())
                .and_then(|receipt| refused_arithmetic(ledger, self.member, receipt)),
            failure: end.and_then(|end| end.as_ref().err()).map(|error| one_line(error)),
            height: ledger.height(),
            round: ledger.open_round(),
            wait: RoundWait::new(ledger),
            stalled_seconds: self.stalled_seconds(ledger, phase),
            missing: missing(ledger),
            members: self.members.clone(),
            counted_tokens: counted_tokens(ledger),
            total_tokens: rules.total_batches.saturating_mul(rules.batch_tokens),
            outer_state: view.inventory.states.get(&next_round).copied(),
            max_update_bytes: rules.max_update_bytes,
            missing_snapshot_bytes: view.orders.fetch_snapshots.values().map(missing_bytes).sum(),
            next_round,
            proposals: ProposalStatus::all(ledger, &|id| self.name(id)),
            audits: self.audits.clone(),
            convictions: (ledger.convictions().iter())
                .map(|it| {
                    ConvictionStatus::new(it, self.name(&it.member), &self.fines, view.proofs)
                })
                .collect(),
            contribution: self.contribution,
            funds: FundsStatus::new(ledger, &self.member),
            heldout: self.curves.curves.borrow().heldout.clone(),
            rounds: self.rounds.iter().cloned().collect(),
        }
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

    fn phase(&mut self, view: &NodeView) -> NodePhase {
        let (replica, ledger) = (view.replica, view.replica.ledger());
        let connected = view.network.connected();
        let has_quorum = ledger.is_decided(|id, _| *id == self.member || connected.contains(id));
        let is_relayed =
            self.watchdog.has_survived(connected, ledger.height()) && replica.is_current();
        let deciding = replica.is_deciding().then(|| ledger.height());
        let is_halted =
            self.watchdog.is_halted(deciding, ledger.pace_factor(), self.begun.elapsed());
        let has_last_state = view.inventory.states.contains_key(&ledger.open_round());
        if !ledger.members().contains_key(&self.member) {
            NodePhase::Ejected
        } else if ledger.is_finished() && ledger.spans().is_empty() && has_last_state {
            NodePhase::Finished
        } else if !(has_quorum || is_relayed) || (is_halted && replica.is_voting()) {
            NodePhase::TooFewMembers
        } else if view.orders.training.is_none() {
            NodePhase::CatchingUp
        } else if !replica.is_voting() {
            NodePhase::Abstaining
        } else if ledger.is_finished() {
            NodePhase::Auditing
        } else {
            NodePhase::Training
        }
    }

    /// See [`NodeStatus::stalled_seconds`]. The protocol bounds the wait for stragglers.
    fn stalled_seconds(&mut self, ledger: &Ledger, phase: NodePhase) -> Option<u64> {
        let is_due = match RoundWait::new(ledger) {
            RoundWait::Quorum { lacks_trainers, .. } => !lacks_trainers,
            wait => wait == RoundWait::History,
        };
        let round = (is_due && phase == NodePhase::Training).then(|| ledger.open_round());
        let measured = MeanRound::new(self.rounds.make_contiguous());
        let measured = measured.and_then(|mean| Duration::try_from_secs_f64(mean.seconds).ok());
        let planned = Some(ledger.rules().round_ms).filter(|ms| *ms > 0);
        let usual = measured.max(planned.map(Duration::from_millis));
        Some(self.watchdog.stall(round, usual, self.begun.elapsed())?.as_secs())
    }

    fn describe_model(&self, ledger: &Ledger) -> String {
        let size = usize::from(ledger.growths().size(ledger.open_round()));
        self.sizes.get(size).map_or_else(String::new, |dims| {
            let (parameters, context) = (dims.parameters() as f64, self.genesis.train.seq_len);
            let (parameters, Dims { layers, width, .. }) = (format_si(parameters, ""), dims);
            format!("{parameters} parameters, depth {layers}, width {width}, context {context}")
        })
    }
}

fn counted_tokens(ledger: &Ledger) -> u64 {
    ledger.counted_batches().saturating_mul(ledger.rules().batch_tokens)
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
const SHOWN_ROUNDS: usize = 256;
