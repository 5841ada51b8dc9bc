//! Which machines the leader sends away.

use super::leader::{Entry, Roster, Shared};
use super::reliability::MAX_FAILURES;
use super::wire::{Close, Command};
use super::{MachineId, PoolEvent, Removal, lock};

impl Roster {
    /// Why the machine of `entry` must leave the pool, if it must.
    pub fn objection(&self, entry: &Entry) -> Option<String> {
        self.access.refusal(entry.candidate.offer.identity).or_else(|| {
            let last = entry.recent_failures.get(MAX_FAILURES as usize - 1)?;
            Some(format!("it has failed {MAX_FAILURES} times in a row: {last}"))
        })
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

    /// Refuses a machine from now on. It leaves as soon as it has no layers.
    pub fn ban(&self, roster: &mut Roster, id: MachineId, name: &str, reason: &str) {
        if id == MachineId::LEADER {
            roster.own_fault.get_or_insert_with(|| reason.to_owned());
        } else if roster.access.remove(id, Removal { name: name.into(), reason: reason.into() }) {
            let text = format!("{name} is removed, so new machines need the new invitation");
            (self.observer)(PoolEvent::Notice(text));
        }
    }

    /// Bans a machine that has failed its probe, and puts the steps after `trained_from` in doubt.
    pub fn note_wrong_answer(&self, id: MachineId, name: &str, trained_from: Option<u64>) {
        let mut roster = lock(&self.roster);
        self.ban(&mut roster, id, name, WRONG_ANSWER);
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
