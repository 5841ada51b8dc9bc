//! Events that happen all the time. Each kind is told ever more rarely, as one line for all that
//! have happened since, so that neither 64 members nor a month fill the screen.

use std::collections::BTreeSet;

use neuroshard_node::node::{AuditEvent, NodeStatus};

use super::{describe_rounds, join_names};
use crate::cli::terminal::ScreenLine;

pub(super) struct Routine {
    /// The first round whose outer step has not been looked at.
    next_round: u64,
    /// One for each of [`KINDS`].
    digests: [EventDigest; KINDS.len()],
}

#[derive(Clone, Copy)]
enum Kind {
    Replayed,
    Expired,
    DownWeighted,
    Refused,
}

/// The untold events of one kind.
#[derive(Default)]
struct EventDigest {
    count: u64,
    /// The members that they are about.
    names: BTreeSet<String>,
    first_round: u64,
    last_round: u64,
    /// The last of them in words.
    last: String,
    /// The pause after the last line, and the Unix time at which it ends.
    pause_seconds: u64,
    due: u64,
}

impl Routine {
    pub fn new(past: &NodeStatus) -> Self {
        let stepped = past.rounds.iter().rfind(|done| done.outer_state.is_some());
        Self { next_round: stepped.map_or(0, |done| done.round + 1), digests: Default::default() }
    }

    /// A node finds the outliers of a round only when it computes the outer step, which can be
    /// several rounds later.
    pub fn note_rounds(&mut self, status: &NodeStatus) {
        let first = self.next_round;
        let stepped = status.rounds.iter().filter(|done| done.outer_state.is_some());
        for done in stepped.filter(|done| done.round >= first) {
            let round = done.round;
            self.next_round = round + 1;
            for name in done.down_weighted.iter().map(|id| status.name(id)) {
                let text = format!(
                    "{name}'s update in round {round} was an outlier, and was down-weighted"
                );
                self.digests[Kind::DownWeighted as usize].add(name, round, text);
            }
            for (id, why) in &done.refused {
                let name = status.name(id);
                let text = format!("{name}'s update in round {round} was refused: {why}");
                self.digests[Kind::Refused as usize].add(name, round, text);
            }
        }
    }

    pub fn note_audit(&mut self, event: &AuditEvent, status: &NodeStatus) {
        match event {
            AuditEvent::Attested { span, end, auditor } => {
                let author = status.name(&span.author);
                let rounds = describe_rounds(span.first, end.saturating_sub(1));
                let text =
                    format!("{} replayed {author}'s {rounds}: identical", status.name(auditor));
                self.digests[Kind::Replayed as usize].add(author, span.first, text);
            }
            AuditEvent::Expired { span, auditor } => {
                let auditor = status.name(auditor);
                let author = status.name(&span.author);
                let text = format!("{auditor} did not replay {author}'s work in time");
                self.digests[Kind::Expired as usize].add(auditor, span.first, text);
            }
            _ => {}
        }
    }

    /// A line for each kind whose pause is over.
    pub fn take_due(&mut self, now: u64) -> Vec<ScreenLine> {
        let mut lines = Vec::new();
        for (kind, digest) in KINDS.into_iter().zip(&mut self.digests) {
            if now >= digest.due
                && let Some(line) = digest.take(kind)
            {
                digest.pause_seconds =
                    (2 * digest.pause_seconds).clamp(FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS);
                digest.due = now + digest.pause_seconds;
                lines.push(line);
            }
        }
        lines
    }

    /// A line for each kind that has untold events.
    pub fn take_all(&mut self) -> Vec<ScreenLine> {
        let digests = KINDS.into_iter().zip(&mut self.digests);
        digests.filter_map(|(kind, digest)| digest.take(kind)).collect()
    }
}

impl EventDigest {
    fn add(&mut self, name: String, round: u64, text: String) {
        if self.count == 0 {
            self.first_round = round;
        }
        self.count += 1;
        self.last_round = round;
        self.names.insert(name);
        self.last = text;
    }

    fn take(&mut self, kind: Kind) -> Option<ScreenLine> {
        let count = std::mem::take(&mut self.count);
        let names = join_names(std::mem::take(&mut self.names));
        let rounds = describe_rounds(self.first_round, self.last_round);
        let text = match (count, kind) {
            (0, _) => return None,
            (1, _) => self.last.clone(),
            (_, Kind::Replayed) => format!("{count} replays of the work of {names}: all identical"),
            (_, Kind::Expired) => format!("{count} replays by {names} were not done in time"),
            (_, Kind::DownWeighted) => format!(
                "{count} updates from {names} in {rounds} were outliers, and were down-weighted"
            ),
            (_, Kind::Refused) => {
                format!("{count} updates from {names} in {rounds} were refused. {}", self.last)
            }
        };
        Some(match kind {
            Kind::Replayed => ScreenLine::good(text),
            _ => ScreenLine::warning(text),
        })
    }
}

const KINDS: [Kind; 4] = [Kind::Replayed, Kind::Expired, Kind::DownWeighted, Kind::Refused];
const FIRST_PAUSE_SECONDS: u64 = 10;
const MAX_PAUSE_SECONDS: u64 = 6 * 3600;
