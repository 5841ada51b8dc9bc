//! What became of every member's work in every round, for the whole run.
//!
//! The ledger forgets a round soon after it has closed, so the node appends what it learns to
//! `work.jsonl` (`log`). A [`WorkHistory`] is the sum of those entries. Adding an entry twice
//! changes nothing, and a lost entry only makes the history claim less.

mod log;
mod model_history;
mod repair;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::path::Path;

pub(crate) use log::WorkLog;
pub use model_history::model_history_in;
use neuroshard_base::crypto::Hash;
use neuroshard_base::json_lines::LineCursor;
use neuroshard_page::RoundCell;
use neuroshard_protocol::{ModelHistory, PlaceId, Seat};
use neuroshard_train::provenance::ConvictedWork;
use serde::{Deserialize, Serialize};

use super::audits::ConvictionStatus;

/// The name of the log in a node's directory.
pub const WORK_FILE: &str = "work.jsonl";

/// The updates that have counted in the whole run, and how many of them were checked. This includes
/// the rounds that were rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkTotals {
    /// The tokens in all counted updates, including those of volunteers.
    pub tokens: u64,
    /// Those that another member has replayed with identical results, as far as this node has seen.
    pub replayed_tokens: u64,
    /// Those of private members, which nobody can replay.
    pub private_tokens: u64,
    /// Those of volunteers, which only their hosts check.
    pub volunteer_tokens: u64,
    /// The volunteers' tokens that this member has replayed as their host, with identical results.
    pub checked_tokens: u64,
    /// The updates that this node has seen counted.
    pub updates: u64,
    /// Those of them that were down-weighted. A volunteer's node never learns of any.
    pub down_weighted_updates: u64,
    /// The closed rounds that this node has not seen.
    pub missed_rounds: u64,
}

/// Whose work a row shows. Volunteers come and go by the thousand, so they share rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowOwner {
    /// This node's volunteer, whichever places it has had.
    OwnVolunteer,
    /// An invited member, whichever keys it has had.
    Member(Seat),
    /// The volunteers that have held this place.
    Place(PlaceId),
    /// The volunteers in all places beyond the first `MAX_PLACE_ROWS`.
    OtherPlaces,
}

/// A line of the log. A `row` is an index into [`WorkHistory::rows`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Entry {
    /// The first line.
    Header { version: u32, federation: Hash },
    /// Adds a row, or renames it.
    Row { row: usize, owner: RowOwner, name: String },
    /// A round has closed. `cells` has one of the [`Mark`] letters for each row.
    Round { round: u64, cells: String, counted: Counted },
    /// A rollback has cancelled the open round, and has undone the rounds from `to` on.
    Rollback { to: u64, cancelled: u64, tokens: u64 },
    /// The update that this round has counted was replayed, with an identical result.
    Replayed { row: usize, round: u64, tokens: u64 },
    /// It was down-weighted.
    DownWeighted { row: usize, round: u64 },
    /// It is false.
    False { row: usize, round: u64 },
    /// Adds a conviction, or completes it.
    Conviction(Box<ConvictionStatus>),
}

/// What one or more rounds have counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Counted {
    updates: u64,
    /// The tokens of invited members.
    tokens: u64,
    #[serde(skip_serializing_if = "is_zero")]
    private_tokens: u64,
    #[serde(skip_serializing_if = "is_zero")]
    volunteer_updates: u64,
    #[serde(skip_serializing_if = "is_zero")]
    volunteer_tokens: u64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Counted {
    fn add(&mut self, other: Self) {
        self.updates = self.updates.saturating_add(other.updates);
        self.tokens = self.tokens.saturating_add(other.tokens);
        self.private_tokens = self.private_tokens.saturating_add(other.private_tokens);
        self.volunteer_updates = self.volunteer_updates.saturating_add(other.volunteer_updates);
        self.volunteer_tokens = self.volunteer_tokens.saturating_add(other.volunteer_tokens);
    }
}

/// What is known about a row's work in one round, as a set of flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Mark(u8);

impl Mark {
    const SEEN: Self = Self(1);
    const COUNTED: Self = Self(2);
    /// The counted update was computed for the previous round.
    const LATE: Self = Self(4);
    const REPLAYED: Self = Self(8);
    const DOWN_WEIGHTED: Self = Self(16);
    const FALSE: Self = Self(32);

    const NO_SEAT_LETTER: u8 = b'.';
    const ABSENT_LETTER: u8 = b'-';
    const ON_TIME_LETTER: u8 = b'u';
    const LATE_LETTER: u8 = b'l';

    fn from_letter(letter: u8) -> Option<Self> {
        match letter {
            Self::ABSENT_LETTER => Some(Self::SEEN),
            Self::ON_TIME_LETTER => Some(Self(Self::SEEN.0 | Self::COUNTED.0)),
            Self::LATE_LETTER => Some(Self(Self::SEEN.0 | Self::COUNTED.0 | Self::LATE.0)),
            _ => None,
        }
    }

    fn has(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }

    /// A cell shows the worst that is known.
    fn cell(self) -> RoundCell {
        let ranked = [
            (Self::FALSE, RoundCell::ProvenFalse),
            (Self::DOWN_WEIGHTED, RoundCell::DownWeighted),
            (Self::REPLAYED, RoundCell::Replayed),
            (Self::COUNTED, RoundCell::Used),
            (Self::SEEN, RoundCell::Absent),
        ];
        let found = ranked.into_iter().find(|(flag, _)| self.has(*flag));
        found.map_or(RoundCell::Unknown, |(_, cell)| cell)
    }
}

/// The work of one member or place. An update belongs to the round that has counted it.
#[derive(Clone, Debug, PartialEq)]
pub struct WorkRow {
    pub owner: RowOwner,
    /// A member's last known name. Empty for volunteers.
    pub name: String,
    /// The round of the first mark.
    pub first_round: u64,
    marks: Vec<Mark>,
}

impl WorkRow {
    pub fn cells(&self) -> Vec<RoundCell> {
        self.marks.iter().map(|mark| mark.cell()).collect()
    }

    fn index(&self, round: u64) -> Option<usize> {
        let index = usize::try_from(round.checked_sub(self.first_round)?).ok()?;
        (index < self.marks.len()).then_some(index)
    }

    fn mark(&self, round: u64) -> Option<Mark> {
        Some(self.marks[self.index(round)?])
    }

    /// Appends the mark of a round that comes after all others. The rounds between stay unknown.
    fn push(&mut self, round: u64, mark: Mark) {
        let gap = (round - self.first_round).saturating_sub(self.marks.len() as u64);
        if self.marks.is_empty() || gap >= MAX_ROUNDS as u64 {
            self.marks.clear();
            self.first_round = round;
        }
        self.marks.resize((round - self.first_round) as usize, Mark::default());
        self.marks.push(mark);
        if self.marks.len() > MAX_ROUNDS {
            // Dropping many at once keeps a push cheap.
            let dropped = self.marks.len() - MAX_ROUNDS * 3 / 4;
            self.marks.drain(..dropped);
            self.first_round += dropped as u64;
        }
    }
}

/// Everything that the log says. It takes one byte for each row and round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkHistory {
    /// `None` until a header of this version has been read.
    federation: Option<Hash>,
    pub rows: Vec<WorkRow>,
    /// What the entries tell of the rollbacks, and of work that is in doubt.
    pub model: ModelHistory,
    /// Oldest first.
    convictions: Vec<ConvictionStatus>,
    /// The round after the last one that was recorded.
    next_round: u64,
    seen_rounds: u64,
    counted: Counted,
    rolled_back_tokens: u64,
    replayed_tokens: u64,
    checked_tokens: u64,
    down_weighted_updates: u64,
}

impl WorkHistory {
    /// Adds the entries that the log at `path` has after the `cursor`.
    pub fn read_new(&mut self, path: &Path, cursor: &mut LineCursor) -> io::Result<()> {
        cursor.read_new(path, |entry: Entry| _ = self.add(&entry))
    }

    /// Returns whether the entry has changed anything.
    fn add(&mut self, entry: &Entry) -> bool {
        match entry {
            Entry::Header { version: VERSION, federation } if self.federation.is_none() => {
                self.federation = Some(*federation);
                true
            }
            Entry::Header { .. } => false,
            _ if self.federation.is_none() => false,
            Entry::Row { row, owner, name } => self.add_row(*row, *owner, name),
            Entry::Round { round, cells, counted } => self.add_round(*round, cells, *counted),
            Entry::Rollback { to, cancelled, tokens } => {
                self.add_rollback(*to..*cancelled, *tokens)
            }
            Entry::Replayed { row, round, tokens } => self.add_replay(*row, *round, *tokens),
            Entry::DownWeighted { row, round } => {
                let is_new = self.set_flag(*row, *round, Mark::DOWN_WEIGHTED);
                self.down_weighted_updates += u64::from(is_new);
                is_new
            }
            Entry::False { row, round } => self.set_flag(*row, *round, Mark::FALSE),
            Entry::Conviction(conviction) => self.add_conviction(conviction),
        }
    }

    fn add_row(&mut self, index: usize, owner: RowOwner, name: &str) -> bool {
        if index == self.rows.len() && index < MAX_ROWS {
            self.rows.push(WorkRow { owner, name: name.into(), first_round: 0, marks: Vec::new() });
            return true;
        }
        let row = self.rows.get_mut(index).filter(|row| row.owner == owner && row.name != name);
        let Some(row) = row else { return false };
        row.name = name.into();
        true
    }

    fn add_round(&mut self, round: u64, cells: &str, counted: Counted) -> bool {
        if round < self.next_round || round == u64::MAX {
            return false;
        }
        if round > self.next_round {
            self.model.seen_from = round;
        }
        self.next_round = round + 1;
        self.seen_rounds += 1;
        self.counted.add(counted);
        for (row, letter) in self.rows.iter_mut().zip(cells.bytes()) {
            let Some(mark) = Mark::from_letter(letter) else { continue };
            row.push(round, mark);
            if let RowOwner::Member(seat) = row.owner
                && mark.has(Mark::COUNTED)
            {
                self.model.add_update(seat, round);
                // No update of a suspended member counts.
                self.model.reinstate(seat);
            }
        }
        true
    }

    fn add_rollback(&mut self, rounds: Range<u64>, tokens: u64) -> bool {
        if self.model.rollbacks.last().is_some_and(|last| last.end >= rounds.end) {
            return false;
        }
        self.model.rollbacks.push(rounds);
        self.rolled_back_tokens = self.rolled_back_tokens.saturating_add(tokens);
        true
    }

    fn add_replay(&mut self, row: usize, round: u64, tokens: u64) -> bool {
        if !self.set_flag(row, round, Mark::REPLAYED) {
            return false;
        }
        let total = match self.rows[row].owner {
            RowOwner::Member(_) => &mut self.replayed_tokens,
            _ => &mut self.checked_tokens,
        };
        *total = total.saturating_add(tokens);
        true
    }

    fn add_conviction(&mut self, conviction: &ConvictionStatus) -> bool {
        match self.convictions.iter_mut().find(|known| known.is_same(conviction)) {
            Some(known) if known == conviction => return false,
            Some(known) => known.clone_from(conviction),
            None => {
                self.cast_doubt(conviction);
                self.convictions.push(conviction.clone());
            }
        }
        true
    }

    /// Sets a flag of an update that this node has seen counted. Returns whether it is new.
    fn set_flag(&mut self, row: usize, round: u64, flag: Mark) -> bool {
        let Some(row) = self.rows.get_mut(row) else { return false };
        let Some(index) = row.index(round) else { return false };
        let mark = &mut row.marks[index];
        let is_new = mark.has(Mark::COUNTED) && !mark.has(flag);
        if is_new {
            mark.0 |= flag.0;
        }
        is_new
    }

    /// What each conviction has left in a model with these `rounds`.
    fn convicted_work(&self, rounds: &[Range<u64>]) -> Vec<ConvictedWork> {
        let work = |conviction: &ConvictionStatus| {
            let row = self.row(RowOwner::Member(conviction.seat));
            let marks = row.into_iter().flat_map(|row| (row.first_round..).zip(&row.marks));
            let counted = marks.filter(|(_, mark)| mark.has(Mark::COUNTED));
            let work = ConvictedWork {
                author: conviction.id,
                round: conviction.round,
                is_proven_false: conviction.proves_round_false(),
                rounds_in_model: Vec::new(),
            };
            work.with_rounds(counted.map(|(round, _)| round), rounds)
        };
        self.convictions.iter().map(work).collect()
    }

    pub fn row(&self, owner: RowOwner) -> Option<&WorkRow> {
        self.rows.iter().find(|row| row.owner == owner)
    }
}

const VERSION: u32 = 1;
/// A row keeps at most this many rounds. The totals and the convictions cover all of them.
const MAX_ROUNDS: usize = 1 << 18;
const MAX_ROWS: usize = 4096;
const MAX_PLACE_ROWS: usize = 24;
