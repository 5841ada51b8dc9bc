//! Audits in the spool: the node lists the spans to replay, and the trainer or a separate auditor
//! job claims one at a time and writes its testimony, or in a dispute its move.

use std::path::{Path, PathBuf};

use neuroshard_base::files::{self, DirLock};
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{SpanId, Testimony};
use serde::de::DeserializeOwned;

use super::{AUDITS, Error, Spool, read_json, write_json};

/// An audit that no other process works on. Dropping it, or exiting, releases it.
#[derive(Debug)]
pub struct ClaimedAudit {
    /// The span to replay.
    pub order: AuditOrder,
    _lock: DirLock,
}

impl Spool {
    /// Lists the spans to replay, most urgent first.
    pub fn write_audit_orders(&self, orders: &[AuditOrder]) -> Result<(), Error> {
        write_json(&self.dir.join(ORDERS), &orders)
    }

    /// The ordered audits that have no result yet, most urgent first, whether claimed or not.
    pub fn pending_audits(&self) -> Result<Vec<AuditOrder>, Error> {
        let mut orders: Vec<AuditOrder> = self.read_orders(ORDERS)?.unwrap_or_default();
        orders.retain(|order| !matches!(self.is_done(order), Ok(true)));
        Ok(orders)
    }

    /// Claims the most urgent pending audit that `accepts` allows and no other process has claimed.
    pub fn claim_audit(
        &self,
        accepts: impl Fn(&AuditOrder) -> bool,
    ) -> Result<Option<ClaimedAudit>, Error> {
        for order in self.pending_audits()?.into_iter().filter(accepts) {
            let dir = self.order_dir(&order);
            // The node, which removes it, may be another user of a shared spool.
            files::create_dir(&dir, 0o770)?;
            let lock = match DirLock::take(&dir) {
                // The node has just withdrawn the audit.
                Err(_) if !files::exists(&dir) => continue,
                taken => taken?,
            };
            // Its previous holder may have finished since the list was read.
            if let (Ok(lock), false) = (lock, self.is_done(&order)?) {
                lock.allow_removal();
                return Ok(Some(ClaimedAudit { order, _lock: lock }));
            }
        }
        Ok(None)
    }

    /// The directory that holds those of all audits and disputes.
    pub fn audits_dir(&self) -> PathBuf {
        self.dir.join(AUDITS)
    }

    /// Where the replay for an order saves its progress.
    pub fn replay_dir(&self, order: &AuditOrder) -> PathBuf {
        self.order_dir(order).join("replay")
    }

    /// The directory of an audit or a dispute, which the node removes when that ends.
    pub fn order_dir(&self, order: &AuditOrder) -> PathBuf {
        match &order.dispute {
            Some(transcript) => self.dispute_dir(&transcript.id),
            None => self.audit_dir(&order.span),
        }
    }

    fn is_done(&self, order: &AuditOrder) -> Result<bool, Error> {
        Ok(match &order.dispute {
            Some(turn) => self.last_move(&turn.id)?.is_some_and(|it| it.after == turn.hash()),
            None => self.testimony(&order.span)?.is_some(),
        })
    }

    /// Hands the node the result of a claimed audit.
    pub fn write_testimony(&self, testimony: &Testimony) -> Result<(), Error> {
        let dir = self.audit_dir(&testimony.span);
        match write_json(&dir.join(TESTIMONY), testimony) {
            // The node removes the directory when the audit expires, which may be right now.
            Err(_) if !files::exists(&dir) => Ok(()),
            written => written,
        }
    }

    /// The result of an audit, if it is finished.
    pub fn testimony(&self, span: &SpanId) -> Result<Option<Testimony>, Error> {
        let testimony: Option<Testimony> = self.read_result(&self.audit_dir(span), TESTIMONY)?;
        Ok(testimony.filter(|testimony| testimony.span == *span))
    }

    /// Reads a file in the directory of an audit or a dispute.
    pub(super) fn read_result<T: DeserializeOwned>(
        &self,
        dir: &Path,
        name: &str,
    ) -> Result<Option<T>, Error> {
        self.refresh(&self.dir.join(AUDITS));
        // Audits come and go, so their refresh times are not remembered.
        super::touch(dir);
        read_json(&dir.join(name))
    }

    /// The results of all finished audits.
    pub fn testimonies(&self) -> Result<Vec<Testimony>, Error> {
        self.audited()?.iter().filter_map(|span| self.testimony(span).transpose()).collect()
    }

    /// Removes the locks and testimonies of the spans that `keeps` rejects.
    pub fn retain_audits(&self, keeps: impl Fn(&SpanId) -> bool) -> Result<(), Error> {
        for span in self.audited()?.iter().filter(|span| !keeps(span)) {
            // On NFS this fails while a replay holds the lock file; the next call retries.
            _ = files::remove_dir(&self.audit_dir(span));
        }
        Ok(())
    }

    /// The spans whose audit has ever been claimed.
    fn audited(&self) -> Result<Vec<SpanId>, Error> {
        Ok(self.claimed_names()?.iter().filter_map(|name| parse_span(name)).collect())
    }

    /// The names of the directories of all audits and disputes.
    pub(super) fn claimed_names(&self) -> Result<Vec<String>, Error> {
        let dir = self.dir.join(AUDITS);
        self.refresh(&dir);
        Ok(files::list_names(&dir)?)
    }

    fn audit_dir(&self, span: &SpanId) -> PathBuf {
        self.dir.join(AUDITS).join(format!("{}-{}", span.first, span.author))
    }
}

pub(super) fn parse_span(name: &str) -> Option<SpanId> {
    let (first, author) = name.split_once('-')?;
    Some(SpanId { first: first.parse().ok()?, author: author.parse().ok()? })
}

const ORDERS: &str = "audits.json";
const TESTIMONY: &str = "testimony.json";
