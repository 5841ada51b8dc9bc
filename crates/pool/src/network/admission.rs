//! The leader's end of the control channels: whom it admits, and what it learns from them.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_node::p2p::{Channel, PeerAddress, SecureStream};
use tokio::io::AsyncRead;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::access::Credentials;
use super::health::WRONG_ANSWER;
use super::leader::{Entry, Roster, Shared};
use super::port::Opened;
use super::wire::{Close, Command, MAX_BYTES, MachineReport, Opening};
use super::{Candidate, MachineId, Offer, PoolEvent, StageFailure, file_service, lock, wire};

/// Admits machines until the port is closed.
pub(super) async fn serve(shared: Arc<Shared>) {
    // Strangers must not be able to fill the log.
    let last = std::sync::Mutex::new(None::<Instant>);
    let refused = |reason| {
        let mut last = lock(&last);
        if last.is_none_or(|last| last.elapsed() > Duration::from_secs(1)) {
            *last = Some(Instant::now());
            (shared.observer)(PoolEvent::Refused(format!("a peer: {reason}")));
        }
    };
    let handle = |Opened { channel, stream, opening }| {
        // The port keeps the links to itself.
        let Opening::Join { token, secret, offer, addresses } = opening else { return };
        let id = offer.identity.max(MachineId(MachineId::LEADER.0 + 1));
        let shown = Credentials { id, token, secret };
        let name = wire::printable(&offer.name, MAX_NAME_CHARS);
        let offer = Offer { name, identity: id, ..offer };
        // Before the channel can reach any file.
        let mut roster = lock(&shared.roster);
        if let Some(reason) = roster.access.objection(&shown) {
            Close::Refused.close(&channel, &reason);
            return refused(reason);
        }
        roster.access.remember(&shown, &offer.name);
        drop(roster);
        if shared.register(channel.peer()) {
            return Close::Registered.close(&channel, "");
        }
        channel.trust();
        tokio::spawn(shared.clone().run_channel(channel, stream, offer, addresses));
    };
    shared.port.clone().serve(handle, &refused).await;
}

impl Shared {
    /// Lets the relay forward for an invited machine. Returns whether that is new. The relay has
    /// hidden its connection among those of strangers so far, so it must make another.
    fn register(&self, id: PeerId) -> bool {
        let mut roster = lock(&self.roster);
        if roster.registered.contains(&id) {
            return false;
        }
        roster.registered.truncate(MAX_MACHINES);
        roster.registered.push_front(id);
        let present = roster.machines.iter().map(|entry| &entry.candidate.id);
        let peers = present.chain(&roster.registered);
        let peers = peers.map(|&peer| PeerAddress { peer, addresses: Vec::new() });
        self.port.network.set_peers(&peers.collect::<Vec<_>>());
        true
    }

    /// Serves an invited machine until it leaves.
    async fn run_channel(
        self: Arc<Self>,
        channel: Channel,
        stream: SecureStream,
        offer: Offer,
        addresses: Vec<NodeAddress>,
    ) {
        let (mut reports, mut writer) = stream.into_inner();
        let mut tasks = JoinSet::new();
        let (commands, mut queue) = unbounded_channel();
        _ = commands.send(Command::Welcome(self.answer));
        tasks.spawn(file_service::serve(channel.clone(), self.access.clone()));
        tasks.spawn(async move {
            while let Some(command) = queue.recv().await {
                _ = wire::send(&mut writer, &command).await;
            }
        });
        let identity = offer.identity;
        let name = offer.name.clone();
        let serve = async {
            let candidate = self.measured(channel.peer(), offer, &mut reports).await?;
            let observed = channel.observed_address().map(NodeAddress::from);
            // A machine that came through the relay may receive UDP without being able to answer.
            // A handshake that reached it that way first would never complete.
            let direct = addresses.into_iter().filter(|it| observed.is_some() && !it.is_relay());
            let addresses = NodeAddress::bounded(observed.clone().into_iter().chain(direct));
            let channel = channel.clone();

            let id = candidate.id;
            let entry = Entry {
                candidate,
                addresses,
                channel,
                commands,
                joined: Instant::now(),
                is_busy: false,
                is_leaving: false,
                failure: None,
                recent_failures: Vec::new(),
            };
            self.add(entry)?;
            Ok(self.read_reports(id, identity, &name, &mut reports).await)
        };
        let (Ok(error) | Err(error)) = serve.await;
        self.end_channel(&channel, name, &error).await;
    }

    /// Removes the machine of a channel that has ended with `error`.
    async fn end_channel(&self, channel: &Channel, name: String, error: &io::Error) {
        let is_refused = error.kind() == io::ErrorKind::InvalidData;
        let code = if is_refused { Close::Refused } else { Close::Released };
        let ended = timeout(Duration::ZERO, channel.closed()).await;
        let has_left = ended.as_ref().is_ok_and(|end| Close::Left.is(end.code));
        let reason = ended.map_or_else(|_| error.to_string(), |end| end.reason);
        code.close(channel, &reason);
        let is_own = |entry: &mut Entry| entry.channel.is_same(channel);
        let mut roster = lock(&self.roster);
        let removed = roster.machines.extract_if(.., is_own).next();
        if is_refused {
            (self.observer)(PoolEvent::Refused(format!("{name}: {reason}")));
        } else if removed.is_some() {
            (self.observer)(PoolEvent::Left(name, reason));
        }
        if let Some(entry) = &removed {
            self.note_loss(&mut roster, entry, has_left);
        }
    }

    fn add(&self, entry: Entry) -> io::Result<()> {
        let mut roster = lock(&self.roster);
        let candidate = entry.candidate.clone();
        // It may be back before its old channel has timed out here.
        let old = roster.machines.extract_if(.., |old| old.candidate.id == candidate.id).next();
        if let Some(old) = old {
            Close::Released.close(&old.channel, "");
            self.note_loss(&mut roster, &old, false);
        }
        if roster.machines.len() + 1 >= MAX_MACHINES {
            return Err(wire::invalid(format!("the pool has its {MAX_MACHINES} machines")));
        }
        // A removal may have come while it measured its link.
        if let Some(reason) = roster.objection(&entry) {
            return Err(wire::invalid(reason));
        }
        roster.machines.push(entry);
        (self.observer)(PoolEvent::Joined(candidate));
        Ok(())
    }

    /// Ends the formation of a machine that is gone. Unless it `has_left` in good order, that is a
    /// crash.
    fn note_loss(&self, roster: &mut Roster, entry: &Entry, has_left: bool) {
        if entry.is_busy && !has_left {
            roster.lost.push(entry.candidate.id);
        }
        let link = self.port.link().filter(|link| link.has_stage(entry.candidate.id));
        if entry.is_busy
            && let Some(link) = link
        {
            link.close();
        }
        self.changed.notify_all();
    }

    /// Returns why the reports have ended.
    async fn read_reports(
        &self,
        id: PeerId,
        identity: MachineId,
        name: &str,
        reports: &mut (impl AsyncRead + Unpin),
    ) -> io::Error {
        loop {
            let (failure, is_leaving) = match wire::receive(reports, MAX_BYTES).await {
                Ok(MachineReport::Ended { failure, is_leaving }) => (failure, is_leaving),
                Ok(MachineReport::Measured { .. }) => return wire::invalid(OUT_OF_TURN.into()),
                Ok(MachineReport::WrongAnswer { trained_from }) => {
                    self.note_wrong_answer(identity, name, trained_from);
                    continue;
                }
                Err(error) => return error,
            };
            let link = self.port.link().filter(|link| failure.is_some() && link.has_stage(id));
            if let Some(entry) = lock(&self.roster).find(id) {
                let printable = |it: StageFailure| StageFailure {
                    message: wire::printable(&it.message, MAX_BYTES),
                    ..it
                };
                entry.is_busy = false;
                entry.failure = failure.map(printable);
                entry.is_leaving |= is_leaving;
            }
            self.changed.notify_all();
            if let Some(link) = link {
                tokio::spawn(async move {
                    sleep(GRACE).await;
                    link.close();
                });
            }
        }
    }

    /// Waits until a machine has measured its link. If that takes too long, the machine tries again
    /// on a new connection, whose congestion control starts afresh.
    async fn measured(
        &self,
        id: PeerId,
        offer: Offer,
        reports: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Candidate> {
        let is_retry = lock(&self.roster).slow_links.contains(&id);
        let limit = if is_retry { MEASURE_TIMEOUT } else { FIRST_MEASURE_TIMEOUT };
        let Ok(report) = timeout(limit, wire::receive(reports, MAX_BYTES)).await else {
            let mut roster = lock(&self.roster);
            roster.slow_links.truncate(MAX_MACHINES);
            roster.slow_links.push_front(id);
            let text =
                format!("measuring the link of {} took over {limit:?}; trying again", offer.name);
            (self.observer)(PoolEvent::Notice(text.clone()));
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        };
        let (latency_s, bytes_per_s) = match report? {
            MachineReport::Measured { latency_s, bytes_per_s } => (latency_s, bytes_per_s),
            MachineReport::WrongAnswer { .. } => {
                self.note_wrong_answer(offer.identity, &offer.name, None);
                return Err(wire::invalid(WRONG_ANSWER.into()));
            }
            MachineReport::Ended { .. } => return Err(wire::invalid(OUT_OF_TURN.into())),
        };
        let candidate = Candidate::new(id, offer, latency_s, bytes_per_s);
        let implausible = || wire::invalid("its speed, latency or bandwidth is impossible".into());
        candidate.profile.is_plausible().then_some(candidate).ok_or_else(implausible)
    }
}

/// The time between one rank's failure and the end of its formation, in which the ranks that fail
/// for the same reason can still tell that from a consequence.
pub(super) const GRACE: Duration = Duration::from_secs(1);
const FIRST_MEASURE_TIMEOUT: Duration = Duration::from_secs(20);
/// Enough for 1 Mbit/s.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(70);
/// Including the leader.
const MAX_MACHINES: usize = 64;
const MAX_NAME_CHARS: usize = 40;
const OUT_OF_TURN: &str = "a message is out of turn";
