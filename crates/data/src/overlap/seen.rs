//! What a model has read of a text that it is scored on, and how `data.seen` states that.

use std::fmt::Write;
use std::ops::Range;

use neuroshard_base::crypto::Hash;

use crate::{Config, MASKED};

/// The part of a scored text that a model has been trained on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// The tokens at these positions, which are left out. They are in order.
    Passages(Vec<Range<u64>>),
    /// So much that all is scored, as trained text.
    Most,
    /// Some of its files, in a text that cannot be searched. It gets no held-out loss.
    Files,
}

/// The result of the search for one text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenText {
    pub overlap: Overlap,
    /// Whether all of the model's training text has been searched.
    pub is_checked: bool,
}

impl Overlap {
    /// The tokens that are left out.
    pub fn tokens(&self) -> u64 {
        if let Self::Passages(passages) = self { count(passages) } else { 0 }
    }

    /// Masks what is left out of a `sequence` that begins at position `start`. Returns how many
    /// targets that removes.
    pub(crate) fn mask(&self, start: u64, sequence: &mut [u32]) -> u64 {
        let Self::Passages(passages) = self else { return 0 };
        let end = start + sequence.len() as u64;
        let later = &passages[passages.partition_point(|it| it.end <= start)..];
        let mut removed = 0;
        for passage in later.iter().take_while(|it| it.start < end) {
            for position in passage.start.max(start + 1)..passage.end.min(end) {
                let token = &mut sequence[(position - start) as usize];
                removed += u64::from(*token & MASKED == 0);
                *token |= MASKED;
            }
        }
        removed
    }
}

impl SeenText {
    /// Nothing has been trained on.
    pub const NOTHING: Self = Self { overlap: Overlap::Passages(Vec::new()), is_checked: true };
    /// The hashes of files are all that is known.
    pub const FILES: Self = Self { overlap: Overlap::Files, is_checked: false };

    /// With what an `earlier` search of the same tokens has found.
    #[must_use]
    pub fn with(self, earlier: &Self) -> Self {
        let overlap = match (self.overlap, &earlier.overlap) {
            (Overlap::Passages(own), Overlap::Passages(more)) => {
                Overlap::Passages(join(own.into_iter().chain(more.iter().cloned()), 0))
            }
            (Overlap::Passages(_), more) => more.clone(),
            (own, _) => own,
        };
        Self { overlap, ..self }
    }

    /// What follows the text's hash in `data.seen`. A passage is `GAP+LENGTH`.
    fn to_text(&self) -> String {
        let mut text = String::new();
        match &self.overlap {
            Overlap::Files => return text,
            Overlap::Most => text += TRAINED,
            Overlap::Passages(passages) => {
                text += HELD_OUT;
                let mut passages = passages.clone();
                // A config file has a limit.
                for gap in (0..u64::BITS - 1).map(|bits| 1 << bits) {
                    if passages.len() > MAX_STORED_PASSAGES {
                        passages = join(passages, gap);
                    }
                }
                let mut end = 0;
                for passage in passages {
                    _ = write!(text, " {}+{}", passage.start - end, passage.end - passage.start);
                    end = passage.end;
                }
            }
        }
        text + if self.is_checked { "" } else { NOT_CHECKED }
    }

    fn parse(text: &str) -> Option<Self> {
        let is_checked = !text.ends_with(NOT_CHECKED);
        let text = text.strip_suffix(NOT_CHECKED).unwrap_or(text);
        if text == TRAINED {
            return Some(Self { overlap: Overlap::Most, is_checked });
        }
        let mut passages = Vec::new();
        let mut end = 0_u64;
        for passage in text.strip_prefix(HELD_OUT)?.split_whitespace() {
            let (gap, length) = passage.split_once('+')?;
            let start = end.checked_add(gap.parse().ok()?)?;
            end = start.checked_add(length.parse().ok()?)?;
            passages.push(start..end);
        }
        Some(Self { overlap: Overlap::Passages(passages), is_checked })
    }
}

impl Config {
    /// What `data.seen` says of the dataset or the task with this `hash`.
    pub fn seen_text(&self, hash: Hash) -> Option<SeenText> {
        let hash = hash.to_string();
        let text = self.seen.iter().find_map(|entry| entry.strip_prefix(&hash))?;
        Some(SeenText::parse(text).unwrap_or(SeenText::FILES))
    }

    /// Replaces that.
    pub fn set_seen_text(&mut self, hash: Hash, seen: &SeenText) {
        let hash = hash.to_string();
        self.seen.retain(|entry| !entry.starts_with(&hash));
        self.seen.insert(hash + &seen.to_text());
    }

    /// Forgets the results of searches, which hold for one model and one sample.
    pub fn forget_passages(&mut self) {
        self.seen.retain(|entry| !entry.contains(' '));
    }

    /// Whether any of its texts has been searched for.
    pub fn has_passages(&self) -> bool {
        self.seen.iter().any(|entry| entry.contains(' '))
    }
}

/// Sorts `ranges`, and joins those that are at most `gap` apart.
pub(super) fn join(ranges: impl IntoIterator<Item = Range<u64>>, gap: u64) -> Vec<Range<u64>> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_near = next.start <= last.end + gap;
        if is_near {
            last.end = last.end.max(next.end);
        }
        is_near
    });
    ranges
}

pub(super) fn count(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

const MAX_STORED_PASSAGES: usize = 4000;
const HELD_OUT: &str = " held-out";
const TRAINED: &str = " trained";
const NOT_CHECKED: &str = ", not checked";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_any_other_withholds_the_loss() {
        let hash = Hash([7; 32]);
        let mut config = Config::default();
        assert_eq!(config.seen_text(hash), None);
        for overlap in
            [Overlap::Most, Overlap::Passages(vec![]), Overlap::Passages(vec![3..9, 12..13])]
        {
            for is_checked in [false, true] {
                let seen = SeenText { overlap: overlap.clone(), is_checked };
                config.set_seen_text(hash, &seen);
                assert_eq!((config.seen_text(hash), config.seen.len()), (Some(seen), 1));
            }
        }
        assert!(config.seen.contains(&format!("{hash} held-out 3+6 3+1")));
        for other in ["", " held-out 1", " held-out 1+18446744073709551615"] {
            config.seen = [format!("{hash}{other}")].into();
            assert_eq!(config.seen_text(hash), Some(SeenText::FILES));
        }
    }

    #[test]
    fn only_targets_are_left_out() {
        let mut sequence = [1, 2, 3 | MASKED, 4, 5];
        assert_eq!(Overlap::Passages(vec![0..13, 14..99]).mask(10, &mut sequence), 2);
        assert_eq!(sequence, [1, 2 | MASKED, 3 | MASKED, 4, 5 | MASKED]);
    }
}
