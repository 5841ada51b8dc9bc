//! The blobs on the node's disk: updates, snapshots, steps, fraud proofs and bundles. [`Storage`]
//! starts the work that the participant orders, and enters the results in its inventory.

pub(super) mod blobs;
mod bundles;
mod disk_budget;
mod downloads;
mod lost;
mod outer_state;
mod outer_task;
pub(super) mod proofs;
mod steps;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blobs::{BlobCollector, IndexFile};
use bundles::Bundles;
use downloads::{Download, Downloads};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_diloco::aggregate::{DriftMonitor, DriftSampler, UpdateSample};
use neuroshard_diloco::codec;
use neuroshard_diloco::dispute::Fraud;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::{History, verify_blob};
use neuroshard_protocol::participant::{Inventory, Orders, StepOrder, StoredUpdate, UpdateKey};
use neuroshard_protocol::{BlobRef, DisputeId, Ledger, Member, UpdateScale};
use outer_state::{BlobChange, OuterWorker};
use outer_task::{OuterFiles, OuterProgress};
use proofs::{Proofs, Rejection};
use steps::{StepRequests, place_limits};

use super::tasks::{Done, Tasks};
use super::{Clock, NodeSetup, Report};
use crate::p2p::{BlobStore, Network};
use crate::status::reporter::Reporter;
use crate::{Error, KeptProof, LocalEvent};

pub(crate) struct Storage {
    pub bundles: Bundles,
    pub proofs: Proofs,
    pub step_requests: StepRequests,
    downloads: Downloads,
    outer: OuterWorker,
    index: IndexFile,
    collector: BlobCollector,
    drift: DriftMonitor,
    /// How many blobs were found damaged or missing since the start.
    lost_blobs: u64,
    /// The end of the last pause that was reported.
    paused_until: Option<Duration>,
    report: Report,
    format: Arc<UpdateFormat>,
    network: Arc<Network>,
    blobs: Arc<BlobStore>,
    history: History,
    clock: Clock,
}

/// The result of one of the storage's background tasks.
pub(crate) enum StorageDone {
    /// An update was downloaded and validated.
    Update(UpdateKey, Result<UpdateSample, codec::Error>),
    /// The snapshot before this round was downloaded.
    Snapshot(u64, BlobRef),
    /// A step was downloaded and validated, unless the host has no valid one.
    Step(StepOrder, Option<BlobRef>),
    /// The transfer of a bundle has ended, and whether it has succeeded.
    Bundle(BlobRef, bool),
    /// An update that needed no download is damaged on disk.
    LostUpdate(UpdateKey),
    /// The fraud proof of a dispute was checked.
    Verdict(DisputeId, BlobRef, Result<Fraud, Rejection>),
    /// The fraud proof of a conviction was written to its file.
    ProofKept(BlobRef, KeptProof),
    /// Work on the outer state has ended.
    Outer(Box<OuterProgress>),
}

impl From<StorageDone> for Done {
    fn from(done: StorageDone) -> Self {
        Self::Storage(done)
    }
}

impl Storage {
    pub fn new(
        setup: &NodeSetup,
        own: &Member,
        sampler: DriftSampler,
        history: &History,
        network: &Arc<Network>,
        clock: Clock,
    ) -> Self {
        let NodeSetup { dir, genesis, outer, report, .. } = setup;
        let format = outer.format();
        let blobs = network.blobs().clone();
        let files = OuterFiles {
            setup: history.locate_weights(outer),
            blobs: blobs.clone(),
            is_volunteer: own.is_volunteer(),
        };
        Self {
            bundles: Bundles::new(setup, own, history, network.clone()),
            proofs: Proofs::new(setup, own.seat, network.clone()),
            step_requests: StepRequests::default(),
            downloads: Downloads::new(setup, sampler, network.clone()),
            outer: OuterWorker::new(files, own.seat, report.clone()),
            index: IndexFile::new(dir, own.key),
            collector: BlobCollector::default(),
            drift: DriftMonitor::new(&genesis.aggregate),
            lost_blobs: 0,
            paused_until: None,
            report: report.clone(),
            format: format.clone(),
            network: network.clone(),
            blobs,
            history: history.clone(),
            clock,
        }
    }

    pub fn lost_blobs(&self) -> u64 {
        self.lost_blobs
    }

    /// Rebuilds the inventory from disk, unless that is done already.
    pub fn recover(&mut self, ledger: &Ledger, inventory: &mut Inventory) -> Result<(), Error> {
        self.index.recover(ledger, &self.blobs, &self.history, inventory)
    }

    /// Starts the work that new orders require, and cancels the downloads that they do not.
    pub fn follow_orders(
        &mut self,
        ledger: &Ledger,
        orders: &Orders,
        inventory: &mut Inventory,
        tasks: &mut Tasks,
    ) -> Result<(), Error> {
        if !orders.drop_snapshots.is_empty() {
            self.index.save(inventory)?;
        }
        let dataset_bytes = self.bundles.dataset_bytes(ledger);
        self.network.set_place_limits(place_limits(ledger, inventory, &self.format, dataset_bytes));
        self.step_requests.answer(self.clock.now(), inventory, orders);
        self.report_pause(orders.paused_until);
        let has_initial_state = self.bundles.has_initial_state();
        self.downloads.update(ledger, orders, inventory, &self.proofs, has_initial_state, tasks);
        let Some(order) = &orders.outer else { return Ok(()) };
        self.outer.start(order, ledger, inventory, has_initial_state, tasks)
    }

    fn report_pause(&mut self, until: Option<Duration>) {
        let before = std::mem::replace(&mut self.paused_until, until);
        let Some(until) = until.filter(|_| until != before) else { return };
        let minutes = until.saturating_sub(self.clock.now()).as_secs().div_ceil(60);
        (self.report)(LocalEvent::StepsPaused { minutes }.into());
    }

    /// Deletes what nothing refers to, if that is due. Before the recovery nothing is garbage.
    pub fn collect_garbage(&mut self, inventory: &Inventory, tasks: &mut Tasks) {
        let now = self.clock.now();
        if !self.index.is_recovered() || !self.collector.is_due(now) {
            return;
        }
        let proofs = self.proofs.served(inventory);
        let others = self.downloads.blobs().chain(self.bundles.blobs()).chain(proofs);
        let used: BTreeSet<_> = inventory.blobs().chain(others).collect();
        self.collector.collect(now, &used, self.blobs.clone(), tasks);
    }

    pub fn take_done(
        &mut self,
        done: StorageDone,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        match done {
            StorageDone::Update(key, checked) => {
                self.take_update(key, checked, ledger, inventory, reporter)
            }
            StorageDone::Snapshot(round, blob) => {
                self.downloads.finish(Download::Snapshot(round, blob));
                inventory.snapshots.insert(round, blob);
                self.index.save(inventory)?;
            }
            StorageDone::Step(order, Some(blob)) => {
                self.downloads.finish(Download::Step(order));
                inventory.steps.insert(order.round, blob);
                self.index.save(inventory)?;
            }
            StorageDone::Step(order, None) => {
                self.downloads.finish(Download::Step(order));
                inventory.lost_step = Some(order.round);
            }
            StorageDone::Bundle(id, is_ready) => {
                self.bundles.finish(self.clock.now(), id, is_ready)
            }
            StorageDone::LostUpdate(key) => {
                self.downloads.finish(Download::Update(key));
                self.take_lost(key.blob, inventory)?;
            }
            StorageDone::Verdict(dispute, proof, verdict) => {
                self.downloads.finish(Download::Proof(dispute, proof));
                inventory.verdicts.insert((dispute, proof), verdict.is_ok());
                self.proofs.report_verdict(reporter.name(&dispute.challenger), verdict);
            }
            StorageDone::ProofKept(proof, kept) => {
                self.downloads.finish(Download::ConvictingProof(proof));
                self.proofs.kept.insert(proof, kept);
            }
            StorageDone::Outer(progress) => {
                match self.outer.finish(*progress, ledger, inventory, reporter)? {
                    Some(BlobChange::Added) => self.index.save(inventory)?,
                    Some(BlobChange::Missing(blob)) => self.take_missing(blob, inventory)?,
                    Some(BlobChange::Damaged(blob)) => self.take_lost(blob, inventory)?,
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Adds the trainer's update to the inventory, and makes sure that it survives a restart.
    pub fn take_own_update(
        &mut self,
        key: UpdateKey,
        checked: Result<UpdateSample, codec::Error>,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        self.take_update(key, checked, ledger, inventory, reporter);
        self.index.save(inventory)
    }

    /// Restores or forgets a blob whose file was missing.
    pub fn take_missing(&mut self, blob: BlobRef, inventory: &mut Inventory) -> Result<(), Error> {
        // Another task may have missed it too, and had it restored since.
        let is_back = self.blobs.path(blob.hash).is_some_and(|it| files::exists(&it));
        if is_back || self.relink(blob, inventory) {
            Ok(())
        } else {
            self.take_lost(blob, inventory)
        }
    }

    /// Adds a downloaded update to the inventory, with this node's vote on its scale.
    fn take_update(
        &mut self,
        key: UpdateKey,
        checked: Result<UpdateSample, codec::Error>,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) {
        self.downloads.finish(Download::Update(key));
        let stored = match checked {
            Ok(sample) => {
                let scales = &mut inventory.scales;
                let scale = self.drift.observe(ledger, key, sample);
                // An update of the previous round may still count late.
                scales.retain(|other, _| *other != key && other.round + 1 >= ledger.open_round());
                if scale < UpdateScale::FULL {
                    scales.insert(key, scale);
                }
                StoredUpdate::Valid
            }
            Err(why) => {
                reporter.rounds.refuse(key.round, key.author, one_line(&why));
                StoredUpdate::Invalid
            }
        };
        inventory.updates.insert(key, stored);
    }

    /// Sets aside a blob that is damaged on disk. Unless the history has an intact copy, it forgets
    /// the blob, so that it is downloaded again.
    fn take_lost(&mut self, blob: BlobRef, inventory: &mut Inventory) -> Result<(), Error> {
        // Another task may have reported it before.
        if self.downloads.blobs().any(|other| other == blob) {
            return Ok(());
        }
        let copy = self.history_path(blob, inventory);
        self.blobs.remove(blob.hash)?;
        self.lost_blobs += 1;
        if verify_blob(&copy, blob).is_ok() {
            return Ok(self.blobs.add_link(&copy).map(drop)?);
        }
        inventory.updates.retain(|key, _| key.blob != blob);
        inventory.snapshots.retain(|_, other| *other != blob);
        inventory.steps.retain(|_, other| *other != blob);
        Ok(())
    }

    /// Where the history has a blob.
    fn history_path(&self, blob: BlobRef, inventory: &Inventory) -> PathBuf {
        let snapshot = inventory.snapshots.iter().find(|(_, other)| **other == blob);
        let step = inventory.steps.iter().find(|(_, other)| **other == blob);
        match (snapshot, step) {
            (Some((round, _)), _) => self.history.snapshot_path(*round),
            (None, Some((round, _))) => self.history.step_path(*round),
            (None, None) => self.history.update_path(blob.hash),
        }
    }

    /// Links a missing blob back from the history. Returns whether it did.
    fn relink(&self, blob: BlobRef, inventory: &Inventory) -> bool {
        let Some(path) = self.blobs.path(blob.hash) else { return false };
        let source = self.history_path(blob, inventory);
        // Whoever shares the spool could have put a link to the node's key there.
        let is_file = fs::symlink_metadata(&source)
            .is_ok_and(|it| it.is_file() && it.len() == blob.size_bytes);
        is_file && files::retry(&path, || fs::hard_link(&source, &path)).is_ok()
    }
}
