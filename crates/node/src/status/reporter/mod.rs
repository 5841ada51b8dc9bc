//! Collects what a node does, and writes its status.

mod blocks;
mod evaluation;
mod fraud;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_base::units::format_si;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::spool::{PoolStatus, TrainerIncident};
use neuroshard_model::Dims;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::participant::{BackedRollbacks, Inventory, Orders};
use neuroshard_protocol::replica::Replica;
use neuroshard_protocol::{Amendment, BlobRef, Ledger, MAX_MEMBERS, Member, Seat};
use neuroshard_train::Plan;
use tokio::sync::watch;

use super::curves::CurveLog;
use super::events::log::EventLog;
use super::events::states::StateWatch;
use super::from_ledger::{counted_tokens, missing};
use super::health::NodeProcess;
use super::losses::LossStatus;
use super::rollback::FraudStatus;
use super::round_log::RoundLog;
use super::watchdog::Watchdog;
use super::work::WorkLog;
use super::{short_id, stop_time, unix_time};
use crate::address_book::{name_with_key, volunteer_name};
use crate::p2p::{Network, RELEASE};
use crate::{
    ArchiveStatus, AuditsStatus, ChecksStatus, Error, FundsStatus, HostStatus, KeptProof,
    LocalEvent, LostFile, MemberStatus, NodePhase, NodeSetup, NodeStatus, ProposalStatus,
    RoundWait, StartCommands, StatusServer, ToleranceStatus,
};

pub(crate) struct Reporter {
    dir: PathBuf,
    federation: Hash,
    member: PeerId,
    seat: Seat,
    is_volunteer: bool,
    names: BTreeMap<PeerId, String>,
    /// The names that this host has given to volunteers.
    given_names: BTreeMap<PeerId, String>,
    genesis: Genesis,
    /// The model's sizes.
    sizes: Vec<Dims>,
    /// For its learning rates.
    plan: Option<Plan>,
    /// What a counted batch adds to the archive, if this member keeps one.
    archive_bytes_per_batch: Option<f64>,
    process: NodeProcess,
    commands: StartCommands,
    events: EventLog,
    states: StateWatch,
    /// The new members whose names have not arrived yet, and since when.
    joining: Vec<(PeerId, Instant)>,
    curves: CurveLog,
    watchdog: Watchdog,
    begun: Instant,
    started: u64,
    page: Option<SocketAddr>,
    pub rounds: RoundLog,
    pub work: WorkLog,
    /// The open round of the status that was found at startup.
    saved_round: Option<u64>,
    pub incident: Option<TrainerIncident>,
    losses: LossStatus,
    /// The newest loss on each corpus, by its hash.
    corpus_losses: Vec<SourceEvalRecord>,
    audits: AuditsStatus,
    /// The amendments that the last block names.
    backed: Vec<Amendment>,
    backed_rollbacks: BackedRollbacks,
    /// The members in the last status.
    members: Vec<MemberStatus>,
    /// `None` if the next status must not wait.
    written_at: Option<Instant>,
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
    pub has_untrusted_ledger: bool,
    pub pool: Option<&'a PoolStatus>,
    /// A host's places, codes and line, which are computed only when they are written.
    pub hosting: &'a dyn Fn() -> Option<HostStatus>,
    /// Called only when the status is written, because the record can be long.
    pub checks: &'a dyn Fn() -> Option<ChecksStatus>,
    pub lost_file: &'a dyn Fn() -> Option<LostFile>,
}

impl NodeView<'_> {
    /// See [`NodeStatus::next_round`].
    fn next_round(&self) -> u64 {
        let state = self.inventory.states.keys().next_back().copied();
        let snapshot = self.orders.training.as_ref().map(|order| order.snapshot);
        self.orders.first_incomplete(state.max(snapshot).unwrap_or(0))
    }

    fn missing_snapshot_bytes(&self) -> u64 {
        let blobs = self.network.blobs();
        let missing = |blob: &BlobRef| blobs.missing_bytes(blob.hash).unwrap_or(blob.size_bytes);
        self.orders.fetch_snapshots.values().map(missing).sum()
    }
}

impl Reporter {
    /// Resumes from the `last` status that the node has saved.
    pub fn new(
        setup: &NodeSetup,
        own: Member,
        last: Option<NodeStatus>,
        mut events: EventLog,
    ) -> Result<Self, Error> {
        let NodeSetup { dir, genesis, commands, .. } = setup;
        let federation = genesis.hash();
        let earlier = last.filter(|status| status.federation == federation);
        let archive_bytes = genesis.archive_bytes().ok().filter(|_| setup.archive);
        let saved_round = earlier.as_ref().map(|status| status.round);
        let former = earlier.as_ref().map(Self::former_names).unwrap_or_default();
        events.records = earlier.iter().flat_map(|status| status.events.clone()).collect();
        let FraudStatus { backed_rollbacks, .. } =
            earlier.as_ref().and_then(|status| status.fraud.clone()).unwrap_or_default();
        let work = WorkLog::open(dir, federation, own.key)?;
        let (rounds, contribution, audits, members, losses) = earlier
            .map(|it| (it.rounds, it.contribution, it.audits, it.members, it.losses))
            .unwrap_or_default();
        let names = genesis.members.iter().map(|member| (member.key, member.name.clone()));
        Ok(Self {
            curves: CurveLog::open(dir),
            work,
            process: NodeProcess::current(dir),
            dir: dir.clone(),
            federation,
            member: own.key,
            seat: own.seat,
            is_volunteer: own.is_volunteer(),
            names: former.into_iter().chain(names).collect(),
            given_names: BTreeMap::new(),
            genesis: genesis.clone(),
            sizes: genesis.model_sizes().unwrap_or_default(),
            plan: genesis.plan(Hash([0; 32])).ok(),
            archive_bytes_per_batch: archive_bytes
                .map(|bytes| bytes as f64 / genesis.total_batches().max(1) as f64),
            commands: commands.clone(),
            events,
            states: StateWatch::default(),
            joining: Vec::new(),
            watchdog: Watchdog::default(),
            begun: Instant::now(),
            started: unix_time(),
            page: None,
            rounds: RoundLog::new(rounds, contribution),
            saved_round,
            incident: None,
            losses,
            corpus_losses: Vec::new(),
            audits,
            backed: Vec::new(),
            members,
            backed_rollbacks,
            written_at: Some(Instant::now()),
            latest: watch::Sender::default(),
        })
    }

    /// Serves the page and the latest status. A dashboard failure does not stop the node.
    pub fn serve(&mut self, page: Box<dyn StatusServer>) {
        self.page = Some(page.address());
        page.spawn(self.dir.clone(), self.latest.subscribe());
    }

    /// Notes that a peer's node has sent a message, and so works.
    pub fn note_message(&mut self, from: PeerId) {
        self.watchdog.hear(from, self.begun.elapsed());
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
        self.apply_given_names();
    }

    /// Calls the volunteers with personal codes by the names that this host has given them.
    pub fn set_given_names(&mut self, names: &BTreeMap<PeerId, String>) {
        if self.given_names != *names {
            self.given_names.clone_from(names);
            self.apply_given_names();
        }
    }

    fn apply_given_names(&mut self) {
        let given_names = BTreeSet::from_iter(self.given_names.values());
        for (key, name) in &mut self.names {
            if let Some(given) = self.given_names.get(key).filter(|_| *name == volunteer_name(key))
            {
                name.clone_from(given);
            } else if !self.given_names.contains_key(key)
                && given_names.contains(name)
                && self.genesis.members.iter().all(|founder| founder.name != *name)
            {
                // A member must not pass for one of these volunteers.
                *name = name_with_key(name, key);
            }
        }
    }

    /// Writes the status if it is due or the node has come to this `end`, and reports its changes.
    pub fn write(&mut self, view: &NodeView, end: Option<&Result<(), Error>>) {
        // Its size grows with the members.
        let interval = WRITE_INTERVAL * view.replica.ledger().pace_factor();
        if end.is_none() && self.written_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        self.written_at = Some(Instant::now());
        let mut status = self.status(view, end);
        self.mark_restore_points(&mut status, view.replica.ledger());
        self.report_waiting(end.is_some());
        for change in self.states.follow(&status, &self.commands) {
            self.events.add(LocalEvent::State(change).into());
        }
        self.events.record(status.height);
        status.events.clone_from(&self.events.records);
        files::optional(&self.dir, || status.write(&self.dir));
        self.latest.send_replace(Some(Arc::new(status)));
    }

    /// Updates the members and the audits, and returns the node's phase.
    fn observe(&mut self, view: &NodeView, checks: Option<&ChecksStatus>, ends: bool) -> NodePhase {
        let ledger = view.replica.ledger();
        let deciding = view.replica.is_deciding().then(|| ledger.height());
        let is_halted =
            self.watchdog.is_halted(deciding, ledger.pace_factor(), self.begun.elapsed());
        self.members = self.members(view, is_halted);
        self.work.follow_members(&self.members);
        self.audits.follow(ledger, self.seat, view.orders);
        if ends { NodePhase::Stopped } else { self.phase(view, checks, is_halted) }
    }

    fn status(&mut self, view: &NodeView, end: Option<&Result<(), Error>>) -> NodeStatus {
        let ledger = view.replica.ledger();
        let checks = (view.checks)();
        let phase = self.observe(view, checks.as_ref(), end.is_some());
        let next_round = view.next_round();
        NodeStatus {
            time: unix_time(),
            started: self.started,
            federation: self.federation,
            federation_name: self.genesis.federation.name.clone(),
            model: self.describe_model(ledger),
            process: self.process.clone(),
            member: self.member,
            seat: self.seat,
            has_volunteered: self.is_volunteer,
            page: self.page.filter(|_| phase != NodePhase::Stopped),
            port: view.network.port(),
            phase,
            has_trainer: view.has_trainer,
            pool: view.pool.cloned(),
            hosting: (view.hosting)(),
            checks,
            volunteer_totals: ledger.volunteer_totals(),
            has_untrusted_ledger: view.has_untrusted_ledger,
            lost_file: (view.lost_file)(),
            archive: self.archive(ledger),
            failure: end.and_then(|end| end.as_ref().err()).map(|error| one_line(error)),
            height: ledger.height(),
            amendments: ledger.charter().number,
            tolerance: ToleranceStatus::new(ledger),
            round: ledger.open_round(),
            wait: RoundWait::new(ledger),
            stalled_seconds: self.stalled_seconds(ledger, phase),
            missing: missing(ledger, self.member, view.inventory),
            members: self.members.clone(),
            counted_tokens: counted_tokens(ledger),
            total_tokens: total_tokens(ledger),
            max_rounds: ledger.rules().max_rounds,
            stops_at: stop_time::read(&self.dir),
            outer_state: view.inventory.states.get(&next_round).copied(),
            max_update_bytes: ledger.rules().max_update_bytes(ledger.charter().model_size),
            missing_snapshot_bytes: view.missing_snapshot_bytes(),
            next_round,
            proposals: ProposalStatus::all(ledger, &|id| self.name(id)),
            audits: self.audits.clone(),
            convictions: self.work.convictions(ledger, view.proofs, |id| name_in(&self.names, id)),
            convicted_work: self.work.convicted_work(ledger),
            rounds_in_model: self.work.rounds_in_model(ledger),
            fraud: Some(self.fraud_status(view)),
            work: self.work.totals(ledger),
            contribution: self.rounds.contribution(ledger),
            statement: self.statement(ledger),
            funds: FundsStatus::new(ledger, &self.member),
            heldout: self.curves.curves.heldout.clone(),
            losses: self.follow_losses(ledger),
            incident: self.incident.clone(),
            rounds: self.rounds.closed.iter().cloned().collect(),
            events: Vec::new(),
        }
    }

    fn archive(&self, ledger: &Ledger) -> Option<ArchiveStatus> {
        let left = ledger.charter().total_batches.saturating_sub(ledger.rounds().counted_batches());
        let needed_bytes = (left as f64 * self.archive_bytes_per_batch?) as u64;
        let free_bytes = files::without_retries(|| files::free_bytes(&self.dir)).ok()?;
        Some(ArchiveStatus { needed_bytes, free_bytes })
    }

    fn follow_losses(&mut self, ledger: &Ledger) -> LossStatus {
        let points = [0].into_iter().chain(ledger.restore_points().keys().copied());
        // This node may have missed the block of a rollback.
        self.losses.since = self.losses.since.max(ledger.credits().map_or(0, |it| it.since()));
        let vocab = self.sizes.first().map_or(usize::MAX, |dims| dims.vocab);
        self.losses.update(points, &self.rounds.closed, &self.curves.curves, vocab);
        self.losses.clone()
    }

    fn members(&mut self, view: &NodeView, is_halted: bool) -> Vec<MemberStatus> {
        let ledger = view.replica.ledger();
        let peers = view.network.peers();
        // Only invited members announce their heights to each other.
        let is_invited =
            |key: &PeerId| ledger.members().by_key(key).is_some_and(|it| !it.is_volunteer());
        let mut announcing = view.network.connected();
        announcing.retain(|peer| is_invited(peer) && is_invited(&self.member));
        let silent = self.watchdog.silent(&announcing, ledger.pace_factor(), self.begun.elapsed());
        let member = |record: &Member| {
            let before = self.members.iter().find(|member| member.seat == record.seat);
            let member = MemberStatus::new(ledger, record, self.name(&record.key), before);
            if record.key == self.member {
                return MemberStatus { version: Some(RELEASE.into()), ..member };
            }
            let Some(peer) = peers.get(&record.key) else { return member };
            MemberStatus {
                route: peer.route.map(|address| address.to_string()),
                is_silent: silent.contains(&record.key),
                withholds_vote: is_halted
                    && record.is_validator()
                    && !view.replica.has_vote_from(&record.key),
                round_trip: peer.round_trip.map(|time| time.as_secs_f64()),
                reached_us: peer.reached_us.map(seconds_since_1970),
                received_bytes: peer.received_bytes,
                sent_bytes: peer.sent_bytes,
                last_error: peer.last_error.clone(),
                is_incompatible: peer.is_incompatible,
                version: peer.release.clone(),
                ..member
            }
        };
        let mut members: Vec<_> = ledger.members().iter().map(member).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    fn phase(
        &mut self,
        view: &NodeView,
        checks: Option<&ChecksStatus>,
        is_halted: bool,
    ) -> NodePhase {
        let replica = view.replica;
        let ledger = view.replica.ledger();
        let mut connected = view.network.connected();
        connected.retain(|peer| !self.members.iter().any(|it| it.id == *peer && it.is_silent));
        let has_quorum = ledger
            .members()
            .has_two_thirds(|it| it.key == self.member || connected.contains(&it.key));
        let is_relayed =
            self.watchdog.has_survived(connected, ledger.height()) && replica.is_current();
        let has_last_state = view.inventory.states.contains_key(&ledger.open_round());
        let Some(own) = ledger.members().by_key(&self.member) else { return NodePhase::Removed };
        let is_abstaining = own.is_validator() && !replica.is_voting();
        let is_settled =
            ledger.spans().iter().next().is_none() && checks.is_none_or(ChecksStatus::is_settled);
        if ledger.is_finished() && is_settled && has_last_state {
            NodePhase::Finished
        } else if !(has_quorum || is_relayed) || (is_halted && !is_abstaining) {
            NodePhase::TooFewMembers
        } else if own.is_removed() {
            NodePhase::Removed
        } else if ledger.convictions().is_suspended(own.seat) {
            NodePhase::Suspended
        } else if view.orders.training.is_none() {
            NodePhase::CatchingUp
        } else if is_abstaining {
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
        let measured = self.rounds.usual_seconds();
        let measured = measured.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let planned = Some(ledger.rules().planned_round_ms(ledger.charter())).filter(|ms| *ms > 0);
        let usual = measured.max(planned.map(Duration::from_millis));
        Some(self.watchdog.stall(round, usual, self.begun.elapsed())?.as_secs())
    }

    /// The member list no longer has those who were removed.
    fn former_names(status: &NodeStatus) -> Vec<(PeerId, String)> {
        let convicted = status.convictions.iter().map(|it| (it.id, it.name.clone()));
        let stated = status.statement.iter().flat_map(|statement| &statement.members);
        convicted.chain(stated.map(|member| (member.key, member.name.clone()))).collect()
    }

    fn describe_model(&self, ledger: &Ledger) -> String {
        let size = usize::from(ledger.charter().model_size);
        self.sizes.get(size).map_or_else(String::new, |dims| {
            let parameters = dims.parameters() as f64;
            let context = self.genesis.train.seq_len;
            let parameters = format_si(parameters, "");
            let Dims { layers, width, .. } = dims;
            format!("{parameters} parameters, depth {layers}, width {width}, context {context}")
        })
    }
}

fn total_tokens(ledger: &Ledger) -> u64 {
    ledger.charter().total_batches.saturating_mul(ledger.rules().batch_tokens)
}

fn name_in(names: &BTreeMap<PeerId, String>, id: &PeerId) -> String {
    names.get(id).cloned().unwrap_or_else(|| short_id(id))
}

fn seconds_since_1970(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

const WRITE_INTERVAL: Duration = Duration::from_millis(500);
