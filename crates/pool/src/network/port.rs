//! A machine's port: its runtime, and the first messages of every connection.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use neuroshard_base::crypto::SigningKey;
use neuroshard_http::slots::Slots;
use neuroshard_node::p2p;
use neuroshard_node::p2p::{Channel, ChannelNetwork, PeerAddress, SecureStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::link::PoolLink;
use super::wire::{Close, MAX_BYTES, Opening, Version};
use super::{PEER_TIMEOUT, PoolError, lock, wire};

/// What the tasks of a machine share.
#[derive(Debug)]
pub(super) struct Port {
    pub network: ChannelNetwork,
    /// The link of the current formation.
    link: Mutex<Option<Arc<PoolLink>>>,
}

/// A connection whose first messages were read.
pub(super) struct Opened {
    pub channel: Channel,
    pub stream: SecureStream,
    pub opening: Opening,
}

impl Port {
    /// Starts a runtime, which must outlive the port, and binds the addresses of `config`.
    pub fn bind(config: p2p::Config, key: &SigningKey) -> Result<(Runtime, Arc<Self>), PoolError> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).max_blocking_threads(FILE_THREADS).thread_name("pool");
        let runtime = builder.enable_all().build().map_err(PoolError::System)?;
        let config = p2p::Config { peer_timeout: PEER_TIMEOUT, ..config };
        let network = runtime.block_on(ChannelNetwork::start(&config, key))?;
        Ok((runtime, Arc::new(Self { network, link: Mutex::default() })))
    }

    /// Closes the link of the current formation, and accepts connections for `next`.
    pub fn replace_link(&self, next: Option<Arc<PoolLink>>) {
        let mut link = lock(&self.link);
        if let Some(old) = link.take() {
            old.close();
        }
        *link = next;
    }

    /// The link of the current formation.
    pub fn link(&self) -> Option<Arc<PoolLink>> {
        lock(&self.link).clone()
    }

    /// Connects to a known peer, and sends the first messages.
    pub async fn dial(
        &self,
        to: &PeerAddress,
        opening: &Opening,
    ) -> io::Result<(Channel, SecureStream)> {
        let channel = self.network.connect(to).await.map_err(io::Error::other)?;
        let mut stream = channel.open().await?;
        // If these fail, the caller's first read says why.
        _ = wire::send(&mut stream, &Version::own()).await;
        _ = wire::send(&mut stream, opening).await;
        Ok((channel, stream))
    }

    /// Accepts connections until the port is closed. Links go to the current formation, and all
    /// others to `handle`. `refused` learns why a peer was turned away before that.
    pub async fn serve(self: Arc<Self>, handle: impl Fn(Opened), refused: impl Fn(String)) {
        let mut handshakes = JoinSet::new();
        let pending = Slots::new(MAX_OPENINGS);
        loop {
            tokio::select! {
                incoming = self.network.accept() => {
                    let Some((channel, source)) = incoming else { return };
                    let opened = timeout(PEER_TIMEOUT, read_opening(channel));
                    handshakes.spawn(pending.take(source).run(opened));
                }
                Some(ended) = handshakes.join_next() => match ended {
                    Ok(Some(Ok(Ok(opened)))) => self.route(opened, &handle),
                    Ok(Some(Ok(Err(error)))) if error.kind() == io::ErrorKind::InvalidData => {
                        refused(error.to_string());
                    }
                    _ => {}
                },
            }
        }
    }

    fn route(&self, opened: Opened, handle: impl Fn(Opened)) {
        let Opening::Link { formation, rank } = opened.opening else { return handle(opened) };
        let Opened { channel, mut stream, .. } = opened;
        // The dialer may have got its assignment first, and then tries again.
        match self.link().filter(|link| link.expects(formation, rank, channel.peer())) {
            Some(link) => drop(tokio::spawn(async move {
                channel.trust();
                if wire::send(&mut stream, &()).await.is_ok() {
                    link.run(rank, channel).await;
                }
            })),
            None => Close::Refused.close(&channel, "it is not a stage of this machine's pipeline"),
        }
    }

    /// Closes the port, and gives the peers a moment to learn why.
    pub async fn close(&self) {
        self.replace_link(None);
        _ = timeout(LAST_WORDS, self.network.close()).await;
    }
}

async fn read_opening(channel: Channel) -> io::Result<Opened> {
    let read = async {
        let mut stream = channel.accept().await?;
        let version: Version = wire::receive(&mut stream, MAX_BYTES).await?;
        version.objection().map_or(Ok(()), |reason| Err(wire::invalid(reason)))?;
        io::Result::Ok((wire::receive(&mut stream, MAX_BYTES).await?, stream))
    };
    let read = read.await.inspect_err(|error| Close::Refused.close(&channel, &error.to_string()));
    read.map(|(opening, stream)| Opened { channel, stream, opening })
}

/// Connections that have not presented an invitation yet.
const MAX_OPENINGS: usize = 64;
const FILE_THREADS: usize = 8;
const LAST_WORDS: Duration = Duration::from_secs(1);
