//! Which machines the leader sends away. It remembers them only for as long as it runs.

use super::leader::{Entry, Roster, Shared};
use super::wire::{Close, Command};
use super::{MachineId, PoolEvent, lock};

impl Roster {
    /// Why the machine of `entry` must leave the pool, if it must.
    pub fn objection(&self, entry: &Entry) -> Option<String> {
        if let Some(reason) = self.banned.get(&entry.candidate.offer.identity) {
            return Some(format!("{reason}; it can join again once the leader has been restarted"));
        }
        let last = entry.recent_failures.get(MAX_FAILURES - 1)?;
        Some(format!("it has failed {MAX_FAILURES} times in a row: {last}"))
    }

    /// Refuses a machine from now on. It leaves as soon as it has no layers.
    pub fn ban(&mut self, id: MachineId, reason: &str) {
        self.banned.entry(id).or_insert_with(|| reason.to_owned());
    }
}

impl Shared {
    /// Shows `text` on all machines, this one included.
    pub fn announce(&self, roster: &Roster, text: &str) {
        (self.observer)(PoolEvent::Notice(text.to_owned()));
        for entry in &roster.machines {
            _ = entry.commands.send(Command::Notice(text.to_owned()));
        }
    }

    /// Bans a machine that has failed its probe, and puts the steps after `trained_from` in doubt.
    pub fn note_wrong_answer(&self, id: MachineId, trained_from: Option<u64>) {
        let mut roster = lock(&self.roster);
        roster.ban(id, WRONG_ANSWER);
        if let Some(step) = trained_from {
            roster.tainted_after = Some(roster.tainted_after.map_or(step, |it| it.min(step)));
            if let Some(link) = self.port.link() {
                link.close();
            }
        }
    }

    /// Dismisses the machines that must leave, once they have no layers.
    pub fn dismiss_unwanted(&self) {
        let mut roster = lock(&self.roster);
        let link = self.port.link();
        for index in 0..roster.machines.len() {
            let Some(reason) = roster.objection(&roster.machines[index]) else { continue };
            let entry = &mut roster.machines[index];
            let has_stage = link.as_ref().is_some_and(|link| link.has_stage(entry.candidate.id));
            if !has_stage && !entry.is_leaving {
                entry.is_leaving = true;
                Close::Refused.close(&entry.channel, &reason);
                let name = &entry.candidate.offer.name;
                (self.observer)(PoolEvent::Refused(format!("{name}: {reason}")));
            }
        }
    }
}

pub(super) const WRONG_ANSWER: &str =
    "hardware fault: a training step with a known answer gave other bits";
/// A machine that keeps failing must not keep the others from training.
const MAX_FAILURES: usize = 3;
