//! The leader of a pool: its roster of machines, and the formations that it starts and ends.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey, random_bytes};
use neuroshard_base::files::{self, DirLock, Storage};
use neuroshard_train::parallel::MachineProfile;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, timeout_at};

use super::link::PoolLink;
use super::port::Port;
use super::wire::{Assignment, Close, Command, Stage};
use super::{
    Error, FailureOrigin, FileAccess, Formation, Offer, PEER_TIMEOUT, PoolEvent, PoolInvitation,
    PoolObserver, StageFailure, admission, lock,
};
use crate::p2p::{self, Channel};

/// The machine that admits the others, serves the files, and is rank 0 of every formation.
pub struct Leader {
    shared: Arc<Shared>,
    own: Candidate,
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
}

pub(super) struct Shared {
    pub port: Arc<Port>,
    pub invitation: PoolInvitation,
    pub access: Arc<Mutex<Arc<FileAccess>>>,
    pub roster: Mutex<Roster>,
    /// Notified when a machine reports or leaves.
    pub changed: Condvar,
    pub observer: PoolObserver,
}

#[derive(Default)]
pub(super) struct Roster {
    /// In the order in which they have joined.
    pub machines: Vec<Entry>,
    /// The machines that have shown the invitation last.
    pub registered: VecDeque<PeerId>,
}

pub(super) struct Entry {
    pub candidate: Candidate,
    pub addresses: Vec<NodeAddress>,
    pub channel: Channel,
    pub commands: UnboundedSender<Command>,
    /// Whether it has yet to report the end of its formation.
    pub is_busy: bool,
    pub is_leaving: bool,
    /// How its last formation has failed.
    pub failure: Option<StageFailure>,
}

impl Leader {
    /// Opens the ports of `network`, and admits machines from now on. `dir` keeps the pool's key,
    /// so that machines rejoin after a restart, and gets the file `invitation`.
    pub fn start(
        dir: &Path,
        mut network: p2p::Config,
        offer: Offer,
        observer: PoolObserver,
    ) -> Result<Self, Error> {
        files::create_dir(dir, 0o700)?;
        let taken = DirLock::take_within(dir, LOCK_TIMEOUT, |_| ())?;
        let _lock = taken.map_err(|held| Error::InUse(dir.to_owned(), held.owner))?;
        let path = dir.join("key");
        let key =
            if files::exists(&path) { SigningKey::load(&path) } else { SigningKey::create(&path) }?;
        network.federation = Hash(key.public_key().0);
        let (runtime, port) = Port::bind(network, &key)?;
        let invitation = PoolInvitation::new(&key, port.network.address());
        files::replace_private(&dir.join("invitation"), format!("{invitation}\n").as_bytes())?;
        let (access, roster, changed) = Default::default();
        let shared = Arc::new(Shared { port, invitation, access, roster, changed, observer });
        runtime.spawn(admission::serve(shared.clone()));
        // Its link is measured together with that of each other machine.
        let own = Candidate::new(key.public_key(), offer, 0.0, 1e12);
        Ok(Self { shared, own, runtime, _lock })
    }

    /// The invitation with which machines join.
    pub fn invitation(&self) -> &PoolInvitation {
        &self.shared.invitation
    }

    /// The leader, and the machines that are idle or among `placed`. A stalled one is neither.
    pub fn machines(&self, placed: &[PeerId]) -> Vec<Candidate> {
        let roster = lock(&self.shared.roster);
        let is_usable =
            |it: &&Entry| !it.is_leaving && (!it.is_busy || placed.contains(&it.candidate.id));
        let others = roster.machines.iter().filter(is_usable).map(|it| it.candidate.clone());
        std::iter::once(self.own.clone()).chain(others).collect()
    }

    /// Replaces the files that machines may read and write.
    pub fn set_access(&self, access: FileAccess) {
        *lock(&self.shared.access) = Arc::new(access);
    }

    /// Starts `task` on these machines, in the order of their stages. The first is the leader.
    pub fn begin(&self, placed: &[Candidate], task: serde_json::Value) -> Result<Formation, Error> {
        let random = random_bytes().map_err(Error::System)?;
        let mut roster = lock(&self.shared.roster);
        let stage = |Candidate { id, profile, .. }: &Candidate| {
            let addresses = roster.find(*id).map(|it| it.addresses.clone()).unwrap_or_default();
            Stage { peer: *id, addresses, profile: *profile }
        };
        let formation = bytemuck::pod_read_unaligned(&random[..8]);
        let stages = placed.iter().map(stage);
        let assignment = Assignment { formation, rank: 0, stages: stages.collect(), task };
        let port = &self.shared.port;
        let runtime = self.runtime.handle();
        let link = PoolLink::start(port, runtime, assignment.clone(), Storage::Served);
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
        let mut roster = lock(&self.shared.roster);
        placed[1..].iter().all(|machine| roster.find(machine.id).is_some_and(|it| it.is_busy))
    }

    /// Ends the formation of `placed`. If the leader's part `has_failed`, the others are cut short.
    /// Returns the failures of the others. One that is lost or does not report has failed too.
    pub fn end(&self, placed: &[Candidate], has_failed: bool) -> Vec<(Candidate, StageFailure)> {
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
        let lost = |what: &str| {
            Some(StageFailure { origin: FailureOrigin::Network, message: what.into() })
        };
        let failure = |machine: &Candidate| match roster.find(machine.id) {
            Some(entry) if entry.is_busy => lost("it has stalled"),
            Some(entry) => entry.failure.take(),
            None => lost("it is gone"),
        };
        let failures = placed[1..].iter().map(failure).zip(&placed[1..]);
        failures.filter_map(|(failure, machine)| Some((machine.clone(), failure?))).collect()
    }

    /// Removes a machine from the pool, and tells it why.
    pub fn dismiss(&self, id: PeerId, reason: &str) {
        let mut roster = lock(&self.shared.roster);
        let Some(entry) = roster.find(id) else { return };
        entry.is_leaving = true;
        Close::Refused.close(&entry.channel, reason);
        (self.shared.observer)(PoolEvent::Refused(format!(
            "{}: {reason}",
            entry.candidate.offer.name
        )));
    }

    /// Shows `text` on all machines, this one included.
    pub fn announce(&self, text: &str) {
        (self.shared.observer)(PoolEvent::Notice(text.to_owned()));
        for entry in &lock(&self.shared.roster).machines {
            _ = entry.commands.send(Command::Notice(text.to_owned()));
        }
    }

    /// Asks the longest-serving machine that accepts backups to copy this checkpoint, in the
    /// background.
    pub fn request_backup(&self, checkpoint: &Path) {
        let roster = lock(&self.shared.roster);
        let keeper = roster.machines.iter().find(|it| it.candidate.offer.keeps_backup);
        keeper.map(|entry| entry.commands.send(Command::Backup(checkpoint.to_owned())));
    }

    /// Tells the machines that the work is done, or why it has failed. Without this, they wait for
    /// the leader to start again.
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
                _ = timeout_at(deadline, entry.channel.closed()).await;
                code.close(&entry.channel, error.unwrap_or_default());
            }
        });
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        for entry in lock(&self.shared.roster).machines.drain(..) {
            Close::Released.close(&entry.channel, "it has stopped");
        }
        self.runtime.block_on(self.shared.port.close());
    }
}

impl Candidate {
    pub(super) fn new(id: PeerId, offer: Offer, latency_s: f64, bytes_per_s: f64) -> Self {
        let Offer { budget, flops_per_s, .. } = offer;
        Self { id, offer, profile: MachineProfile { budget, flops_per_s, latency_s, bytes_per_s } }
    }
}

impl Roster {
    pub fn find(&mut self, id: PeerId) -> Option<&mut Entry> {
        self.machines.iter_mut().find(|entry| entry.candidate.id == id)
    }
}

/// How long a previous leader may take to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a machine may take to notice the end of its formation: the rest of a micro-batch. A
/// later one is left out until it reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
