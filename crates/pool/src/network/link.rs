//! The [`Link`] between the ranks of a formation: one QUIC connection for every two.
//!
//! A message travels in pieces, each on a stream of its own, because one stream is limited to its
//! flow-control window per round trip. The first piece starts with the tag (`u32`) and the length
//! (`u64`). If any connection ends, a rank closes all of them, so that every wait in the formation
//! fails at once.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::{Blame, Diagnostic};
use neuroshard_base::files::Storage;
use neuroshard_collective as collective;
use neuroshard_collective::{Communicator, Completer, Link, Mailbox, Request, StallWatch};
use neuroshard_node::p2p::{Channel, PeerAddress};
use neuroshard_train::parallel::Pipeline;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::port::Port;
use super::probe::Prober;
use super::wire::{Assignment, Close, MAX_BYTES, Opening};
use super::{FailureOrigin, PEER_TIMEOUT, PoolError, StageFailure, lock, wire};

/// One machine's part in a pipeline of some of the pool's machines.
#[derive(Debug)]
pub struct Formation(pub(super) Arc<PoolLink>);

#[derive(Debug)]
pub(super) struct PoolLink {
    assignment: Assignment,
    storage: Storage,
    prober: Arc<Prober>,
    /// By rank.
    slots: Vec<Slot>,
    stalls: Arc<StallWatch>,
    is_closed: watch::Sender<bool>,
    /// Whether a connection has ended without being closed, or was never made.
    has_broken: AtomicBool,
}

#[derive(Debug)]
struct Slot {
    mailbox: Mailbox,
    channel: OnceLock<Channel>,
    outbox: UnboundedSender<Outgoing>,
    /// The other end of `outbox`, until a connection takes it.
    queue: Mutex<Option<UnboundedReceiver<Outgoing>>>,
}

type Outgoing = (u32, Vec<u8>, Completer);

impl Formation {
    /// What the leader has asked for.
    pub fn task(&self) -> &serde_json::Value {
        &self.0.assignment.task
    }

    /// Waits for the connections, and measures them. Returns the ranks and their machines.
    /// Collective.
    pub fn connect(&self) -> Result<(Arc<dyn Communicator>, Pipeline), PoolError> {
        let link = &self.0;
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let rank = link.rank();
        let size = link.size();
        let is_missing =
            |&other: &usize| other != rank && link.slots[other].channel.get().is_none();
        while let Some(missing) = (0..size).find(is_missing) {
            let is_late = Instant::now() > deadline;
            if is_late || link.is_closed() {
                link.has_broken.fetch_or(is_late, Ordering::Relaxed);
                return Err(PoolError::Unreachable(missing));
            }
            std::thread::sleep(RETRY_PAUSE / 10);
        }
        let world = collective::new_group(link.clone(), (0..size as u64).collect())?;
        let next = link.slots.get(rank + 1).and_then(|slot| slot.channel.get());
        let mine = next.map_or(0, |channel| channel.round_trip().as_micros() as u32);
        let mut all = vec![[0; 4]; size];
        world.all_gather(&mine.to_le_bytes(), all.as_flattened_mut())?;
        let latencies_s = all[..size - 1].iter().map(|it| f64::from(u32::from_le_bytes(*it)) / 2e6);
        let machines = link.assignment.stages.iter().map(|stage| stage.profile).collect();
        Ok((world, Pipeline { machines, latencies_s: latencies_s.collect() }))
    }

    /// Classifies this rank's `error`, which `is_from_other_rank` if that is known. Call it at
    /// once: the leader ends a formation soon after any failure.
    pub fn failure(&self, error: &Diagnostic, is_from_other_rank: bool) -> StageFailure {
        let link = &self.0;
        let flags = [&link.has_broken, &link.stalls.has_fired];
        let origin = if flags.iter().any(|flag| flag.load(Ordering::Relaxed))
            || *error.blame() == Blame::Peer
        {
            FailureOrigin::Network
        } else if is_from_other_rank || link.is_closed() {
            FailureOrigin::Consequence
        } else {
            FailureOrigin::Own
        };
        StageFailure { origin, message: wire::printable(&error.summary(), MAX_BYTES / 8) }
    }
}

impl PoolLink {
    /// Makes this the link of `port`, and starts to dial the lower ranks.
    pub fn start(
        port: &Arc<Port>,
        runtime: &Handle,
        assignment: Assignment,
        storage: Storage,
        prober: Arc<Prober>,
    ) -> Arc<Self> {
        let slot = |rank| {
            let (outbox, queue) = unbounded_channel();
            let mailbox = Mailbox::new(rank);
            let queue = Mutex::new(Some(queue));
            Slot { mailbox, channel: OnceLock::new(), outbox, queue }
        };
        let link = Arc::new(Self {
            slots: (0..assignment.stages.len()).map(slot).collect(),
            stalls: Arc::new(StallWatch { min_timeout: MIN_TIMEOUT, ..Default::default() }),
            is_closed: watch::Sender::new(false),
            has_broken: false.into(),
            assignment,
            storage,
            prober,
        });
        port.replace_link(Some(link.clone()));
        for rank in 0..link.rank() {
            runtime.spawn(link.clone().dial(port.clone(), rank));
        }
        link
    }

    async fn dial(self: Arc<Self>, port: Arc<Port>, rank: usize) {
        let to = PeerAddress { peer: self.assignment.stages[rank].peer, addresses: Vec::new() };
        let opening = Opening::Link { formation: self.assignment.formation, rank: self.rank() };
        while !self.is_closed() {
            let dial = async {
                let (channel, mut stream) = port.dial(&to, &opening).await?;
                wire::receive(&mut stream, MAX_BYTES).await.map(|()| channel)
            };
            match timeout(PEER_TIMEOUT, dial).await {
                Ok(Ok(channel)) => return self.run(rank, channel).await,
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Whether `peer` is the higher rank `rank` of this formation.
    pub fn expects(&self, formation: u64, rank: usize, peer: PeerId) -> bool {
        let Assignment { formation: own, stages, .. } = &self.assignment;
        formation == *own
            && rank > self.rank()
            && stages.get(rank).is_some_and(|it| it.peer == peer)
    }

    pub fn has_stage(&self, peer: PeerId) -> bool {
        self.assignment.stages.iter().any(|stage| stage.peer == peer)
    }

    /// Carries the messages to and from `rank`, until the formation is over.
    pub async fn run(&self, rank: usize, channel: Channel) {
        let slot = &self.slots[rank];
        let mut is_closed = self.is_closed.subscribe();
        let Some(mut queue) = lock(&slot.queue).take() else {
            return Close::Released.close(&channel, "");
        };
        _ = slot.channel.set(channel.clone());
        let budget = self.assignment.stages[self.rank()].profile.budget;
        let limit = budget.host_bytes.unwrap_or(budget.bytes);
        let ended = tokio::select! {
            ended = write_messages(&channel, &mut queue) => ended,
            ended = read_messages(|| channel.accept(), &slot.mailbox, limit) => ended,
            _ = is_closed.wait_for(|is_closed| *is_closed) => Ok(()),
        };
        match ended {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!("stage {rank} is refused: {error}");
                Close::Refused.close(&channel, &error.to_string());
            }
            _ => Close::Released.close(&channel, ""),
        }
        if !self.is_closed() && !Close::Released.is(channel.closed().await.code) {
            self.has_broken.store(true, Ordering::Relaxed);
        }
        self.close();
    }

    /// Fails every transfer, now and later.
    pub fn close(&self) {
        self.is_closed.send_replace(true);
        for slot in &self.slots {
            slot.mailbox.close();
            lock(&slot.queue).take();
        }
    }

    pub fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }
}

/// Delivers the messages on the streams from `accept`. Fails if more than `limit` bytes are unread.
pub async fn read_messages<Accepted: Future<Output = io::Result<impl AsyncRead + Unpin>>>(
    mut accept: impl FnMut() -> Accepted,
    mailbox: &Mailbox,
    limit: u64,
) -> io::Result<()> {
    loop {
        let mut first = accept().await?;
        let tag = first.read_u32_le().await?;
        let length = first.read_u64_le().await?;
        let mut bytes = Vec::new();
        let unread = length.saturating_add(mailbox.unread_bytes() as u64);
        if unread > limit || bytes.try_reserve_exact(length as usize).is_err() {
            let reason = format!("a message of {length} bytes exceeds the receiver's memory");
            return Err(wire::invalid(reason));
        }
        bytes.resize(length as usize, 0);
        let mut first = Some(first);
        for piece in bytes.chunks_mut(PIECE_BYTES) {
            let mut stream = match first.take() {
                Some(stream) => stream,
                None => accept().await?,
            };
            stream.read_exact(piece).await?;
        }
        mailbox.deliver(tag, bytes);
    }
}

/// A send is complete when QUIC has taken its bytes.
async fn write_messages(
    channel: &Channel,
    queue: &mut UnboundedReceiver<Outgoing>,
) -> io::Result<()> {
    while let Some((tag, bytes, completer)) = queue.recv().await {
        let mut stream = channel.open().await?;
        let header = [&tag.to_le_bytes()[..], &(bytes.len() as u64).to_le_bytes()].concat();
        stream.write_all(&header).await?;
        for (index, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            if index > 0 {
                stream = channel.open().await?;
            }
            stream.write_all(piece).await?;
        }
        completer.finish(Ok(bytes));
    }
    Ok(())
}

impl Link for PoolLink {
    fn rank(&self) -> usize {
        self.assignment.rank
    }

    fn size(&self) -> usize {
        self.slots.len()
    }

    fn describe(&self) -> String {
        "a pool, over QUIC".into()
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        Request::invalid(to, self.size(), tag).unwrap_or_else(|| {
            let (request, completer) = Request::new(to);
            if to == self.rank() {
                self.slots[to].mailbox.deliver(tag, bytes);
                completer.finish(Ok(Vec::new()));
            } else {
                // A completer that is dropped reports the rank as lost.
                _ = self.slots[to].outbox.send((tag, bytes, completer));
            }
            request.watched_by(&self.stalls)
        })
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        Request::invalid(from, self.size(), tag)
            .unwrap_or_else(|| self.slots[from].mailbox.receive(tag, len).watched_by(&self.stalls))
    }

    fn storage(&self) -> Storage {
        self.storage.clone()
    }

    fn after_step(&self, done: u64) {
        self.prober.note_step(done);
        self.prober.poll(self.size());
    }

    fn abort(&self, code: i32) -> ! {
        std::process::exit(code)
    }
}

/// Below the window of a stream.
pub(super) const PIECE_BYTES: usize = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Checkpoints share the links, and may slow a step down far more than in a cluster. Machines that
/// die are noticed sooner, by their silence.
const MIN_TIMEOUT: Duration = Duration::from_secs(60);
