//! Relays as a transport of iroh, next to UDP.

use std::io::{self, IoSliceMut};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use iroh::endpoint::transports::{
    CustomEndpoint, CustomSender, CustomTransport, PathSelection, PathSelectionContext,
    PathSelector, RecvInfo, Transmit,
};
use iroh_base::CustomAddr;
use n0_watcher::{Direct, Watchable};
use noq_udp::RecvMeta;
use tokio::sync::mpsc;

use super::Switch;
use super::switch::Packet;
use crate::crypto::PeerId;
use crate::p2p::lock;

/// The way to `node` through the relay of `relay`, which may be either end.
#[derive(Clone, Copy, Debug)]
pub struct RelayPath {
    pub relay: PeerId,
    pub node: PeerId,
}

impl RelayPath {
    pub(in crate::p2p) fn from_address(address: &CustomAddr) -> Option<Self> {
        let (relay, node) = address.data().split_first_chunk()?;
        Some(Self { relay: PeerId(*relay), node: PeerId(node.try_into().ok()?) })
    }
}

impl From<RelayPath> for CustomAddr {
    fn from(path: RelayPath) -> Self {
        Self::from_parts(TRANSPORT_ID, [path.relay.0, path.node.0].as_flattened())
    }
}

/// Connects an endpoint to its [`Switch`].
#[derive(Clone, Debug)]
pub(in crate::p2p) struct RelayTransport {
    switch: Arc<Switch>,
    packets: Arc<Mutex<mpsc::Receiver<Packet>>>,
    /// Always empty: a node's contact announces its relay.
    addresses: Watchable<Vec<CustomAddr>>,
}

impl RelayTransport {
    pub(in crate::p2p) fn new(switch: Arc<Switch>, packets: mpsc::Receiver<Packet>) -> Self {
        Self { switch, packets: Arc::new(Mutex::new(packets)), addresses: Watchable::default() }
    }
}

impl CustomTransport for RelayTransport {
    fn bind(&self) -> io::Result<Box<dyn CustomEndpoint>> {
        Ok(Box::new(self.clone()))
    }
}

impl CustomEndpoint for RelayTransport {
    fn watch_local_addrs(&self) -> Direct<Vec<CustomAddr>> {
        self.addresses.watch()
    }

    fn create_sender(&self) -> Arc<dyn CustomSender> {
        self.switch.clone()
    }

    fn poll_recv(
        &mut self,
        context: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
        infos: &mut [RecvInfo],
    ) -> Poll<io::Result<usize>> {
        let (mut packets, mut count) = (lock(&self.packets), 0);
        while count < buffers.len()
            && let Poll::Ready(Some((path, packet))) = packets.poll_recv(context)
        {
            if (1..=buffers[count].len()).contains(&packet.len()) {
                buffers[count][..packet.len()].copy_from_slice(&packet);
                (metas[count].len, metas[count].stride) = (packet.len(), packet.len());
                infos[count] = RecvInfo::new(path.into(), None);
                count += 1;
            }
        }
        if count > 0 { Poll::Ready(Ok(count)) } else { Poll::Pending }
    }

    /// iroh takes the minimum over all transports, so less would slow UDP down.
    fn max_transmit_segments(&self) -> NonZeroUsize {
        NonZeroUsize::MAX
    }
}

impl CustomSender for Switch {
    fn is_valid_send_addr(&self, address: &CustomAddr) -> bool {
        address.id() == TRANSPORT_ID
    }

    fn poll_send(
        &self,
        _: &mut Context,
        to: &CustomAddr,
        _: Option<&CustomAddr>,
        transmit: &Transmit<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(path) = RelayPath::from_address(to) {
            let size = transmit.segment_size.unwrap_or(transmit.contents.len());
            transmit.contents.chunks(size.max(1)).for_each(|packet| self.send(path, packet));
        }
        Poll::Ready(Ok(()))
    }
}

/// Selects UDP whenever it works, and among equals the lowest round-trip time.
#[derive(Debug)]
pub(in crate::p2p) struct PreferDirect;

impl PathSelector for PreferDirect {
    fn select(&self, context: &PathSelectionContext<'_>) -> PathSelection {
        let costs = context.paths().filter_map(|path| {
            let is_current = context.current() == Some(path.network_path());
            let penalty = if is_current { Duration::ZERO } else { SWITCH_PENALTY };
            Some(((!path.network_path().is_ip(), path.stats()?.rtt + penalty), path))
        });
        let mut selection = PathSelection::none();
        if let Some((_, best)) = costs.min_by_key(|(cost, _)| *cost) {
            selection.set(&best);
        }
        selection
    }
}

/// It never leaves the process.
const TRANSPORT_ID: u64 = 1;
/// Keeps jitter from changing the path.
const SWITCH_PENALTY: Duration = Duration::from_millis(5);
