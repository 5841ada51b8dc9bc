//! A machine that has joined a pool: it follows the leader's commands, and outlasts its restarts.

use std::io;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Handle, Runtime};
use tokio::time::{sleep, timeout};

use super::file_service::FileClient;
use super::link::PoolLink;
use super::port::{Opened, Port};
use super::wire::{
    self, Assignment, Close, Command, MAX_BYTES, MAX_COMMAND_BYTES, MachineReport, Opening,
};
use super::{
    Error, Formation, Offer, PEER_TIMEOUT, PoolEvent, PoolInvitation, PoolObserver, StageFailure,
    backup,
};
use crate::address::NodeAddress;
use crate::crypto::{Hash, SigningKey};
use crate::files::Storage;
use crate::p2p::{self, Channel, ChannelEnd, PeerAddress, SecureStream};
use crate::train::StopSignal;

/// A machine's part in a pool.
#[derive(Clone)]
pub struct Machine {
    /// The pool.
    pub invitation: PoolInvitation,
    /// What the machine brings.
    pub offer: Offer,
    /// Where it keeps copies of runs, in a directory for each pool.
    pub backups: PathBuf,
    /// A request makes it leave, after its formation has stopped in good order.
    pub stop: StopSignal,
    /// Receives its events.
    pub observer: PoolObserver,
}

/// Why a machine has left its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineEnding {
    /// The pool's work is done.
    Finished,
    /// A stop was requested.
    Stopped,
}

/// Computes a machine's part in a formation.
type Work<'a> = &'a mut dyn FnMut(&Formation) -> Option<StageFailure>;

/// A control channel, as the task that reads it sees it.
struct Session {
    machine: Machine,
    port: Arc<Port>,
    channel: Channel,
    storage: Storage,
    /// `None` after a formation's end.
    formations: Sender<Option<Formation>>,
    backups: Sender<PathBuf>,
}

impl Machine {
    /// Joins the pool and calls `work` for each formation, until the pool has finished or a stop is
    /// requested. While the leader cannot be reached, it keeps trying.
    ///
    /// # Errors
    /// If the leader refuses this machine, or fails.
    pub fn run(&self, work: Work<'_>) -> Result<MachineEnding, Error> {
        let (key, leader) =
            (SigningKey::generate().map_err(Error::System)?, &self.invitation.leader);
        let config = p2p::Config::new(Hash(leader.peer.0), (Ipv6Addr::UNSPECIFIED, 0).into());
        let (runtime, port) = Port::bind(config, &key)?;
        port.network.set_peers(std::slice::from_ref(leader));
        let not_leader = |it: Opened| Close::Refused.close(&it.channel, "this is not the leader");
        runtime.spawn(port.clone().serve(not_leader, drop));
        let mut last_reason = None;
        let ending = loop {
            let end = match runtime.block_on(self.unless_stopped(self.connect(&port))) {
                None => break Ok(MachineEnding::Stopped),
                Some(Err(end)) => end,
                Some(Ok((channel, stream))) => {
                    last_reason = None;
                    self.follow(&runtime, &port, channel, stream, work)
                }
            };
            match end.code {
                code if Close::Finished.is(code) => break Ok(MachineEnding::Finished),
                code if Close::Failed.is(code) => break Err(Error::LeaderFailed(end.reason)),
                code if Close::Refused.is(code) => break Err(Error::Refused(end.reason)),
                code if Close::Registered.is(code) => continue,
                _ if self.stop.is_requested() => break Ok(MachineEnding::Stopped),
                _ => {}
            }
            if last_reason.replace(end.reason.clone()).is_none_or(|last| last != end.reason) {
                let addresses = NodeAddress::list(&leader.addresses);
                (self.observer)(PoolEvent::Reconnecting(format!("{addresses}: {}", end.reason)));
            }
            std::thread::sleep(RETRY_PAUSE);
        };
        runtime.block_on(port.close());
        ending
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let stopped = async {
            while !self.stop.is_requested() {
                sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            done = work => Some(done),
            () = stopped => None,
        }
    }

    /// Shows the invitation, and waits to be admitted.
    async fn connect(&self, port: &Port) -> Result<(Channel, SecureStream), ChannelEnd> {
        let (offer, addresses) = (self.offer.clone(), port.network.address().addresses);
        let opening = Opening::Join { token: self.invitation.token, offer, addresses };
        let dialed = port.dial(&self.invitation.leader, &opening).await;
        let failed = |error: io::Error| ChannelEnd { code: None, reason: error.to_string() };
        let (channel, mut stream) = dialed.map_err(failed)?;
        match timeout(PEER_TIMEOUT, wire::receive(&mut stream, MAX_COMMAND_BYTES)).await {
            Ok(Ok(Command::Welcome)) => Ok((channel, stream)),
            _ => {
                Close::Released.close(&channel, "");
                Err(channel.closed().await)
            }
        }
    }

    /// Follows the leader's commands, until the channel ends or a stop is requested.
    fn follow(
        &self,
        runtime: &Runtime,
        port: &Arc<Port>,
        channel: Channel,
        stream: SecureStream,
        work: Work<'_>,
    ) -> ChannelEnd {
        let client = FileClient { channel: channel.clone(), runtime: runtime.handle().clone() };
        let storage = Storage::Remote(Arc::new(client.clone()));
        let ((formations, started), (backups, requests)) = (mpsc::channel(), mpsc::channel());
        let (machine, port) = (self.clone(), port.clone());
        let files = storage.clone();
        let session = Session { machine, port, channel, storage: files, formations, backups };
        let (commands, mut reports) = stream.into_inner();
        let finished = runtime.spawn(session.read_commands(commands));
        let dir = self.backups.join(format!("{:.8}", self.invitation.leader.peer.to_string()));
        std::thread::scope(|scope| {
            scope.spawn(move || backup::keep_backups(&storage, &requests, &dir, &self.observer));
            _ = self.work(&client, &started, &mut reports, work);
            Close::Released.close(&client.channel, "it was stopped");
        });
        match runtime.block_on(finished) {
            Ok(Some(end)) => end,
            _ => runtime.block_on(client.channel.closed()),
        }
    }

    fn work(
        &self,
        client: &FileClient,
        started: &mpsc::Receiver<Option<Formation>>,
        reports: &mut (impl AsyncWrite + Unpin),
        work: Work<'_>,
    ) -> io::Result<()> {
        let mut report = |report| client.runtime.block_on(wire::send(reports, &report));
        let (latency_s, bytes_per_s) = client.measure()?;
        report(MachineReport::Measured { latency_s, bytes_per_s })?;
        (self.observer)(PoolEvent::Admitted);
        // Leaving before the release would drop the formation's last messages.
        let mut is_placed = false;
        loop {
            match started.recv_timeout(POLL_PERIOD) {
                Ok(Some(formation)) => {
                    let failure = work(&formation);
                    report(MachineReport::Ended { failure, is_leaving: self.stop.is_requested() })?;
                    is_placed = true;
                }
                Ok(None) => is_placed = false,
                Err(RecvTimeoutError::Timeout) if is_placed || !self.stop.is_requested() => {}
                Err(_) => return Ok(()),
            }
        }
    }
}

impl Session {
    /// Acts on commands at once, even while the machine computes. Returns how the pool has ended,
    /// if the leader has said so.
    async fn read_commands(self, mut commands: impl AsyncRead + Unpin) -> Option<ChannelEnd> {
        let mut end = None;
        while let Ok(command) = wire::receive(&mut commands, MAX_COMMAND_BYTES).await {
            match command {
                Command::Start(assignment) if assignment.is_valid() => {
                    _ = self.formations.send(Some(self.start(*assignment)));
                }
                Command::Release => {
                    self.port.replace_link(None);
                    _ = self.formations.send(None);
                }
                Command::Backup(path) if self.machine.offer.keeps_backup => {
                    _ = self.backups.send(path);
                }
                Command::Notice(text) => {
                    let lines: Vec<_> = text.lines().map(|it| wire::printable(it, 400)).collect();
                    (self.machine.observer)(PoolEvent::Notice(lines.join("\n")));
                }
                Command::Finish(error) => {
                    let code = if error.is_some() { Close::Failed } else { Close::Finished };
                    let reason = wire::printable(&error.unwrap_or_default(), MAX_BYTES);
                    end = Some(ChannelEnd { code: Some(code as u64), reason });
                    Close::Released.close(&self.channel, "");
                    break;
                }
                _ => break,
            }
        }
        self.port.replace_link(None);
        end
    }

    fn start(&self, assignment: Assignment) -> Formation {
        let others = assignment.stages[1..].iter();
        let others =
            others.map(|it| PeerAddress { peer: it.peer, addresses: it.addresses.clone() });
        let peers: Vec<_> = others.chain([self.machine.invitation.leader.clone()]).collect();
        self.port.network.set_peers(&peers);
        Formation(PoolLink::start(&self.port, &Handle::current(), assignment, self.storage.clone()))
    }
}

impl Assignment {
    fn is_valid(&self) -> bool {
        (1..self.stages.len()).contains(&self.rank)
            && self.stages.iter().all(|stage| stage.profile.is_plausible())
    }
}

const POLL_PERIOD: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
