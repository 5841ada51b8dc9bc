//! A host's check of a volunteer in the spool. The node orders one at a time, and the trainer or an
//! auditor job claims it, and reports the time that it has spent and in the end the outcome.

use std::path::PathBuf;
use std::time::Duration;

use neuroshard_base::files::{self, DirLock};
use neuroshard_protocol::SpanId;
use neuroshard_protocol::participant::{AuditOrder, CheckOutcome, CheckResult};
use serde::{Deserialize, Serialize};

use super::{AUDITS, Error, Spool, write_json};

/// What a host's node asks of its trainer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOrders {
    /// The update to check, as the span up to it.
    pub current: Option<AuditOrder>,
    /// Whether a lot has no result yet. After the last round, a trainer waits for that check.
    pub has_lots: bool,
}

/// What all trainers together have done for a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckProgress {
    pub span: SpanId,
    pub end: u64,
    /// The time in all attempts.
    pub time: Duration,
    /// The attempts that have failed for a local reason.
    pub failures: u32,
    pub outcome: Option<CheckOutcome>,
}

/// A check that no other process works on. Dropping it, or exiting, releases it.
#[derive(Debug)]
pub struct ClaimedCheck {
    pub order: AuditOrder,
    pub progress: CheckProgress,
    _lock: DirLock,
}

impl CheckProgress {
    /// Whether this is about the check in `order`, whose snapshot may change.
    pub fn belongs_to(&self, order: &AuditOrder) -> bool {
        (self.span, self.end) == (order.span, order.end)
    }
}

impl Spool {
    pub fn write_check_orders(&self, orders: &CheckOrders) -> Result<(), Error> {
        write_json(&self.dir.join(ORDERS), orders)
    }

    /// The node's last word on checks.
    pub fn check_orders(&self) -> Result<CheckOrders, Error> {
        Ok(self.read_orders(ORDERS)?.unwrap_or_default())
    }

    /// The ordered check if it has no outcome yet, whether claimed or not.
    pub fn pending_check(&self) -> Result<Option<AuditOrder>, Error> {
        let Some(order) = self.check_orders()?.current else {
            return Ok(None);
        };
        Ok(self.progress_of(&order)?.outcome.is_none().then_some(order))
    }

    /// Claims the pending check, unless another process has.
    pub fn claim_check(&self) -> Result<Option<ClaimedCheck>, Error> {
        let Some(order) = self.pending_check()? else { return Ok(None) };
        files::create_dir(&self.check_dir(), 0o770)?;
        let Ok(lock) = DirLock::take(&self.check_dir())? else { return Ok(None) };
        // Its previous holder may have finished since the order was read.
        let progress = self.progress_of(&order)?;
        Ok(progress.outcome.is_none().then_some(ClaimedCheck { order, progress, _lock: lock }))
    }

    /// Saves the progress of a claimed check. With an outcome, that hands it to the node.
    pub fn write_check_progress(&self, progress: &CheckProgress) -> Result<(), Error> {
        write_json(&self.check_dir().join(PROGRESS), progress)
    }

    /// The result of the last check that a trainer has worked on, if that is finished.
    pub fn check_result(&self) -> Result<Option<CheckResult>, Error> {
        Ok(self.check_progress()?.and_then(|CheckProgress { span, end, time, outcome, .. }| {
            Some(CheckResult { span, end, outcome: outcome?, time })
        }))
    }

    /// Where the replay for a check saves its progress.
    pub fn check_replay_dir(&self) -> PathBuf {
        self.check_dir().join("replay")
    }

    fn progress_of(&self, order: &AuditOrder) -> Result<CheckProgress, Error> {
        let AuditOrder { span, end, .. } = *order;
        let new = CheckProgress { span, end, time: Duration::ZERO, failures: 0, outcome: None };
        Ok(self.check_progress()?.filter(|it| it.belongs_to(order)).unwrap_or(new))
    }

    fn check_progress(&self) -> Result<Option<CheckProgress>, Error> {
        self.read_result(&self.check_dir(), PROGRESS)
    }

    /// All checks use the same directory, in turn.
    fn check_dir(&self) -> PathBuf {
        self.dir.join(AUDITS).join("check")
    }
}

const ORDERS: &str = "check.json";
const PROGRESS: &str = "progress.json";
