//! Detokenizes a completion incrementally and cuts it before the first stop string.

use std::mem;
use std::sync::Arc;

use neuroshard_data::{DataError, TextCodec, TextStream, ToolCall};

/// Why a completion ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishReason {
    /// A stop token or a stop string.
    Stop,
    /// It reached `max_tokens`.
    Length,
    /// It stopped after calling tools.
    ToolCalls,
}

impl FinishReason {
    /// The value of `finish_reason`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
            Self::ToolCalls => "tool_calls",
        }
    }

    /// The reason for a completion that has these calls.
    pub fn with_calls(self, calls: &[ToolCall]) -> Self {
        if self == Self::Stop && !calls.is_empty() { Self::ToolCalls } else { self }
    }
}

/// Stop strings, sorted for binary search. None is a prefix of another.
#[derive(Clone, Debug)]
pub struct StopStrings(Arc<[String]>);

impl StopStrings {
    /// Sorts the strings once, for all completions of a request.
    pub fn new(strings: &[String]) -> Self {
        let mut strings = Vec::from_iter(strings.iter().filter(|stop| !stop.is_empty()).cloned());
        strings.sort_unstable();
        strings.dedup_by(|later, kept| later.starts_with(kept.as_str()));
        Self(strings.into())
    }

    /// Whether `text` starts with a stop string, and whether one starts with `text`.
    fn compare(&self, text: &str) -> (bool, bool) {
        let (before, after) = self.0.split_at(self.0.partition_point(|stop| &stop[..] <= text));
        let is_match = before.last().is_some_and(|stop| text.starts_with(stop));
        (is_match, after.first().is_some_and(|stop| stop.starts_with(text)))
    }
}

/// The text of a completion in progress.
#[derive(Clone, Debug)]
pub struct CompletionText {
    stream: TextStream,
    stop: StopStrings,
    /// A suffix that is held back because it may be the start of a stop string.
    held: String,
}

impl CompletionText {
    /// Starts after the tokens of a prompt.
    pub fn new(codec: &TextCodec, prompt: &[u32], stop: StopStrings) -> Result<Self, DataError> {
        let stream = TextStream::new(codec, prompt)?;
        Ok(Self { stream, stop, held: String::new() })
    }

    /// Appends a token. Returns the newly released text, and whether a stop string was hit.
    pub fn push(&mut self, codec: &TextCodec, token: u32) -> Result<(String, bool), DataError> {
        let new = self.stream.push(codec, token)?;
        Ok(self.push_text(&new))
    }

    /// The rest of the text, after the last token.
    pub fn finish(&mut self) -> String {
        mem::take(&mut self.held)
    }

    fn push_text(&mut self, new: &str) -> (String, bool) {
        self.held.push_str(new);
        let mut certain = self.held.len();
        for (start, _) in self.held.char_indices() {
            match self.stop.compare(&self.held[start..]) {
                (true, _) => return (self.finish()[..start].to_owned(), true),
                (_, true) => certain = certain.min(start),
                _ => {}
            }
        }
        let rest = self.held.split_off(certain);
        (mem::replace(&mut self.held, rest), false)
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_data::SyntheticLanguage;

    use super::*;

    /// The chunks that a client receives, and whether a stop string ended the text.
    fn parts(stop: &[&str], pieces: &[&str]) -> (Vec<String>, bool) {
        let language = SyntheticLanguage::new(64, 1).unwrap();
        let codec = TextCodec::Synthetic(Box::new(language));
        let stop = stop.iter().map(|&stop| stop.to_owned()).collect::<Vec<_>>();
        let mut text = CompletionText::new(&codec, &[0], StopStrings::new(&stop)).unwrap();
        let mut parts = Vec::new();
        for piece in pieces {
            let (part, stopped) = text.push_text(piece);
            parts.push(part);
            if stopped {
                return (parts, true);
            }
        }
        parts.push(text.finish());
        (parts, false)
    }

    #[test]
    fn neither_a_stop_string_nor_its_prefix_is_emitted() {
        let expect = |stop: &[&str], pieces: &[&str], want: &[&str], stopped: bool| {
            let (got, ended) = parts(stop, pieces);
            assert_eq!(
                (&got[..], ended),
                (&want.iter().map(|w| w.to_string()).collect::<Vec<_>>()[..], stopped)
            );
        };
        expect(&[], &["a", "b"], &["a", "b", ""], false);
        expect(&["END"], &["xE", "N", "D y"], &["x", "", ""], true);
        expect(&["END"], &["xE", "N", "E", "ND"], &["x", "", "EN", ""], true);
        expect(&["END"], &["xE", "N"], &["x", "", "EN"], false);
        // The first one counts, whatever their order.
        expect(&["c", "é"], &["aéc"], &["a"], true);
        expect(&["aab"], &["aaab"], &["a"], true);
        expect(&["aab"], &["a", "a", "a", "b"], &["", "", "a", ""], true);
        // Strings that are prefixes of each other, or share the first byte of a character.
        expect(&["abc", "ab", "abd", "ab"], &["xa", "b"], &["x", ""], true);
        expect(&["bc", "abcd"], &["xa", "bcd"], &["x", ""], true);
        expect(&["é!", "è"], &["ê", "é", "?"], &["ê", "", "é?", ""], false);
    }
}
