//! The trainer's last failure, for the node's status.

use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::{Error, Spool, read_json, write_json};

/// A failure of a member's trainer or auditor job that its operator should know of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainerIncident {
    pub kind: IncidentKind,
    /// The round that was open.
    pub round: u64,
    /// Unix time on the trainer's host, in seconds.
    pub time: u64,
    /// The error, with the suspected hosts and devices.
    pub text: String,
}

/// What has happened in a [`TrainerIncident`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// A hardware fault, after which work continues.
    Fault,
    /// Hardware faults have ended the process.
    RecurringFault,
    /// A reproducible NaN or infinity has ended the process.
    NonFinite,
}

impl TrainerIncident {
    /// An incident that has just happened.
    pub fn new(kind: IncidentKind, round: u64, text: String) -> Self {
        Self { kind, round, time: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()), text }
    }
}

impl Spool {
    /// Replaces the last incident.
    pub fn write_incident(&self, incident: &TrainerIncident) -> Result<(), Error> {
        write_json(&self.dir.join(INCIDENT), incident)
    }

    /// The last incident, if there is one and it can be read.
    pub fn incident(&self) -> Option<TrainerIncident> {
        read_json(&self.dir.join(INCIDENT)).ok()?
    }
}

const INCIDENT: &str = "incident.json";
