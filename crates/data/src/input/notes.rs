//! What is noticed about records while they are read, for the report.

use std::collections::{BTreeMap, BTreeSet};

use rayon::prelude::*;

use super::Input;
use crate::list_names;

/// How records were read.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordNotes {
    /// The fields that had no effect on the dataset.
    pub unused_fields: BTreeSet<String>,
    /// As in the [`Report`](crate::Report).
    pub first_chat: Vec<(String, bool)>,
    /// The chats that became several examples.
    pub split_chats: u64,
    /// The chats that lost their ends.
    pub truncated_chats: u64,
    /// The number of chats by the tokens of their longest example, after truncation.
    pub lengths: BTreeMap<u64, u64>,
    /// The number of chats to which each warning applies.
    pub(super) warnings: BTreeMap<&'static str, u64>,
}

impl RecordNotes {
    /// Those about `inputs` of plain text, from their first records.
    pub fn of_text(inputs: &[Input]) -> Self {
        let unused = inputs.par_iter().flat_map_iter(|it| it.unused_fields().unwrap_or_default());
        let mut notes = Self::default();
        notes.add_unused(unused.collect::<BTreeSet<_>>());
        notes
    }

    pub(super) fn add_unused(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            self.unused_fields.insert(name.chars().take(MAX_NAME_CHARS).collect());
            if self.unused_fields.len() > MAX_FIELDS {
                self.unused_fields.pop_last();
            }
        }
    }

    /// Adds a piece to the first chat, without the middle of a long one.
    pub(super) fn add_to_first_chat(&mut self, mut text: String, is_target: bool) {
        if text.len() > 3 * SHOWN_BYTES {
            let end = text.floor_char_boundary(text.len() - SHOWN_BYTES);
            text.replace_range(text.floor_char_boundary(SHOWN_BYTES)..end, " ... ");
        }
        match self.first_chat.len() {
            ..MAX_PIECES => self.first_chat.push((text, is_target)),
            MAX_PIECES => self.first_chat.push((" ...".into(), false)),
            _ => {}
        }
    }

    /// What may make the chats teach something other than what their author meant.
    pub fn chat_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let names = self.unused_fields.iter().filter(|name| !is_metadata(&name.to_lowercase()));
        let names: Vec<_> = names.map(|name| format!("{name:?}")).collect();
        if !names.is_empty() {
            warnings.push(format!(
                "these fields of the chats have no effect: {}; if they should, rewrite them as in \
                 docs/internals/datasets.md, section 10",
                list_names(names)
            ));
        }
        for (warning, count) in &self.warnings {
            warnings.push(format!("in {count} of the chats, {warning}"));
        }
        warnings
    }

    /// The tokens of the longest chat that is not an outlier. An outlier is among the longest 1%,
    /// or is the longest, and has more than twice the tokens of every chat below those.
    pub fn longest_usual_chat(&self) -> u64 {
        let chats: u64 = self.lengths.values().sum();
        let mut longer = 0;
        let usual = self.lengths.iter().rev().find(|(_, count)| {
            longer += **count;
            longer > (chats / 100).max(1)
        });
        let limit = usual.map_or(u64::MAX, |(tokens, _)| 2 * tokens);
        self.lengths.range(..=limit).next_back().map_or(0, |(tokens, _)| *tokens)
    }
}

/// Whether a field is known not to change what a chat means. Alpaca's `text` repeats the others.
fn is_metadata(name: &str) -> bool {
    let known =
        "id uuid idx index source dataset category language license text parallel_tool_calls";
    name.ends_with("_id") || known.split(' ').any(|known| known == name)
}

/// Bounds for records whose keys are data.
const MAX_FIELDS: usize = 200;
const MAX_NAME_CHARS: usize = 80;
/// How much is shown of each end of a long message.
const SHOWN_BYTES: usize = 200;
/// The most pieces of the first chat that are shown: two for each answer.
const MAX_PIECES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_much_longer_chats_are_outliers() {
        let longest = |lengths: &[(u64, u64)]| {
            let lengths = lengths.iter().copied().collect();
            RecordNotes { lengths, ..RecordNotes::default() }.longest_usual_chat()
        };
        assert_eq!(longest(&[]), 0);
        assert_eq!(longest(&[(900, 1)]), 900);
        assert_eq!(longest(&[(50, 20), (900, 1)]), 50);
        assert_eq!(longest(&[(50, 20), (900, 2)]), 900);
        assert_eq!(longest(&[(200, 995), (400, 2), (401, 3)]), 400);
        assert_eq!(longest(&[(200, 980), (2000, 20)]), 2000);
    }
}
