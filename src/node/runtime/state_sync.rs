//! State sync, after joining or a long outage: fetches the ledger and the outer state from peers.
//!
//! A node normally follows the blocks and computes every outer step itself. If it is too far
//! behind, it requests the whole ledger and an outer-state snapshot. Both are verified: the ledger
//! against a block signed by known members, and the outer state against its hash in the ledger.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Done, Node, Report};
use crate::crypto::{Hash, PeerId};
use crate::node::outer::snapshot::SnapshotChoice;
use crate::node::request::{NodeRequest, encode};
use crate::node::{Error, OuterSnapshot};
use crate::p2p::{IncomingRequest, Network, PeerAddress};
use crate::protocol::replica::ReplicaEffect;
use crate::protocol::{CertifiedLedger, Ledger, MAX_SNAPSHOT_BYTES, Member, Rules};

#[derive(Debug, Default)]
pub(super) struct StateSync {
    /// The ledger is being fetched, or was fetched a moment ago.
    is_asking_for_ledger: bool,
    /// The follower needs a snapshot.
    pub needs_state: bool,
    is_fetching_state: bool,
    /// States that the members have not agreed on.
    wrong: BTreeSet<Hash>,
    /// The snapshots that this node serves.
    pub snapshots: Vec<OuterSnapshot>,
}

impl StateSync {
    /// An idle state that serves these snapshots.
    pub fn new(snapshots: Vec<OuterSnapshot>) -> Self {
        Self { snapshots, ..Self::default() }
    }
}

impl Node {
    /// Serves another node's request.
    pub(super) fn respond(&mut self, request: IncomingRequest) -> Result<(), Error> {
        let IncomingRequest { from, request, response } = request;
        let is_member = self.replica.ledger().members().contains_key(&from);
        let bytes = match NodeRequest::decode(&request) {
            Some(NodeRequest::Ledger) if is_member => {
                self.certified_ledger()?.map(|ledger| encode(&ledger))
            }
            Some(NodeRequest::OuterSnapshots) if is_member => Some(encode(&self.sync.snapshots)),
            Some(NodeRequest::TrainerState { member, exchange })
                if is_member && self.replica.ledger().may_audit(&from, &member) =>
            {
                // Reading it takes long.
                self.share_state(member, exchange, response);
                return Ok(());
            }
            Some(NodeRequest::Contacts) if is_member => Some(encode(&self.membership.book.all())),
            Some(NodeRequest::MembershipEnded { height }) => {
                Some(encode(&(!is_member && self.replica.ledger().height() > height)))
            }
            Some(NodeRequest::Welcome { invitation }) => {
                Some(encode(&self.welcome(from, invitation)?))
            }
            Some(NodeRequest::Join { invitation, contact }) => {
                Some(encode(&self.admit(from, invitation, contact)?))
            }
            Some(NodeRequest::JoinOpenly { join, contact }) => {
                Some(encode(&self.admit_stranger(from, *join, contact)?))
            }
            _ => None,
        };
        if let Some(bytes) = bytes {
            // The requester may have disconnected.
            _ = response.send(bytes);
        }
        Ok(())
    }

    /// The ledger before the last block, with that block.
    pub(super) fn certified_ledger(&self) -> Result<Option<CertifiedLedger>, Error> {
        let Some(ledger) = self.replica.previous_ledger() else { return Ok(None) };
        let Some((block, certificate)) = self.store.block(ledger.height() + 1)? else {
            return Ok(None);
        };
        let snapshot = ledger.to_snapshot();
        Ok(Some(CertifiedLedger { snapshot, block, certificate }))
    }

    /// Starts fetching what this node cannot compute.
    pub(super) fn begin_sync(&mut self) {
        if self.replica.blocks_behind() > MANY_BLOCKS && !self.sync.is_asking_for_ledger {
            self.sync.is_asking_for_ledger = true;
            let (network, tell) = (self.network.clone(), self.tell.clone());
            let ledger = self.replica.ledger();
            let (rules, trusted) = (ledger.rules().clone(), ledger.validators());
            let members: Vec<_> = self.other_members().iter().map(|m| address(m.id)).collect();
            let far = ledger.height() + MANY_BLOCKS / 2;
            tokio::spawn(async move {
                let ledger = fetch_ledger(&network, &members, &rules, &trusted).await;
                let ledger = ledger.filter(|ledger| ledger.height() > far);
                if ledger.is_none() {
                    // Block sync continues meanwhile. A member may also have overstated its height.
                    sleep(LONG_PAUSE).await;
                }
                _ = tell.send(Done::Ledger(ledger.map(Box::new)));
            });
        }
        if self.sync.needs_state && !self.sync.is_fetching_state {
            if self.follower.is_none() {
                return;
            }
            self.sync.is_fetching_state = true;
            let ledger = self.replica.ledger();
            let known = ledger.exchanges().keys().copied();
            let choice = SnapshotChoice {
                exchanges: known.filter(|n| ledger.outer_state_before(*n).is_some()).collect(),
                max_bytes: self.format.max_saved_bytes(ledger.growths().exchanges.len()),
                wrong: self.sync.wrong.clone(),
            };
            let (network, tell, report) =
                (self.network.clone(), self.tell.clone(), self.report.clone());
            let members = self.other_members();
            tokio::spawn(async move {
                let snapshot = fetch_snapshot(&network, &members, &choice, &report).await;
                if snapshot.is_none() {
                    sleep(PAUSE).await;
                }
                _ = tell.send(Done::OuterState(snapshot));
            });
        }
    }

    /// Continues from a fetched ledger.
    pub(super) fn adopt_ledger(
        &mut self,
        ledger: Option<Box<Ledger>>,
    ) -> Result<Vec<ReplicaEffect>, Error> {
        self.sync.is_asking_for_ledger = false;
        let height = self.replica.ledger().height();
        let Some(ledger) = ledger.filter(|ledger| ledger.height() > height) else {
            return Ok(Vec::new());
        };
        self.store.adopt(&ledger)?;
        let effects = self.replica.adopt(self.now(), *ledger)?;
        self.write_assignments()?;
        Ok(effects)
    }

    /// Verifies a fetched outer state and continues from it.
    pub(super) fn adopt_state(&mut self, snapshot: Option<OuterSnapshot>) {
        self.sync.is_fetching_state = false;
        let Some(snapshot) = snapshot else { return };
        let Some(mut follower) = self.follower.take() else { return };
        let (ledger, tell) = (self.replica.ledger().clone(), self.tell.clone());
        tokio::task::spawn_blocking(move || {
            let outcome = follower.adopt(snapshot, &ledger).map(|followed| vec![followed]);
            // Without a receiver, the node is shutting down.
            _ = tell.send(Done::Followed(Box::new(follower), outcome));
        });
    }

    /// Remembers a state that the members have not agreed on.
    pub(super) fn refuse_state(&mut self, snapshot: OuterSnapshot) {
        tracing::warn!(
            "a member has sent an outer state before exchange {} that the members have not agreed \
             on; the node asks the others",
            snapshot.exchange
        );
        if self.sync.wrong.len() >= MAX_WRONG {
            self.sync.wrong.clear();
        }
        self.sync.wrong.insert(snapshot.blob);
    }

    fn other_members(&self) -> Vec<Member> {
        let members = self.replica.ledger().members().iter();
        let members = members.map(|(&id, record)| Member { id, stake: record.stake });
        members.filter(|member| member.id != self.replica.id()).collect()
    }
}

/// The ledger of the first member that has one with a valid proof.
pub(in crate::node) async fn fetch_ledger(
    network: &Network,
    members: &[PeerAddress],
    rules: &Rules,
    trusted: &[Member],
) -> Option<Ledger> {
    for member in members {
        let request = NodeRequest::Ledger.encode();
        let response = network.ask(member, &request, MAX_LEDGER_BYTES).await;
        let Ok(response) = response else { continue };
        let ledger = match borsh::from_slice::<CertifiedLedger>(&response) {
            Ok(certified) => certified.verify(rules, trusted).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match ledger {
            Ok(ledger) => return Some(ledger),
            Err(why) => tracing::warn!("the ledger of {} was rejected: {why}", member.peer),
        }
    }
    None
}

/// Fetches the best outer state that other members offer.
async fn fetch_snapshot(
    network: &Arc<Network>,
    members: &[Member],
    choice: &SnapshotChoice,
    report: &Report,
) -> Option<OuterSnapshot> {
    let mut asked = JoinSet::new();
    for &Member { id, stake } in members {
        let network = network.clone();
        asked.spawn(async move {
            let request = NodeRequest::OuterSnapshots.encode();
            let response = network.ask(&address(id), &request, MAX_OFFERS_BYTES).await.ok()?;
            Some((id, stake, borsh::from_slice::<Vec<OuterSnapshot>>(&response).ok()?))
        });
    }
    let offers: Vec<_> = asked.join_all().await.into_iter().flatten().collect();
    let Some((snapshot, holders)) = choice.choose(&offers) else {
        tracing::warn!("no member offers usable weights yet; retrying");
        return None;
    };
    let OuterSnapshot { exchange, blob, size_bytes } = snapshot;
    report(&format!(
        "fetching the weights before round {exchange} from {} members: {:.1} MiB",
        holders.len(),
        mib(size_bytes)
    ));
    let fetched = tokio::select! {
        fetched = network.fetch(blob, size_bytes, &holders) => fetched,
        () = report_progress(network, blob, report) => return None,
    };
    match fetched {
        Ok(_) => Some(snapshot),
        Err(error) => {
            tracing::warn!("the outer state before exchange {}: {error}", snapshot.exchange);
            None
        }
    }
}

/// Reports the missing bytes periodically. Never returns.
async fn report_progress(network: &Network, blob: Hash, report: &Report) {
    loop {
        sleep(REPORT_INTERVAL).await;
        if let Some(missing) = network.blobs().missing_bytes(blob) {
            report(&format!("{:.1} MiB are missing", mib(missing)));
        }
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

pub(super) fn address(peer: PeerId) -> PeerAddress {
    PeerAddress { peer, sockets: Vec::new() }
}

/// A node that is further behind fetches the ledger instead of all blocks.
const MANY_BLOCKS: u64 = 1024;
/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause if all members responded without success.
const LONG_PAUSE: Duration = Duration::from_secs(60);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The largest ledger with its block and certificate.
const MAX_LEDGER_BYTES: usize = MAX_SNAPSHOT_BYTES + (4 << 20);
/// An upper bound on a list of snapshots.
const MAX_OFFERS_BYTES: usize = 1024;
/// The number of rejected snapshots to remember.
const MAX_WRONG: usize = 256;
