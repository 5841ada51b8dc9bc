//! Downloads over links whose bandwidth is shared, from nodes that still have the bytes.

use neuroshard_protocol::BlobRef;
use neuroshard_protocol::participant::{StepOrder, StoredUpdate, UpdateKey};

use super::node::Node;
use super::scenario::{Millis, Scenario};
use super::work::Truth;

/// The updates that a node downloads at a time.
const PARALLEL_UPDATES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item {
    Update(UpdateKey),
    Snapshot(u64, BlobRef),
    Step(StepOrder, BlobRef),
    Proof(BlobRef),
}

/// Blobs are verified piece by piece, so a download keeps its progress when its source changes.
#[derive(Debug)]
pub struct Download {
    item: Item,
    missing_bytes: f64,
    source: Option<usize>,
    /// In bytes per millisecond.
    rate: f64,
}

#[derive(Default)]
pub struct Links {
    updated_at: Millis,
    /// When the next download finishes.
    pub next_event: Option<Millis>,
    pub transferred_snapshots: u64,
}

impl Download {
    /// Continues, starts and cancels a node's downloads according to its orders.
    pub fn follow_orders(node: &mut Node, truth: &Truth) {
        let snapshots = node.orders.fetch_snapshots.iter().map(|(n, it)| Item::Snapshot(*n, *it));
        let wanted = snapshots.chain(node.orders.fetch_updates.iter().copied().map(Item::Update));
        let proofs = node.orders.proofs.iter().map(|order| Item::Proof(order.proof));
        let step = node.orders.fetch_step.map(|order| Item::Step(order, truth.step(order.round)));
        let wanted = proofs.chain(step).chain(wanted);
        let mut old = std::mem::take(&mut node.downloads);
        let download = |item| match old.iter().position(|download| download.item == item) {
            Some(index) => old.swap_remove(index),
            None => {
                let (Item::Update(UpdateKey { blob, .. })
                | Item::Snapshot(_, blob)
                | Item::Step(_, blob)
                | Item::Proof(blob)) = item;
                Self { item, missing_bytes: blob.size_bytes as f64, source: None, rate: 0.0 }
            }
        };
        node.downloads = wanted.map(download).collect();
    }
}

impl Links {
    /// Moves bytes until `now`, and stores the downloads that are complete.
    pub fn advance(&mut self, now: Millis, nodes: &mut [Node], truth: &Truth) {
        note_lost_steps(nodes);
        let elapsed = (now - std::mem::replace(&mut self.updated_at, now)) as f64;
        for node in nodes {
            let is_complete = |download: &mut Download| {
                download.missing_bytes -= download.rate * elapsed;
                download.source.is_some() && download.missing_bytes <= 0.5
            };
            let complete: Vec<_> = node.downloads.extract_if(.., is_complete).collect();
            for Download { item, .. } in complete {
                let inventory = node.change_inventory();
                match item {
                    Item::Update(key) => {
                        let stored = match truth.is_well_formed(&key) {
                            true => StoredUpdate::Valid,
                            false => StoredUpdate::Invalid,
                        };
                        inventory.updates.insert(key, stored);
                    }
                    Item::Step(order, blob) => _ = inventory.steps.insert(order.round, blob),
                    Item::Proof(blob) => _ = node.proofs.insert(blob),
                    Item::Snapshot(round, blob) => {
                        inventory.snapshots.insert(round, blob);
                        self.transferred_snapshots += 1;
                    }
                }
            }
        }
    }

    /// Chooses the source of every download, and divides each link equally among its transfers.
    pub fn schedule(&mut self, nodes: &mut [Node], scenario: &Scenario, open: u64) {
        let mut uploads = vec![0_u32; nodes.len()];
        let mut transfers = Vec::new();
        for (to, node) in nodes.iter().enumerate() {
            let first = transfers.len();
            for (slot, download) in node.downloads.iter().enumerate() {
                let offer = |from: usize| {
                    let share = match nodes[from].is_honest || !node.is_honest {
                        true => 1.0,
                        false => scenario.strategy.serving.share(&download.item, to, open),
                    };
                    (share > 0.0 && nodes[from].serves(&download.item)).then_some((from, share))
                };
                let speed = |&(from, share): &(usize, f64)| {
                    (1e6 * share * scenario.members[from].mbit / f64::from(uploads[from] + 1))
                        as u64
                };
                // A node asks several peers at once, so the best of them sets the pace.
                if let Some((from, share)) = (0..nodes.len()).filter_map(offer).max_by_key(speed) {
                    uploads[from] += 1;
                    transfers.push((to, slot, from, share));
                }
                if transfers.len() - first == PARALLEL_UPDATES {
                    break;
                }
            }
        }
        let downloads = nodes.iter_mut().flat_map(|node| &mut node.downloads);
        for download in downloads {
            download.source = None;
            download.rate = 0.0;
        }
        let mut soonest = f64::INFINITY;
        for &(to, slot, from, share) in &transfers {
            let parallel = transfers.iter().filter(|transfer| transfer.0 == to).count();
            let up = share * scenario.members[from].mbit / f64::from(uploads[from]);
            let download = &mut nodes[to].downloads[slot];
            download.source = Some(from);
            download.rate = 125.0 * up.min(scenario.members[to].mbit / parallel as f64);
            soonest = soonest.min(download.missing_bytes / download.rate);
        }
        // Finishing downloads on a grid saves most events, and only makes links a little slower.
        let grid = scenario.compute_time / 32;
        let end = || (self.updated_at + soonest as Millis + 1).next_multiple_of(grid);
        self.next_event = soonest.is_finite().then(end);
    }
}

/// Lets each host answer the volunteers that ask for a step which it will not compute.
fn note_lost_steps(nodes: &mut [Node]) {
    for index in 0..nodes.len() {
        let Some(StepOrder { round, host }) = nodes[index].orders.fetch_step else { continue };
        let is_lost = |host: &Node| host.orders.has_lost_step(round, &host.inventory);
        if nodes.iter().any(|node| node.id == host && node.is_up && is_lost(node))
            && nodes[index].inventory.lost_step != Some(round)
        {
            nodes[index].change_inventory().lost_step = Some(round);
        }
    }
}
