//! Audits in the spool: the node writes what to replay, and the trainer writes its finding.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Error, Spool};
use crate::crypto::{Hash, PeerId};
use crate::diloco::StepAssignment;
use crate::files;
use crate::protocol::{AuditFinding, Receipt};

/// What a trainer needs to replay another member's update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditOrder {
    /// The audited member.
    pub member: PeerId,
    /// Its display name.
    pub name: String,
    /// Whether another member disputes the update, so that all members audit it.
    pub is_disputed: bool,
    /// What the member claims.
    pub receipt: Receipt,
    /// The state from which the member started, or `None` for the agreed weights alone.
    pub before: Option<StateBefore>,
    /// Which data the member reads, by round.
    pub assignments: BTreeMap<u64, StepAssignment>,
    /// The exchanges after which the model has grown, ascending.
    pub growths: Vec<u64>,
}

/// The state of a member after its last update. Its files are in the directory of the audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateBefore {
    /// The exchange of that update.
    pub exchange: u64,
    /// Its hash, from the receipt of that update.
    pub hash: Hash,
    /// Whether that update counted.
    pub is_counted: bool,
}

impl Spool {
    /// The directory for the audit of the update with this receipt.
    fn audit(&self, receipt: Hash) -> PathBuf {
        self.audits().join(receipt.to_string())
    }

    /// The directory in which an audit finds the state with which the member began.
    pub fn audited_state(&self, receipt: Hash) -> PathBuf {
        self.audit(receipt).join(STATE)
    }

    /// Asks the trainer for an audit.
    pub fn write_order(&self, receipt: Hash, order: &AuditOrder) -> Result<(), Error> {
        let dir = self.audit(receipt);
        files::create_dir(&dir, 0o700)?;
        let text = serde_json::to_vec_pretty(order).unwrap_or_default();
        Ok(files::replace(&dir.join(ORDER), &text)?)
    }

    /// The audit that the trainer should do next: that of the oldest update.
    pub fn next_order(&self) -> Result<Option<(Hash, AuditOrder)>, Error> {
        let mut next: Option<(Hash, AuditOrder)> = None;
        for receipt in self.audited()? {
            let dir = self.audit(receipt);
            let Some(text) = files::read(&dir.join(ORDER))?.filter(|_| !dir.join(FINDING).exists())
            else {
                continue;
            };
            let Ok(order) = serde_json::from_slice::<AuditOrder>(&text) else { continue };
            let exchange = |order: &AuditOrder| order.receipt.exchange;
            if next.as_ref().is_none_or(|(_, other)| exchange(&order) < exchange(other)) {
                next = Some((receipt, order));
            }
        }
        Ok(next)
    }

    /// The updates for whose audits there are directories.
    pub fn audited(&self) -> Result<Vec<Hash>, Error> {
        let dir = self.audits();
        self.refresh(&dir);
        Ok(files::list_names(&dir)?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Reports the trainer's finding to the node. `None` means that it could not replay the update.
    pub fn write_finding(&self, receipt: Hash, finding: Option<AuditFinding>) -> Result<(), Error> {
        let dir = self.audit(receipt);
        let text = serde_json::to_vec(&finding).unwrap_or_default();
        match files::replace(&dir.join(FINDING), &text) {
            // The node removes the directory when the audit expires, which may be right now.
            Err(_) if !dir.exists() => Ok(()),
            written => Ok(written?),
        }
    }

    /// What the trainer has found, if it is done.
    pub fn finding(&self, receipt: Hash) -> Result<Option<Option<AuditFinding>>, Error> {
        let text = files::read(&self.audit(receipt).join(FINDING))?;
        Ok(text.map(|text| serde_json::from_slice(&text).unwrap_or_default()))
    }

    /// Removes what belongs to an audit.
    pub fn remove_audit(&self, receipt: Hash) -> Result<(), Error> {
        let dir = self.audit(receipt);
        if dir.exists() { Ok(files::remove_dir(&dir)?) } else { Ok(()) }
    }
}

const STATE: &str = "state";
const ORDER: &str = "order.json";
const FINDING: &str = "finding.json";
