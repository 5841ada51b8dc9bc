//! Tells people what happens in a federation, from the successive statuses of a node.
//!
//! `demo`, `federation start` and `join` share it. The [`Narrator`] is pure: statuses go in, and
//! lines come out. A [`Narration`] runs it beside a member.

mod disputes;
mod members;
mod narration;
mod routine;
mod samples;
mod states;
mod status_parts;
#[cfg(test)]
mod tests;

use disputes::DisputeStory;
use members::MemberWatch;
pub use narration::{Narration, show_log_line};
use neuroshard_node::node::{AuditEvent, AuditSequence, NodeStatus, StartCommands};
use routine::Routine;
pub use samples::ShownSamples;
use states::StateWatch;

use crate::cli::terminal::{ScreenLine, count};

/// Who reads the terminal. This decides which of the node's own troubles matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// The operator of a member, whose node and trainer run in this process.
    Member,
    /// The same, if only the node does.
    Node,
    /// The same, if only the trainer or an auditor job does.
    Trainer,
    /// Somebody who does not operate the node: the demo's user, or a volunteer.
    Onlooker,
}

/// Remembers what has been told. The statuses may come from different nodes of one federation.
pub struct Narrator {
    /// The last event of the audit log that it has dealt with.
    sequence: AuditSequence,
    /// The first training loss that it has seen.
    first_loss: Option<f64>,
    routine: Routine,
    disputes: DisputeStory,
    members: MemberWatch,
    states: StateWatch,
}

impl Narrator {
    /// Begins after all that has happened by the status `past`.
    pub fn new(past: &NodeStatus, listener: Listener, commands: StartCommands) -> Self {
        Self {
            sequence: past.audits.log.last().map(|entry| entry.sequence).unwrap_or_default(),
            first_loss: first_loss(past),
            routine: Routine::new(past),
            disputes: DisputeStory::new(past),
            members: MemberWatch::new(past),
            states: StateWatch::new(listener, commands),
        }
    }

    /// The lines for what is new in `status`. `now` is the Unix time on the node's host.
    pub fn follow(&mut self, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        self.first_loss = self.first_loss.or_else(|| first_loss(status));
        self.routine.note_rounds(status);
        let mut lines = self.follow_audits(status, now);
        let mut others = self.states.follow(status, now);
        others.extend(self.members.follow(status, now));
        if !self.disputes.is_unfolding(now) {
            others.extend(self.routine.take_due(now));
        }
        if !others.is_empty() {
            self.disputes.interrupt();
        }
        lines.extend(others);
        lines
    }

    fn follow_audits(&mut self, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        let mut lines = Vec::new();
        for entry in &status.audits.log {
            if entry.sequence <= self.sequence {
                continue;
            }
            if disputes::awaits_proof(entry, status, now) {
                return lines;
            }
            self.sequence = entry.sequence;
            if entry.event.is_routine() {
                self.routine.note_audit(&entry.event, status);
                continue;
            }
            // What has led up to a dispute comes before it.
            if matches!(entry.event, AuditEvent::Challenged { .. }) && self.disputes.is_idle() {
                lines.extend(self.routine.take_all());
            }
            lines.extend(self.disputes.tell(&entry.event, status, now));
        }
        lines.extend(self.disputes.catch_up(status));
        lines
    }

    /// How far the run has come.
    pub fn results(&self, status: &NodeStatus) -> Vec<ScreenLine> {
        let loss = self.losses(status).map(|(first, last)| format!("{first:.2} → {last:.2}"));
        let progress = ScreenLine::field("progress", status.progress_text());
        [progress].into_iter().chain(loss.map(|loss| ScreenLine::field("loss", loss))).collect()
    }

    /// The training loss when it began to watch, and now.
    pub fn losses(&self, status: &NodeStatus) -> Option<(f64, f64)> {
        self.first_loss.zip(status.rounds.iter().rev().find_map(|round| round.loss))
    }
}

/// The disputes that have no verdict yet, and the replays that have no result.
pub fn open_matters(status: &NodeStatus) -> Vec<ScreenLine> {
    let mut lines = Vec::new();
    for audit in status.audits.open.iter().filter(|audit| !audit.disputes.is_empty()) {
        let challengers = audit.disputes.iter().map(|dispute| status.name(&dispute.challenger));
        lines.push(ScreenLine::warning(format!(
            "Still open: {}'s work in {} is disputed by {}, and there is no verdict yet",
            status.name(&audit.span.author),
            describe_rounds(audit.span.first, audit.end.saturating_sub(1)),
            join_names(challengers)
        )));
    }
    let replays: usize = status.audits.open.iter().map(|audit| audit.replaying.len()).sum();
    if replays > 0 {
        let replays = count(replays as u64, "replay");
        lines.push(ScreenLine::note(format!("Still open: {replays} of recent work")));
    }
    lines
}

fn first_loss(status: &NodeStatus) -> Option<f64> {
    status.rounds.iter().find_map(|round| round.loss)
}

/// Such as `round 2` or `rounds 2-5`.
fn describe_rounds(first: u64, last: u64) -> String {
    if first < last { format!("rounds {first}-{last}") } else { format!("round {first}") }
}

/// Such as `anna, ben and clara`, or `anna, ben, clara and 9 others`.
pub fn join_names(names: impl IntoIterator<Item = String>) -> String {
    let mut names = Vec::from_iter(names);
    let last = match names.len() {
        0 => return "nobody".to_owned(),
        1 => return names.remove(0),
        all if all <= MAX_NAMES => names.remove(all - 1),
        _ => format!("{} others", names.split_off(MAX_NAMES - 1).len()),
    };
    format!("{} and {last}", names.join(", "))
}

const MAX_NAMES: usize = 4;
