//! A machine that has joined a pool: it follows the leader's commands, and survives the leader's
//! failures and restarts.

use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_base::files::Storage;
use neuroshard_http::wait_until;
use neuroshard_node::p2p;
use neuroshard_node::p2p::{Channel, ChannelEnd, PeerAddress, SecureStream};
use neuroshard_train::StopSignal;
use tokio::io::AsyncRead;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;

use super::file_service::FileClient;
use super::link::PoolLink;
use super::port::{Opened, Port};
use super::probe::Prober;
use super::wire::{
    Assignment, Close, Command, MAX_BYTES, MAX_COMMAND_BYTES, MachineReport, Opening,
};
use super::{
    Formation, KnownAnswer, Offer, PEER_TIMEOUT, PoolError, PoolEvent, PoolInvitation,
    PoolObserver, ProbeFn, StageFailure, wire,
};

/// A machine's part in a pool.
#[derive(Clone)]
pub struct Machine {
    pub invitation: PoolInvitation,
    /// By which the leader recognizes it after a restart. Only that leader may learn it.
    pub secret: Hash,
    /// The resources that the machine offers.
    pub offer: Offer,
    /// Tests its device.
    pub probe: ProbeFn,
    /// On a stop request, the machine leaves once its formation has stopped cleanly.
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
    prober: Arc<Prober>,
}

impl Machine {
    /// Joins the pool and calls `work` for each formation, until the pool has finished or a stop is
    /// requested. Once it has reached the leader, it waits for it through any outage.
    ///
    /// # Errors
    /// If the leader refuses this machine, or does not respond within a minute of its first try.
    pub fn run(&self, work: Work<'_>) -> Result<MachineEnding, PoolError> {
        let key = SigningKey::generate().map_err(PoolError::System)?;
        let leader = &self.invitation.leader;
        let config = p2p::Config::new(Hash(leader.peer.0), (Ipv6Addr::UNSPECIFIED, 0).into());
        let (runtime, port) = Port::bind(config, &key)?;
        port.network.set_peers(std::slice::from_ref(leader));
        let not_leader = |it: Opened| Close::Refused.close(&it.channel, "this is not the leader");
        runtime.spawn(port.clone().serve(not_leader, drop));
        let mut last_reason = None;
        let mut deadline = Some(Instant::now() + FIRST_CONTACT);
        let ending = loop {
            let mut end = match runtime.block_on(self.unless_stopped(self.connect(&port))) {
                None => break Ok(MachineEnding::Stopped),
                Some(Err(end)) => end,
                Some(Ok((channel, stream, answer))) => {
                    last_reason = None;
                    deadline = None;
                    self.follow(&runtime, &port, channel, stream, answer, work)
                }
            };
            match end.code {
                code if Close::Finished.is(code) => break Ok(MachineEnding::Finished),

                code if Close::Refused.is(code) => break Err(PoolError::Refused(end.reason)),
                code if Close::Registered.is(code) => continue,
                _ if self.stop.is_requested() => break Ok(MachineEnding::Stopped),
                code if Close::Failed.is(code) => end.reason.insert_str(0, "it has failed: "),
                _ => {}
            }
            let outage = format!("{}: {}", NodeAddress::list(&leader.addresses), end.reason);
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                break Err(PoolError::NoLeader(outage));
            }
            if last_reason.as_ref() != Some(&end.reason) {
                last_reason = Some(end.reason.clone());
                (self.observer)(PoolEvent::Reconnecting(outage));
            }
            std::thread::sleep(RETRY_PAUSE);
        };
        runtime.block_on(port.close());
        ending
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = wait_until(|| self.stop.is_requested()) => None,
        }
    }

    /// Presents the invitation, and waits to be admitted.
    async fn connect(
        &self,
        port: &Port,
    ) -> Result<(Channel, SecureStream, KnownAnswer), ChannelEnd> {
        let offer = self.offer.clone();
        let addresses = port.network.address().addresses;
        let token = self.invitation.token;
        let opening = Opening::Join { token, secret: self.secret, offer, addresses };
        let dialed = port.dial(&self.invitation.leader, &opening).await;
        let failed = |error: io::Error| ChannelEnd { code: None, reason: error.to_string() };
        let (channel, mut stream) = dialed.map_err(failed)?;
        match timeout(PEER_TIMEOUT, wire::receive(&mut stream, MAX_COMMAND_BYTES)).await {
            Ok(Ok(Command::Welcome(answer))) => Ok((channel, stream, answer)),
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
        answer: KnownAnswer,
        work: Work<'_>,
    ) -> ChannelEnd {
        let client = FileClient { channel: channel.clone(), runtime: runtime.handle().clone() };
        let storage = Storage::Remote(Arc::new(client.clone()));
        let (formations, started) = mpsc::channel();
        let machine = self.clone();
        let port = port.clone();
        let (reports, mut queue) = unbounded_channel();
        let report = move |report: MachineReport| _ = reports.send(report);
        let alarm = report.clone();
        let prober = Prober::new(self.probe.clone(), answer, move |trained_from| {
            alarm(MachineReport::WrongAnswer { trained_from });
        });
        let session =
            Session { machine, port, channel, storage, formations, prober: prober.clone() };
        let (commands, mut writer) = stream.into_inner();
        runtime.spawn(async move {
            while let Some(report) = queue.recv().await {
                _ = wire::send(&mut writer, &report).await;
            }
        });
        let finished = runtime.spawn(session.read_commands(commands));
        _ = self.work(&client, &started, &prober, report, work);
        let code = if self.stop.is_requested() { Close::Left } else { Close::Released };
        code.close(&client.channel, "it was stopped");
        match runtime.block_on(finished) {
            Ok(Some(end)) => end,
            _ => runtime.block_on(client.channel.closed()),
        }
    }

    fn work(
        &self,
        client: &FileClient,
        started: &mpsc::Receiver<Option<Formation>>,
        prober: &Prober,
        report: impl Fn(MachineReport),
        work: Work<'_>,
    ) -> io::Result<()> {
        let (latency_s, bytes_per_s) = client.measure()?;
        // The leader admits it only after the next report, so a faulty machine never gets layers.
        prober.probe();
        report(MachineReport::Measured { latency_s, bytes_per_s });
        (self.observer)(PoolEvent::Admitted);
        // Leaving before the release would drop the formation's last messages.
        let mut is_placed = false;
        loop {
            match started.recv_timeout(POLL_PERIOD) {
                Ok(Some(formation)) => {
                    let failure = work(&formation);
                    prober.end_formation();
                    report(MachineReport::Ended { failure, is_leaving: self.stop.is_requested() });
                    is_placed = true;
                }
                Ok(None) => is_placed = false,
                Err(RecvTimeoutError::Timeout) if is_placed || !self.stop.is_requested() => {
                    prober.poll(1)
                }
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
        let storage = self.storage.clone();
        let prober = self.prober.clone();
        Formation(PoolLink::start(&self.port, &Handle::current(), assignment, storage, prober))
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
/// How long a new machine tries to reach the leader.
const FIRST_CONTACT: Duration = Duration::from_secs(60);
