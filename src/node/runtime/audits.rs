//! Audits (Proof of Neural Work): fetches what the trainer needs to replay another member's update,
//! and publishes the finding. Also serves this member's own trainer states.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use tokio::sync::oneshot;

use super::audited_state::{WantedState, fetch_state};
use super::duties::DownloadError;
use super::shared_states::SharedStates;
use super::{Done, Node};
use crate::checkpoint;
use crate::crypto::{Hash, PeerId};
use crate::diloco::own_state_files;
use crate::error_chain::one_line;
use crate::node::Error;
use crate::protocol::AuditFinding;
use crate::protocol::replica::AuditDuty;
use crate::spool::{AuditOrder, StateBefore, UpdateFate};

#[derive(Debug, Default)]
pub(super) struct Audits {
    /// By receipt.
    known: BTreeMap<Hash, Audit>,
    /// Arrival times of receipts.
    came: BTreeMap<Hash, Duration>,
    /// Height of the ledger when the node last looked for new ones.
    looked: Option<u64>,
    /// States that other members fetch here.
    pub shared: SharedStates,
}

/// An audit by this member.
#[derive(Debug)]
struct Audit {
    duty: AuditDuty,
    progress: Progress,
    /// When the node first asked for the state.
    since: Option<Duration>,
    /// The exchange of the previous update, after which the member had this state.
    before: Option<u64>,
    /// Blobs that were fetched for it.
    blobs: BTreeSet<Hash>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// It can begin, but not before this time.
    Waits(Duration),
    /// The state is being fetched.
    Fetches,
    /// The trainer works on it.
    Ordered,
    /// Finished. The state is still served while auditors disagree.
    Done,
}

impl Node {
    /// Advances all audits.
    pub(super) fn update_audits(&mut self) -> Result<(), Error> {
        if self.replica.ledger().rules().audit_percent == 0 || !self.replica.is_current() {
            return Ok(());
        }
        let height = self.replica.ledger().height();
        if self.audits.looked.is_none() {
            // Those that are still needed restart.
            for receipt in self.spool.audited()? {
                self.spool.remove_audit(receipt)?;
            }
        }
        if self.audits.looked != Some(height) {
            self.audits.looked = Some(height);
            for duty in self.replica.audits() {
                let progress = Progress::Waits(Duration::ZERO);
                let (since, before, blobs) = Default::default();
                let new = Audit { duty, progress, since, before, blobs };
                self.audits.known.entry(duty.receipt).or_insert(new).duty = duty;
            }
            self.forget_audits()?;
            let effects = self.replica.contest_findings(self.now())?;
            self.perform(effects)?;
        }
        let now = self.now();
        let all: Vec<_> =
            self.audits.known.iter().map(|(id, a)| (*id, a.duty, a.progress)).collect();
        for (receipt, duty, progress) in all {
            let next = match progress {
                Progress::Waits(until) if now >= until => self.begin_audit(&duty)?,
                Progress::Ordered => match self.spool.finding(receipt)? {
                    Some(finding) => {
                        self.state_finding(&duty, finding)?;
                        Progress::Done
                    }
                    None => progress,
                },
                _ => progress,
            };
            self.advance_audit(receipt, next)?;
        }
        Ok(())
    }

    fn advance_audit(&mut self, receipt: Hash, progress: Progress) -> Result<(), Error> {
        let Some(audit) = self.audits.known.get_mut(&receipt) else { return Ok(()) };
        audit.progress = progress;
        // A retry reuses what the last attempt fetched.
        if matches!(progress, Progress::Waits(_) | Progress::Fetches) {
            return Ok(());
        }
        let blobs = mem::take(&mut audit.blobs);
        match blobs.is_empty() {
            true => Ok(()),
            false => self.remove_unused(blobs),
        }
    }

    /// Removes blobs that the node has no other use for: a state may list another member's update.
    fn remove_unused(&self, blobs: impl IntoIterator<Item = Hash>) -> Result<(), Error> {
        let records = self.replica.ledger().exchanges().values();
        let updates = records.flat_map(|record| record.updates.values());
        let mut used: BTreeSet<Hash> = updates.map(|update| update.receipt.update.hash).collect();
        used.extend(self.sync.snapshots.iter().map(|snapshot| snapshot.blob));
        used.extend(self.audits.shared.blobs());
        for blob in blobs.into_iter().filter(|blob| !used.contains(blob)) {
            self.network.blobs().remove(blob)?;
        }
        Ok(())
    }

    fn state_finding(
        &mut self,
        duty: &AuditDuty,
        finding: Option<AuditFinding>,
    ) -> Result<(), Error> {
        let Some(finding) = finding else { return Ok(()) };
        let name = self.membership.book.name(&duty.member);
        // A private member's auditors decide alone, and their own connection may be at fault, so an
        // operator must investigate.
        if finding == AuditFinding::NoState && self.replica.ledger().is_private(&duty.member) {
            (self.report)(&format!(
                "{name} withholds its state of round {}, so this node cannot audit it; ask its \
                 operator why",
                duty.exchange
            ));
            return Ok(());
        }
        if finding.offence().is_some() {
            (self.report)(&format!("audited {name}, round {}: {}", duty.exchange, finding.words()));
        }
        let effects =
            self.replica.state_finding(self.now(), duty.exchange, duty.receipt, finding)?;
        self.perform(effects)
    }

    pub(super) fn note_receipt(&mut self, receipt: Hash) {
        self.audits.came.insert(receipt, self.begun.elapsed());
    }

    /// Removes audits of updates that the ledger has forgotten, and unneeded states.
    fn forget_audits(&mut self) -> Result<(), Error> {
        let ledger = self.replica.ledger();
        let oldest = ledger.first_open().saturating_sub(SHARED_EXCHANGES);
        let updates = || ledger.exchanges().values().flat_map(|record| record.updates.keys());
        self.audits.came.retain(|receipt, _| updates().any(|known| known == receipt));
        let is_over = |audit: &Audit| {
            let record = ledger.exchanges().get(&audit.duty.exchange);
            let update = record.and_then(|record| record.updates.get(&audit.duty.receipt));
            match audit.progress {
                // Others need the state if they dispute the finding.
                Progress::Done => update
                    .is_none_or(|update| !update.is_disputed() && audit.duty.exchange < oldest),
                _ => update.is_none(),
            }
        };
        let known = self.audits.known.iter().filter(|(_, audit)| is_over(audit));
        let over: Vec<Hash> = known.map(|(receipt, _)| *receipt).collect();
        for receipt in over {
            self.spool.remove_audit(receipt)?;
            // The directory is gone, but a recent update would be sampled again.
            if !updates().any(|known| *known == receipt)
                && let Some(audit) = self.audits.known.remove(&receipt)
            {
                self.remove_unused(audit.blobs)?;
            }
        }
        let old = self.audits.shared.take_before(oldest);
        self.remove_unused(old)
    }

    /// Starts an audit if all of its inputs are available.
    fn begin_audit(&mut self, duty: &AuditDuty) -> Result<Progress, Error> {
        let now = self.now();
        // The starting weights are available once the previous exchange is applied.
        if self.follower_state.next < duty.exchange {
            return Ok(Progress::Waits(now));
        }
        // Without a trainer, states would pile up.
        let is_busy = |a: &&Audit| matches!(a.progress, Progress::Fetches | Progress::Ordered);
        if !duty.is_disputed && self.audits.known.values().filter(is_busy).count() >= MOST_AUDITS {
            return Ok(Progress::Done);
        }
        let Some((order, wanted)) = self.audit_order(duty) else { return Ok(Progress::Done) };
        let Some(wanted) = wanted else {
            self.spool.write_order(duty.receipt, &order)?;
            return Ok(Progress::Ordered);
        };
        let since = self.audits.known.get_mut(&duty.receipt).map(|audit| {
            audit.before = Some(wanted.exchange);
            *audit.since.get_or_insert(now)
        });
        let member = self.replica.ledger().members().get(&duty.member);
        let last = member.and_then(|m| m.last_receipt).map_or(duty.exchange, |(last, _)| last);
        // The trainer keeps a state for some time, and until after its next update.
        let came = self.audits.came.get(&duty.receipt);
        let is_due = last <= duty.exchange + 1 || came.is_some_and(|at| now < *at + SHOWN_TIME);
        // An absent member cannot serve its state and does no harm. An active one must.
        if last > duty.exchange && now >= since.unwrap_or(now) + STATE_TIMEOUT {
            self.state_finding(duty, is_due.then_some(AuditFinding::NoState))?;
            return Ok(Progress::Done);
        }
        let (network, tell) = (self.network.clone(), self.tell.clone());
        let (dir, max_bytes) =
            (self.spool.audited_state(duty.receipt), self.max_state_bytes(wanted.exchange));
        let receipt = duty.receipt;
        tokio::spawn(async move {
            let mut blobs = BTreeSet::new();
            let fetched = fetch_state(&network, &wanted, &dir, max_bytes, &mut blobs).await;
            _ = tell.send(Done::AuditedState(receipt, fetched, blobs));
        });
        Ok(Progress::Fetches)
    }

    /// Orders the audit once its state has arrived or proved unavailable.
    pub(super) fn order_audit(
        &mut self,
        receipt: Hash,
        fetched: Result<(), DownloadError>,
        blobs: BTreeSet<Hash>,
    ) -> Result<(), Error> {
        let Some(audit) = self.audits.known.get_mut(&receipt) else {
            self.remove_unused(blobs)?;
            return Ok(self.spool.remove_audit(receipt)?);
        };
        audit.blobs.extend(blobs);
        let duty = audit.duty;
        let progress = match fetched {
            Ok(()) => match self.audit_order(&duty) {
                Some((order, _)) => {
                    self.spool.write_order(receipt, &order)?;
                    Progress::Ordered
                }
                None => Progress::Done,
            },
            Err(why) => {
                tracing::debug!("no state for the audit of {}, {receipt}: {why:?}", duty.member);
                Progress::Waits(self.now() + FETCH_PAUSE)
            }
        };
        self.advance_audit(receipt, progress)
    }

    /// The audit order and the state to fetch for it. `None` if the ledger has forgotten too much.
    fn audit_order(&self, duty: &AuditDuty) -> Option<(AuditOrder, Option<WantedState>)> {
        let ledger = self.replica.ledger();
        let update = ledger.exchanges().get(&duty.exchange)?.updates.get(&duty.receipt)?;
        let (receipt, member) = (update.receipt.clone(), duty.member);
        let (mut before, mut wanted) = (None, None);
        let mut first = duty.exchange;
        if !receipt.is_fresh {
            let previous = receipt.previous?;
            let mut records = ledger.exchanges().iter();
            let (&exchange, record) = records.find(|(_, r)| r.updates.contains_key(&previous))?;
            let hash = record.updates.get(&previous)?.receipt.state?;
            // A node that skipped the exchange does not know whether it had an outer step.
            let is_counted = match self.spool.fate(exchange).ok()?? {
                UpdateFate::Unknown => return None,
                UpdateFate::NoStep => false,
                _ => record.counted.iter().any(|update| update.member == member),
            };
            before = Some(StateBefore { exchange, hash, is_counted });
            let has_state =
                |(_, finding): &(&PeerId, &AuditFinding)| **finding != AuditFinding::NoState;
            let mut holders: Vec<_> =
                update.findings.iter().filter(has_state).map(|(id, _)| *id).collect();
            holders.push(member);
            let files = own_state_files(&self.outer, self.step_after(exchange));
            let outer = self.outer.clone();
            wanted = Some(WantedState { member, exchange, hash, outer, files, holders });
            first = exchange + 1;
        }
        let assignments = (first..=duty.exchange).filter_map(|e| self.assignment(e, &member));
        let assignments = assignments.collect();
        let name = self.membership.book.name(&member);
        let is_disputed = duty.is_disputed;
        let growths = ledger.growths().exchanges.clone();
        let order = AuditOrder { member, name, is_disputed, receipt, before, assignments, growths };
        Some((order, wanted))
    }

    /// Serves a request for a trainer's state after an exchange.
    pub(super) fn share_state(
        &mut self,
        member: PeerId,
        exchange: u64,
        response: oneshot::Sender<Vec<u8>>,
    ) {
        let (blobs, tell) = (self.network.blobs().clone(), self.tell.clone());
        let about = (exchange, member);
        if !self.audits.shared.ask(about, response, &blobs) {
            return;
        }
        let step = self.step_after(exchange);
        let dir = match member == self.replica.id() {
            true => self.spool.trainer_dir().map(|dir| checkpoint::path_for_step(&dir, step)),
            // This node has audited the next update of that member.
            false => {
                let mut known = self.audits.known.values();
                let audit = known.find(|a| a.duty.member == member && a.before == Some(exchange));
                audit.map(|audit| self.spool.audited_state(audit.duty.receipt))
            }
        };
        let Some(dir) = dir else { return self.audits.shared.finish(about, None) };
        let names = own_state_files(&self.outer, step);
        tokio::task::spawn_blocking(move || {
            let add = |name| blobs.add_file(&dir.join(name));
            let files = names.iter().map(add).collect::<Result<Vec<_>, _>>();
            let files = files.inspect_err(|error| {
                tracing::debug!("cannot share a state: {}", one_line(error));
            });
            _ = tell.send(Done::SharedState(about, files.ok()));
        });
    }

    /// The largest state of a trainer after its update for an exchange.
    fn max_state_bytes(&self, exchange: u64) -> u64 {
        let size = self.replica.ledger().growths().size(exchange);
        // At most four values per weight, plus manifests. A saved outer state has at least two.
        self.format.max_saved_bytes(size) * 2 + (4 << 20)
    }

    /// Inner steps that a member has done when it publishes its update for an exchange.
    fn step_after(&self, exchange: u64) -> u64 {
        exchange.saturating_add(1).saturating_mul(self.outer.inner_steps)
    }
}

/// An active member must serve its state within this time, ...
const STATE_TIMEOUT: Duration = Duration::from_secs(4);
/// ... and for this long after its update, which is less than its trainer keeps it.
const SHOWN_TIME: Duration = Duration::from_secs(20);
/// The maximum number of sampled audits queued for the trainer.
const MOST_AUDITS: usize = 2;
/// Between two attempts to fetch a state.
const FETCH_PAUSE: Duration = Duration::from_secs(1);
/// Other members have fetched a state after this many exchanges.
const SHARED_EXCHANGES: u64 = 4;
