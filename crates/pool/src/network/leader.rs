//! The leader of a pool: its roster of machines, and the formations that it starts and ends.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey, random_bytes};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::{DirLock, Storage};
use neuroshard_node::p2p;
use neuroshard_node::p2p::Channel;
use neuroshard_train::parallel::MachineProfile;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout_at};

use super::access::AccessList;
use super::link::PoolLink;
use super::port::Port;
use super::probe::Prober;
use super::reliability::FailureCounts;
use super::status::StatusWriter;
use super::wire::{Assignment, Close, Command, Stage};
use super::{
    FailureOrigin, FileAccess, Formation, KnownAnswer, MachineId, Offer, PEER_TIMEOUT, PoolError,
    PoolInvitation, PoolObserver, ProbeFn, StageFailure, admission, lock,
};

/// The machine that admits the others, serves the files, and is rank 0 of every formation.
pub struct Leader {
    pub(super) shared: Arc<Shared>,
    own: Candidate,
    prober: Arc<Prober>,
    /// Dropping the sender ends the thread.
    status_writer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    runtime: Runtime,
    _lock: DirLock,
}

/// A machine of the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// Its key, which is new each time it starts.
    pub id: PeerId,
    /// What it offers.
    pub offer: Offer,
    /// The same with its link, for planning.
    pub profile: MachineProfile,
    /// How often it has crashed, stalled or had a local error in a row.
    pub failures: u32,
}

pub(super) struct Shared {
    pub port: Arc<Port>,
    pub answer: KnownAnswer,
    pub access: Arc<Mutex<Arc<FileAccess>>>,
    pub roster: Mutex<Roster>,
    /// Notified when a machine reports or leaves.
    pub changed: Condvar,
    pub observer: PoolObserver,
}

pub(super) struct Roster {
    /// In the order in which they have joined.
    pub machines: Vec<Entry>,
    /// The machines that have shown the invitation last.
    pub registered: VecDeque<PeerId>,
    /// Those whose link has been too slow to measure.
    pub slow_links: VecDeque<PeerId>,
    pub access: AccessList,
    /// How the leader itself has computed wrongly.
    pub own_fault: Option<String>,
    pub failures: FailureCounts,
    /// When the last formation has begun.
    pub formed: Instant,
    /// The machines that have vanished since then, while they were busy.
    pub lost: Vec<PeerId>,
    /// See [`LeaderStatus::placement`](super::LeaderStatus::placement).
    pub placement: String,
    /// See [`Leader::tainted_after`].
    pub tainted_after: Option<u64>,
}

pub(super) struct Entry {
    pub candidate: Candidate,
    pub addresses: Vec<NodeAddress>,
    pub channel: Channel,
    pub commands: UnboundedSender<Command>,
    pub joined: Instant,
    /// Whether it has yet to report the end of its formation.
    pub is_busy: bool,
    pub is_leaving: bool,
    /// How its last formation has failed.
    pub failure: Option<StageFailure>,
    /// Its stalls and local errors since the pool last made progress.
    pub recent_failures: Vec<String>,
}

impl Leader {
    /// Opens the ports of `network`, and admits machines from now on. `dir` keeps the pool's key
    /// and who may join, so that both outlast a restart, and gets the file `invitation`. The
    /// `probe` of every machine must give `answer`.
    pub fn start(
        dir: &Path,
        mut network: p2p::Config,
        offer: Offer,
        probe: ProbeFn,
        answer: KnownAnswer,
        observer: PoolObserver,
    ) -> Result<Self, PoolError> {
        files::reject_links_out_of(dir)?;
        files::create_dir(dir, 0o700)?;
        let taken = DirLock::take_within(dir, LOCK_TIMEOUT, |_| ())?;
        let _lock = taken.map_err(|held| PoolError::InUse(dir.to_owned(), held.owner))?;
        let path = dir.join("key");
        let is_known = files::read(&path)?.is_some();
        let key = if is_known { SigningKey::load(&path) } else { SigningKey::create(&path) }?;
        network.federation = Hash(key.public_key().0);
        let roster = Mutex::new(Roster::new(AccessList::open(dir, key.public_key())?));
        let (runtime, port) = Port::bind(network, &key)?;
        // If a purge took these, no machine could rejoin after a restart.
        for kept in [dir, &path] {
            files::keep(kept);
        }
        let (access, changed) = Default::default();
        let shared = Arc::new(Shared { port, answer, access, roster, changed, observer });
        let mut writer = StatusWriter::new(shared.clone(), dir);
        writer.update_access()?;
        runtime.spawn(admission::serve(shared.clone()));
        let ticking = shared.clone();
        runtime.spawn(async move {
            loop {
                ticking.dismiss_unwanted();
                sleep(TICK).await;
            }
        });
        let (running, stopped) = mpsc::channel();
        let thread = thread::Builder::new().spawn(move || write_status(writer, &stopped));
        let status_writer = Some((running, thread.map_err(PoolError::System)?));
        let health = shared.clone();
        let name = offer.name.clone();
        let prober = Prober::new(probe, answer, move |trained_from| {
            health.note_wrong_answer(MachineId::LEADER, &name, trained_from);
        });
        // Its link is measured together with that of each other machine.
        let offer = Offer { identity: MachineId::LEADER, ..offer };
        let own = Candidate::new(key.public_key(), offer, 0.0, 1e12);
        Ok(Self { shared, own, prober, status_writer, runtime, _lock })
    }

    /// The invitation with which machines join, until the next removal.
    pub fn invitation(&self) -> PoolInvitation {
        lock(&self.shared.roster).access.invitation(self.shared.port.network.address())
    }

    /// The leader, and the sound machines that are idle or among `placed`, so no stalled one.
    pub fn machines(&self, placed: &[PeerId]) -> Vec<Candidate> {
        let roster = lock(&self.shared.roster);
        let is_usable =
            |it: &&Entry| !it.is_leaving && (!it.is_busy || placed.contains(&it.candidate.id));
        let others = roster.machines.iter().filter(is_usable);
        let sound = others.filter(|it| roster.objection(it).is_none()).map(|it| &it.candidate);
        let with_failures = |it: &Candidate| Candidate {
            failures: roster.failures.get(it.offer.identity),
            ..it.clone()
        };
        std::iter::once(&self.own).chain(sound).map(with_failures).collect()
    }

    /// Replaces the files that machines may read and write.
    pub fn set_access(&self, access: FileAccess) {
        *lock(&self.shared.access) = Arc::new(access);
    }

    /// Starts `task` on these machines, in the order of their stages. The first is the leader.
    pub fn begin(
        &self,
        placed: &[Candidate],
        task: serde_json::Value,
    ) -> Result<Formation, PoolError> {
        let random = random_bytes().map_err(PoolError::System)?;
        let mut roster = lock(&self.shared.roster);
        roster.formed = Instant::now();
        roster.lost.clear();
        let stage = |Candidate { id, profile, .. }: &Candidate| {
            let addresses = roster.find(*id).map(|it| it.addresses.clone()).unwrap_or_default();
            Stage { peer: *id, addresses, profile: *profile }
        };
        let formation = bytemuck::pod_read_unaligned(&random[..8]);
        let stages = placed.iter().map(stage);
        let assignment = Assignment { formation, rank: 0, stages: stages.collect(), task };
        let port = &self.shared.port;
        let runtime = self.runtime.handle();
        let link = PoolLink::start(
            port,
            runtime,
            assignment.clone(),
            Storage::Served,
            self.prober.clone(),
        );
        for (rank, machine) in placed.iter().enumerate().skip(1) {
            let Some(entry) = roster.find(machine.id) else {
                link.close();
                continue;
            };
            entry.is_busy = true;
            entry.failure = None;
            _ = entry
                .commands
                .send(Command::Start(Assignment { rank, ..assignment.clone() }.into()));
        }
        Ok(Formation(link))
    }

    /// Whether all other machines of a formation are still connected, and at work in it.
    pub fn are_working(&self, placed: &[Candidate]) -> bool {
        let roster = lock(&self.shared.roster);
        let working = roster.machines.iter().filter(|it| it.is_busy);
        let sound = working.filter(|it| roster.objection(it).is_none());
        placed[1..].iter().all(|machine| sound.clone().any(|it| it.candidate.id == machine.id))
    }

    /// Ends the formation of `placed`. If the leader's part `has_failed`, the others are cut short.
    /// Returns the failures of the others. One that is lost or does not report has failed too.
    pub fn end(&self, placed: &[Candidate], has_failed: bool) -> Vec<(Candidate, StageFailure)> {
        self.prober.end_formation();
        let Shared { port, roster, changed, .. } = &*self.shared;
        let wait = |timeout| {
            let is_busy = |roster: &mut Roster| {
                placed.iter().any(|it| roster.find(it.id).is_some_and(|it| it.is_busy))
            };
            let waited = changed.wait_timeout_while(lock(roster), timeout, is_busy);
            waited.unwrap_or_else(PoisonError::into_inner).0
        };
        // Closing connections would drop their last messages, and hide why the others fail.
        drop(wait(if has_failed { admission::GRACE } else { REPORT_TIMEOUT }));
        port.replace_link(None);
        for machine in placed {
            lock(roster).find(machine.id).map(|entry| entry.commands.send(Command::Release));
        }
        let mut roster = wait(REPORT_TIMEOUT);
        roster.count_failures(&placed[1..]);
        let lost = |what: &str| {
            Some(StageFailure { origin: FailureOrigin::Network, message: what.into() })
        };
        let failure = |machine: &Candidate| match roster.find(machine.id) {
            Some(entry) if entry.is_busy => {
                entry.recent_failures.push(STALLED.into());
                lost(STALLED)
            }
            Some(entry) => entry.failure.take(),
            None => lost("it is gone"),
        };
        let failures = placed[1..].iter().map(failure).zip(&placed[1..]);
        failures.filter_map(|(failure, machine)| Some((machine.clone(), failure?))).collect()
    }

    /// Shows `text` on all machines, this one included.
    pub fn announce(&self, text: &str) {
        self.shared.announce(&lock(&self.shared.roster), text);
    }

    /// Sets what `status` says about the layers.
    pub fn set_placement(&self, text: &str) {
        lock(&self.shared.roster).placement = text.to_owned();
    }

    /// Fails the current formation on all its machines.
    pub fn interrupt(&self) {
        if let Some(link) = self.shared.port.link() {
            link.close();
        }
    }

    /// Sends away a machine that has computed wrongly, and refuses it until it is readmitted.
    pub fn ban(&self, machine: &Candidate, reason: &str) {
        let Offer { identity, name, .. } = &machine.offer;
        self.shared.ban(&mut lock(&self.shared.roster), *identity, name, reason);
    }

    /// Announces a local error of another machine. After a few in a row, it is sent away.
    pub fn note_failure(&self, machine: &Candidate, message: &str) {
        let mut roster = lock(&self.shared.roster);
        if let Some(entry) = roster.find(machine.id) {
            entry.recent_failures.push(message.to_owned());
        }
        roster.failures.add(machine.offer.identity);
        self.shared.announce(&roster, &format!("{} has failed: {message}", machine.offer.name));
    }

    /// Fails if the leader itself has computed wrongly.
    pub fn check_own_health(&self) -> Result<(), PoolError> {
        let reason = lock(&self.shared.roster).own_fault.clone();
        reason.map_or(Ok(()), |reason| Err(PoolError::FaultyLeader(reason)))
    }

    /// Notes that work was saved, so that earlier failures no longer count as consecutive.
    pub fn note_progress(&self) {
        for entry in &mut lock(&self.shared.roster).machines {
            entry.recent_failures.clear();
        }
        self.note_work();
    }

    /// Notes that the formation does useful work. If it has lasted, its machines count as reliable.
    pub fn note_work(&self) {
        let Roster { machines, failures, formed, .. } = &mut *lock(&self.shared.roster);
        for entry in machines.iter().filter(|entry| entry.is_busy) {
            failures.note_work(entry.candidate.offer.identity, formed.elapsed());
        }
    }

    /// The step after which a machine has trained that then failed its probe.
    pub fn tainted_after(&self) -> Option<u64> {
        lock(&self.shared.roster).tainted_after
    }

    /// Notes that the work after `step` has been discarded.
    pub fn clear_taint(&self, step: u64) {
        lock(&self.shared.roster).tainted_after.take_if(|it| *it >= step);
    }

    /// Tells the machines that the work is done, or why it has failed. Unless it is done, they wait
    /// for the leader to start again.
    pub fn finish(&self, error: Option<&str>) {
        let code = if error.is_some() { Close::Failed } else { Close::Finished };
        let machines = std::mem::take(&mut lock(&self.shared.roster).machines);
        // QUIC does not retransmit the closing of a connection, which a busy link may drop.
        for entry in &machines {
            _ = entry.commands.send(Command::Finish(error.map(str::to_owned)));
        }
        self.runtime.block_on(async {
            let deadline = Instant::now() + PEER_TIMEOUT;
            for entry in &machines {
                _ = timeout_at(deadline.into(), entry.channel.closed()).await;
                code.close(&entry.channel, error.unwrap_or_default());
            }
        });
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.status_writer.take() {
            drop(running);
            _ = thread.join();
        }
        for entry in lock(&self.shared.roster).machines.drain(..) {
            Close::Released.close(&entry.channel, "it has stopped");
        }
        self.runtime.block_on(self.shared.port.close());
    }
}

impl Candidate {
    pub(super) fn new(id: PeerId, offer: Offer, latency_s: f64, bytes_per_s: f64) -> Self {
        let Offer { budget, flops_per_s, .. } = offer;
        let profile = MachineProfile { budget, flops_per_s, latency_s, bytes_per_s };
        Self { id, offer, profile, failures: 0 }
    }
}

/// The files have their own thread, since a file system may hang.
fn write_status(mut writer: StatusWriter, running: &mpsc::Receiver<()>) {
    let mut has_stopped = false;
    while !has_stopped {
        has_stopped = running.recv_timeout(TICK) == Err(RecvTimeoutError::Disconnected);
        files::optional(&writer.dir.clone(), || {
            let saved = writer.update_access().map_err(Diagnostic::from);
            writer.update_status(has_stopped).and(saved)
        });
    }
}

impl Roster {
    fn new(access: AccessList) -> Self {
        Self {
            machines: Vec::new(),
            registered: VecDeque::new(),
            slow_links: VecDeque::new(),
            access,
            own_fault: None,
            failures: FailureCounts::default(),
            formed: Instant::now(),
            lost: Vec::new(),
            placement: String::new(),
            tainted_after: None,
        }
    }

    /// Counts the crashes and stalls among the `others` of a formation that has ended. Those that
    /// have reported its end were bystanders, or have left in good order.
    fn count_failures(&mut self, others: &[Candidate]) {
        let lost = others.iter().filter(|it| self.lost.contains(&it.id));
        let lost = Vec::from_iter(lost.map(|it| it.offer.identity));
        let has_lasting_connection = self.machines.iter().any(|it| it.joined <= self.formed);
        self.failures.add_lost(&lost, has_lasting_connection);
        for machine in others {
            if self.find(machine.id).is_some_and(|entry| entry.is_busy) {
                self.failures.add(machine.offer.identity);
            }
        }
    }

    pub fn find(&mut self, id: PeerId) -> Option<&mut Entry> {
        self.machines.iter_mut().find(|entry| entry.candidate.id == id)
    }
}

const STALLED: &str = "it has stalled";
const TICK: Duration = Duration::from_millis(250);
/// How long a previous leader may take to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a machine may take to notice the end of its formation: the rest of a micro-batch. A
/// later one is left out until it reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
