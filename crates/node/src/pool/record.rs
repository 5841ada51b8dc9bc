//! What the leader remembers of a machine, across restarts of either. Times are Unix seconds.

use std::fmt;
use std::ops::Range;

use neuroshard_base::plot::format_duration;
use serde::{Deserialize, Serialize};

/// Identifies a machine across its restarts. Machines trust each other, so it is not authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineId(pub u32);

/// How a machine has disturbed its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// It crashed, stalled or left while it had layers.
    Dropout,
    /// A local error, or corrupted memory. These are always detected, so a retry is safe.
    Failure,
    /// A wrong result. Only samples are checked, so others may have passed.
    Miscomputation,
}

/// The health of one machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineRecord {
    pub name: String,
    pub is_connected: bool,
    /// Incidents since its last long period without one.
    pub incidents: u32,
    /// The description of the last one.
    pub last_incident: Option<String>,
    /// Until then, it gets layers only if the model does not fit without it.
    pub quarantined_until: u64,
    /// Why it is refused, until an operator readmits it.
    pub exclusion: Option<String>,
    /// How many times as slow it is as at its best, if that is significant.
    pub slowdown: Option<f64>,
    /// The step of its last backup, or why that has failed.
    pub backup: Option<Result<u64, String>>,
    /// The step of the last backup that it was asked for.
    pub(super) requested_backup: u64,
    /// The steps whose backups it has yet to delete.
    pub(super) tainted_backups: Option<Range<u64>>,
    /// Incidents other than dropouts since the pool last made progress.
    pub(super) failures: u32,
    pub(super) fails_probe: bool,
    /// The slowdown in its last probe, and the same relative to the other machines.
    #[serde(skip)]
    pub(super) last_probe: Option<(f64, f64)>,
    miscomputations: u32,
    times_slow: u32,
    slow_until: u64,
}

impl MachineId {
    /// That of the leader.
    pub const LEADER: Self = Self(0);
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl MachineRecord {
    /// Whether and how the machine may be used at the time `now`, in words.
    pub fn standing(&self, now: u64) -> String {
        match (&self.exclusion, self.quarantined_until.saturating_sub(now)) {
            (Some(reason), _) => format!("excluded: {reason}"),
            (None, 0) => "available".into(),
            (None, left) => format!("quarantined for {}", format_duration(left as f64)),
        }
    }

    pub(super) fn is_usable(&self) -> bool {
        self.exclusion.is_none() && !self.fails_probe && self.failures < MAX_FAILURES
    }

    /// Why it must leave the pool, if it must.
    pub(super) fn objection(&self) -> Option<String> {
        let last = self.last_incident.as_ref().filter(|_| self.failures >= MAX_FAILURES);
        let failing =
            last.map(|last| format!("it has failed {MAX_FAILURES} times in a row: {last}"));
        self.exclusion.clone().or(failing)
    }

    pub(super) fn add_incident(&mut self, incident: Incident, description: &str, now: u64) {
        let quiet_s = now.saturating_sub(self.quarantined_until);
        if quiet_s > FORGET_INCIDENTS_S {
            self.incidents = 0;
        }
        if quiet_s > FORGET_MISCOMPUTATIONS_S {
            self.miscomputations = 0;
        }
        self.incidents = self.incidents.saturating_add(1);
        self.last_incident = Some(description.to_owned());
        let until = now
            + match (incident, self.incidents) {
                // One reboot is not flapping.
                (Incident::Dropout, 1) => 0,
                (Incident::Dropout, count) => back_off_s(count - 2),
                (_, count) => back_off_s(count.saturating_add(2)),
            };
        self.quarantined_until = self.quarantined_until.max(until);
        if incident != Incident::Dropout {
            self.failures = self.failures.saturating_add(1);
        }
        if incident == Incident::Miscomputation {
            self.miscomputations = self.miscomputations.saturating_add(1);
            if self.miscomputations >= MAX_MISCOMPUTATIONS {
                self.exclusion = Some(format!("it has miscomputed {MAX_MISCOMPUTATIONS} times"));
            }
        }
    }

    /// Takes a probe's `slowdown`, of which `common` affects all machines. It takes two probes in a
    /// row to change the speed.
    pub(super) fn add_probe(&mut self, slowdown: f64, common: f64, now: u64) {
        let factor = slowdown / common;
        let Some((_, previous)) = self.last_probe.replace((slowdown, factor)) else { return };
        let known = self.slowdown.unwrap_or(1.0);
        let least = factor.min(previous);
        let most = factor.max(previous);
        if least >= MIN_SLOWDOWN * known {
            self.slow_down(least, now);
        } else if now >= self.slow_until && most < known.sqrt() {
            self.slowdown = (most >= MIN_SLOWDOWN).then_some(most);
        }
    }

    /// The factor holds for longer each time, because a machine may be slow only under load.
    pub(super) fn slow_down(&mut self, factor: f64, now: u64) {
        if now.saturating_sub(self.slow_until) > FORGET_INCIDENTS_S {
            self.times_slow = 0;
        }
        self.slowdown = Some(factor.max(self.slowdown.unwrap_or(1.0)));
        self.slow_until = now + back_off_s(self.times_slow);
        self.times_slow = self.times_slow.saturating_add(1);
    }

    /// Forgets all but its name and its backups.
    pub(super) fn readmit(&mut self) {
        let Self { name, backup, requested_backup, tainted_backups, .. } = std::mem::take(self);
        *self = Self { name, backup, requested_backup, tainted_backups, ..Self::default() };
    }
}

/// From a minute to about an hour.
fn back_off_s(doublings: u32) -> u64 {
    60 << doublings.min(6)
}

/// Probes are short, so a smaller factor may be noise.
pub(super) const MIN_SLOWDOWN: f64 = 3.0;
const MAX_FAILURES: u32 = 10;
const MAX_MISCOMPUTATIONS: u32 = 3;
const FORGET_INCIDENTS_S: u64 = 3600;
const FORGET_MISCOMPUTATIONS_S: u64 = 7 * 86_400;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantines_double_and_are_forgotten() {
        let mut record = MachineRecord::default();
        let lengths = [0, 10, 80, 300, 9000].map(|now| {
            record.add_incident(Incident::Dropout, "gone", now);
            record.quarantined_until - now
        });
        assert_eq!(lengths, [0, 60, 120, 240, 0]);
        record.add_incident(Incident::Failure, "a bit flip", 9001);
        let until = record.quarantined_until;
        record.add_incident(Incident::Dropout, "restarted", 9002);
        assert_eq!(record.quarantined_until, until);
    }

    #[test]
    fn retries_are_bounded_except_after_dropouts() {
        let limit = |incident| {
            let mut record = MachineRecord::default();
            (1..100).find(|&now| {
                record.add_incident(incident, "it broke", now);
                record.objection().is_some()
            })
        };
        let incidents = [Incident::Dropout, Incident::Failure, Incident::Miscomputation];
        assert_eq!(incidents.map(limit), [None, Some(10), Some(3)]);
    }

    #[test]
    fn only_a_lasting_slowdown_of_one_machine_counts() {
        let mut record = MachineRecord::default();
        let mut after = |slowdowns: &[f64], common, now| {
            for &slowdown in slowdowns {
                record.add_probe(slowdown, common, now);
            }
            record.slowdown
        };
        assert_eq!(after(&[1.0, 50.0, 1.0], 1.0, 0), None);
        assert_eq!(after(&[8.0, 8.0], 6.0, 0), None);
        assert_eq!(after(&[9.0, 8.0], 1.0, 0), Some(8.0));
        assert_eq!(after(&[1.1, 1.1], 1.0, 30), Some(8.0));
        assert_eq!(after(&[1.1], 1.0, 60), None);
    }
}
