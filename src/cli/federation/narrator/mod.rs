//! Shows a federation to people: the events of a node, its status line, and its results.
//!
//! `demo`, `federation start` and `join` share it. An [`EventView`] prints events, which a
//! [`Narrator`] takes from the status of a node in another process. A [`Narration`] keeps the
//! status line beside a running member.

mod narration;
mod samples;
mod status_parts;
#[cfg(test)]
mod tests;
mod view;

pub use narration::Narration;
use neuroshard_base::crypto::PeerId;
use neuroshard_node::{EventRecord, NodeStatus, describe_rounds};
pub use samples::ShownSamples;
pub use view::EventView;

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
    /// Somebody who does not operate the node, such as a volunteer's owner.
    Onlooker,
    /// The demo's user, who gets the same story on a terminal and in a pipe.
    Audience,
}

/// Follows a node's status. The statuses may come from different nodes of one federation.
pub struct Narrator {
    cursor: EventCursor,
    view: EventView,
    /// The first training loss that it has seen.
    first_loss: Option<f64>,
}

/// How far the events in a status have been read.
struct EventCursor {
    /// The node, its last event, and the height of its ledger.
    member: PeerId,
    sequence: u64,
    height: u64,
    /// The events before this block have come from another node.
    first_block: u64,
}

impl EventCursor {
    fn after(status: &NodeStatus) -> Self {
        let sequence = status.events.last().map_or(0, |last| last.sequence);
        Self { member: status.member, sequence, height: status.height, first_block: 0 }
    }

    /// The events that are new.
    fn take<'a>(&mut self, status: &'a NodeStatus) -> Vec<&'a EventRecord> {
        let mut next = Self { first_block: self.first_block, ..Self::after(status) };
        // A node that has lost its status numbers its events anew, as another node does.
        if next.member != self.member || next.sequence < self.sequence {
            next.first_block = next.first_block.max(self.height.saturating_add(1));
            self.sequence = 0;
        }
        let is_new =
            |it: &&EventRecord| it.sequence > self.sequence && it.block >= next.first_block;
        let new = status.events.iter().filter(is_new).collect();
        *self = next;
        new
    }
}

impl Narrator {
    /// Begins after all that has happened by the status `past`.
    pub fn new(past: &NodeStatus, listener: Listener) -> Self {
        let cursor = EventCursor::after(past);
        Self { cursor, view: EventView::new(listener), first_loss: first_loss(past) }
    }

    /// Prints the events that are new in `status`.
    pub fn follow(&mut self, status: &NodeStatus) {
        self.note_losses(status);
        for record in self.cursor.take(status) {
            self.view.tell(&record.event);
        }
    }

    fn note_losses(&mut self, status: &NodeStatus) {
        self.first_loss = self.first_loss.or_else(|| first_loss(status));
    }

    /// How far the run has come.
    pub fn results(&self, status: &NodeStatus) -> Vec<ScreenLine> {
        let mut lines = vec![ScreenLine::field("progress", status.progress_text())];
        if let Some((first, last)) = self.losses(status) {
            lines.push(ScreenLine::field("loss", format!("{first:.2} → {last:.2} in training")));
        }
        lines.push(ScreenLine::field("checked", status.replayed_text()));
        lines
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
