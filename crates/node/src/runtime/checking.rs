//! A host's checks and payments. The policy is [`Checks`]; this keeps it in a file, and lets no
//! order or transfer out before the state that it follows from is on disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::crypto::{Domain, Hash, PeerId};
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_diloco::history::History;
use neuroshard_protocol::participant::{CheckResult, Checks, Inventory};
use neuroshard_protocol::{Ledger, Payload, Recipient};

use super::chain::Chain;
use super::planner::Planner;
use super::{NodeSetup, Report};
use crate::status::checks::{ChecksStatus, record_name};
use crate::status::work::WorkLog;
use crate::{Error, FederationEvent, LocalEvent};

pub(crate) struct Checking {
    /// `None` until this member has had places.
    checks: Option<Checks>,
    path: PathBuf,
    /// The closed rounds in the spool, which has those of a check for longer than the ledger.
    history: History,
    /// The revision in the file.
    saved: Option<u64>,
    member: PeerId,
    seed: Hash,
    /// The transfer that is on its way, and when it was last sent.
    sent: Option<(Payload, Duration)>,
    /// Up to when the trainer's rest has been counted.
    counted_at: Duration,
    report: Report,
}

impl Checking {
    pub fn open(setup: &NodeSetup, history: History) -> Result<Self, Error> {
        let path = setup.dir.join(CHECKS);
        let checks = read(&path)?;
        // Derived from the key, so that it is as secret and as lasting.
        let about = [&b"checks"[..], &setup.genesis.hash().0].concat();
        Ok(Self {
            saved: checks.as_ref().map(Checks::revision),
            checks,
            path,
            history,
            member: setup.key.public_key(),
            seed: setup.key.derive(Domain::DriftSample, &about),
            sent: None,
            counted_at: Duration::ZERO,
            report: setup.report.clone(),
        })
    }

    /// Counts the time since the last call toward the trainer's rest. Returns whether there is
    /// something to do.
    pub fn poll(&mut self, now: Duration, ledger: &Ledger, has_trainer: bool) -> bool {
        let time = now.saturating_sub(std::mem::replace(&mut self.counted_at, now));
        // A host without shares starts a trainer only for its checks.
        let trains = ledger.members().by_key(&self.member).is_some_and(|own| own.is_trainer());
        let has_rested = (has_trainer || !trains)
            && self.checks.as_mut().is_some_and(|checks| checks.pass_time(time));
        has_rested || self.sent.as_ref().is_some_and(|(_, at)| now >= *at + RESEND_INTERVAL)
    }

    /// Takes the trainer's `result` and the ledger's new rounds. Precedes the participant's step,
    /// which may drop snapshots and dismisses the keys that have failed.
    pub fn observe(
        &mut self,
        ledger: &Ledger,
        result: Option<&CheckResult>,
        inventory: &mut Inventory,
        work: &mut WorkLog,
    ) {
        let Some(own) = ledger.members().by_key(&self.member) else { return };
        if self.checks.is_none() && own.grant.places > 0 {
            self.checks = Some(Checks::new(ledger));
        }
        let Some(checks) = &mut self.checks else { return };
        if let Some(result) = result
            && let Some(prize) = checks.conclude(result)
        {
            (self.report)(FederationEvent::Checked {
                volunteer: record_name(&result.span.author, &inventory.policy.names),
                round: result.end.saturating_sub(1),
                outcome: result.outcome.clone(),
                prize,
            });
            let read = |round| files::optional(self.history.dir(), || self.history.closed(round))?;
            let rounds = Vec::from_iter((result.span.first..result.end).filter_map(read));
            work.add_check(ledger, result, &rounds);
        }
        checks.observe(&self.seed, ledger, own, &inventory.snapshots);
        inventory.failed_checks = checks.failed_keys();
    }

    /// Saves the state, and gives the `planner` the check and its history. Returns the transfer to
    /// sign. Follows the participant's step.
    pub fn plan(
        &mut self,
        now: Duration,
        chain: &Chain,
        planner: &mut Planner,
    ) -> Result<Option<Payload>, Error> {
        let ledger = chain.ledger();
        let own = ledger.members().by_key(&self.member);
        let (Some(checks), Some(own)) = (&mut self.checks, own) else { return Ok(None) };
        planner.checks.current = checks.order(ledger, own, &planner.orders);
        planner.checks.has_lots = checks.updates_in_lots() > 0;
        planner.kept_rounds = checks.kept_rounds();
        let transfer = checks.transfer(ledger, own.key, |height| {
            let found = chain.first_transfer(height).ok().flatten();
            if found.is_none() {
                tracing::warn!("{BLOCKS_MISSING}");
            }
            found
        });
        self.save()?;
        let is_new = self.sent.as_ref().map(|(payload, _)| payload) != transfer.as_ref();
        if is_new
            && let Some(Payload::Transfer { to: Recipient::Account(to), amount, .. }) = &transfer
        {
            let volunteer = record_name(to, &planner.inventory.policy.names);
            (self.report)(LocalEvent::Paying { volunteer, amount: *amount }.into());
        }
        if !is_new && self.sent.as_ref().is_some_and(|(_, at)| now < *at + RESEND_INTERVAL) {
            return Ok(None);
        }
        self.sent = transfer.clone().map(|payload| (payload, now));
        Ok(transfer)
    }

    /// Forgets that a check of this key has failed, because the operator has readmitted it.
    pub fn readmit(&mut self, key: &PeerId, planner: &mut Planner) -> Result<(), Error> {
        if let Some(checks) = &mut self.checks {
            checks.readmit(key);
            planner.has_changed |= planner.inventory.failed_checks.remove(key);
        }
        self.save()
    }

    /// What the operator may see, which is nothing about the held updates.
    pub fn status(&self, ledger: &Ledger, planner: &Planner) -> Option<ChecksStatus> {
        let mut status = ChecksStatus::new(
            self.checks.as_ref()?,
            ledger,
            &self.member,
            &planner.inventory.policy.names,
        );
        status.needs_trainer = planner.checks.current.is_some();
        status.is_paying = self.sent.is_some();
        Some(status)
    }

    fn save(&mut self) -> Result<(), Error> {
        let Some(checks) = self.checks.as_ref().filter(|it| self.saved != Some(it.revision()))
        else {
            return Ok(());
        };
        write(&self.path, checks)?;
        files::keep(&self.path);
        self.saved = Some(checks.revision());
        Ok(())
    }
}

/// Writes what a successor inherits of the file `old` to `new`, unless that exists. `ledger` is the
/// old federation's.
pub fn inherit_checks(old: &Path, new: &Path, ledger: Option<&Ledger>) -> Result<(), Error> {
    match read(old)?.filter(|_| !files::exists(new)) {
        Some(checks) => write(new, &checks.into_successor(ledger)),
        None => Ok(()),
    }
}

fn read(path: &Path) -> Result<Option<Checks>, Error> {
    let checks = files::read(path)?.map(|bytes| FORMAT.parse(&bytes)).transpose();
    checks.map_err(|source| Error::Checks { path: path.to_owned(), source })
}

fn write(path: &Path, checks: &Checks) -> Result<(), Error> {
    // Serializing this type cannot fail.
    Ok(files::replace_private(path, FORMAT.to_text(checks).unwrap_or_default().as_bytes())?)
}

const FORMAT: Format = Format::json(1, &[]);
/// In the node's directory.
const CHECKS: &str = "checks.json";
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
const BLOCKS_MISSING: &str = "this node lacks the block with its account's last transfer, and \
    assumes that this was its payment to a volunteer";
