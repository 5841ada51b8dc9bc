//! State sync: fetching the whole ledger instead of its blocks, and serving it to others.
//!
//! A node falls back on state sync when it is far behind, or when it is behind at all and gets no
//! blocks, because the others have pruned them. The ledger is verified against a block that known
//! members have signed. It names the snapshots and updates that the node then fetches by hash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{PeerId, random_bytes};
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::Replica;
use neuroshard_protocol::{
    CertifiedLedger, CertifiedLedgerError, Ledger, PlaceId, Rules, StorageBounds, Validator,
};

use super::Chain;
use crate::p2p::{Network, PeerAddress};
use crate::request::{NodeRequest, encode};
use crate::runtime::tasks::{Done, Tasks};
use crate::runtime::{Report, take_turn};
use crate::{Error, LocalEvent};

pub(crate) struct StateSync {
    /// The height at which this node is behind the others, and since when.
    behind: Option<(u64, Duration)>,
    /// When the next attempt may start.
    not_before: Duration,
    /// The height of the last ledger that a probe has verified.
    proven_height: u64,
    /// When the next probe may start, and this node's height when the last was due.
    next_probe: Duration,
    probed_height: Option<u64>,
    /// The last encoded ledger that was served, and its height.
    served: Option<(u64, Vec<u8>)>,
    /// When each volunteer may ask for it again.
    next_turns: BTreeMap<PlaceId, Duration>,
    /// This node's height when it was last offered only ledgers that it cannot trust.
    pub untrusted_at: Option<u64>,
    is_archive: bool,
    network: Arc<Network>,
    report: Report,
}

/// Why no member's ledger was adopted.
pub(crate) enum SyncFailure {
    /// None has sent a valid one that is recent enough.
    Unavailable,
    /// The validators have changed too much: at most a third of the trusted votes has signed it.
    Untrusted,
}

/// A verified ledger from another member.
pub(crate) struct SyncedLedger {
    /// The state after the certified block.
    pub ledger: Ledger,
    pub certified: CertifiedLedger,
}

impl StateSync {
    pub fn new(network: Arc<Network>, is_archive: bool, report: Report) -> Self {
        Self {
            behind: None,
            not_before: Duration::ZERO,
            proven_height: 0,
            next_probe: Duration::ZERO,
            probed_height: None,
            served: None,
            next_turns: BTreeMap::new(),
            untrusted_at: None,
            is_archive,
            network,
            report,
        }
    }

    /// The response to a member's request for the ledger. It is encoded once per height, because
    /// that blocks the event loop.
    pub fn serve(
        &mut self,
        now: Duration,
        chain: &Chain,
        member: PeerId,
    ) -> Result<Option<Vec<u8>>, Error> {
        if !self.take_ledger_turn(now, chain.ledger(), member) {
            return Ok(None);
        }
        let height = chain.ledger().height();
        if self.served.as_ref().is_none_or(|(at, _)| *at != height) {
            self.served = chain.certified_ledger()?.map(|ledger| (height, encode(&ledger)));
        }
        Ok(self.served.as_ref().map(|(_, bytes)| bytes.clone()))
    }

    /// Whether to serve a member's request for the ledger. Volunteers have a rate limit, because
    /// each response is encoded or copied on the event loop.
    fn take_ledger_turn(&mut self, now: Duration, ledger: &Ledger, member: PeerId) -> bool {
        let members = ledger.members();
        let Some(place) = members.by_key(&member).and_then(|it| it.place) else { return true };
        take_turn(self.next_turns.entry(place).or_default(), now, VOLUNTEER_INTERVAL)
    }

    /// Asks members that claim to be ahead for proof, if no block has arrived for a while. After
    /// departures, the honest ones may hold too few of the known votes to be believed.
    ///
    /// Only the height is kept. Otherwise any member could make this node discard its blocks.
    pub fn probe_offers(
        &mut self,
        now: Duration,
        replica: &Replica<Tendermint>,
        tasks: &mut Tasks,
    ) {
        if now < self.next_probe {
            return;
        }
        self.next_probe = now + STALL_TIMEOUT;
        let ledger = replica.ledger();
        let height = ledger.height();
        let is_stalled = self.probed_height.replace(height) == Some(height);
        let members = in_asking_order(replica.members_ahead(), ledger);
        if !is_stalled || members.is_empty() || self.behind.is_some() {
            return;
        }
        self.next_probe = Duration::MAX;
        let network = self.network.clone();
        let rules = ledger.rules().clone();
        let trusted = ledger.members().validators();
        tasks.spawn(async move {
            let synced = fetch_ledger(&network, &members, &rules, &trusted, height).await;
            Ok(Done::ProvenHeight(synced.map_or(0, |synced| synced.ledger.height())))
        });
    }

    pub fn take_proven_height(&mut self, now: Duration, height: u64) {
        self.proven_height = height;
        self.next_probe = now + STALL_TIMEOUT;
    }

    /// Starts fetching the ledger if block sync is too slow or stuck.
    pub fn sync_if_behind(
        &mut self,
        now: Duration,
        replica: &Replica<Tendermint>,
        tasks: &mut Tasks,
    ) {
        let ledger = replica.ledger();
        let height = ledger.height();
        // Without a third of the trusted votes, no announcement shows how far behind it is. The
        // members that it reaches may still have a ledger with enough trusted signatures.
        let connected = self.network.connected();
        let is_isolated = !replica.is_current() && !connected.is_empty();
        let proven = self.proven_height.saturating_sub(height);
        let behind = replica.blocks_behind().max(proven).max(is_isolated.into());
        let since = self.behind.filter(|(at, _)| *at == height).map_or(now, |(_, at)| at);
        self.behind = (behind > 0).then_some((height, since));
        // State sync leaves a gap in an archive.
        let is_needed = match self.is_archive {
            true => now > since + ARCHIVE_STALL_TIMEOUT,
            false => now > since + STALL_TIMEOUT || behind > MANY_BLOCKS,
        };
        if behind == 0 || !is_needed || now < self.not_before {
            return;
        }
        let members = in_asking_order(connected, ledger);
        let trusted = ledger.members().validators();
        self.not_before = Duration::MAX;
        let network = self.network.clone();
        let rules = ledger.rules().clone();
        let above = height + behind / 2;
        tasks.spawn(async move {
            let synced = fetch_ledger(&network, &members, &rules, &trusted, above).await;
            Ok(Done::Ledger(synced.map(Box::new)))
        });
    }

    /// Ends an attempt. Returns the ledger to continue from, if it is above this node's `height`.
    pub fn take_ledger(
        &mut self,
        now: Duration,
        height: u64,
        synced: Result<Box<SyncedLedger>, SyncFailure>,
    ) -> Option<SyncedLedger> {
        self.not_before = now + STALL_TIMEOUT;
        // Any member can forge an untrusted ledger, so that is reported but does not stop the node.
        self.untrusted_at = matches!(synced, Err(SyncFailure::Untrusted)).then_some(height);
        let synced = synced.ok().filter(|synced| synced.ledger.height() > height)?;
        let to = synced.ledger.height();
        let event = LocalEvent::LedgerSynced { from: height, to, is_archive: self.is_archive };
        (self.report)(event.into());
        Some(*synced)
    }
}

/// Each member that trickles its response costs minutes, and those without votes may be many. So
/// validators are asked first, in an order that nobody can choose, and volunteers never.
fn in_asking_order(members: impl IntoIterator<Item = PeerId>, ledger: &Ledger) -> Vec<PeerAddress> {
    let is_invited = |id: &PeerId| !ledger.members().by_key(id).is_some_and(|it| it.is_volunteer());
    let mut members = Vec::from_iter(members.into_iter().filter(is_invited).map(address));
    members.sort_by_cached_key(|member| {
        let is_validator =
            ledger.members().by_key(&member.peer).is_some_and(|it| it.is_validator());
        (!is_validator, random_bytes().ok())
    });
    members
}

/// The first ledger of these members that has a valid proof and is higher than `above`.
pub(crate) async fn fetch_ledger(
    network: &Network,
    members: &[PeerAddress],
    rules: &Rules,
    trusted: &[Validator],
    above: u64,
) -> Result<SyncedLedger, SyncFailure> {
    let mut failure = SyncFailure::Unavailable;
    let limit = usize::try_from(StorageBounds::synced_ledger_bytes(rules)).unwrap_or(usize::MAX);
    for member in members {
        let request = NodeRequest::Ledger.encode();
        let Ok(response) = network.ask(member, &request, limit).await else { continue };
        let Ok(certified) = borsh::from_slice::<CertifiedLedger>(&response) else { continue };
        drop(response);
        // Decoding and hashing a large ledger must not stall the network tasks.
        match tokio::task::block_in_place(|| certified.verify(rules, trusted)) {
            Ok(ledger) if ledger.height() > above => {
                return Ok(SyncedLedger { ledger, certified });
            }
            Ok(_) => {}
            Err(why) => {
                tracing::warn!("the ledger of {} was rejected: {why}", member.peer);
                if matches!(why, CertifiedLedgerError::Unknown { .. }) {
                    failure = SyncFailure::Untrusted;
                }
            }
        }
    }
    Err(failure)
}

fn address(peer: PeerId) -> PeerAddress {
    PeerAddress { peer, addresses: Vec::new() }
}

/// A node that is further behind fetches the ledger instead of all blocks.
const MANY_BLOCKS: u64 = 1024;
/// How long a node that is behind waits for its next block.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const VOLUNTEER_INTERVAL: Duration = Duration::from_secs(10);
const ARCHIVE_STALL_TIMEOUT: Duration = Duration::from_secs(120);
