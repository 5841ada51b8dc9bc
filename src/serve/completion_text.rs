//! Detokenizes a completion incrementally and cuts it before the first stop string.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use crate::data::{DataError, TextCodec, TextStream};

/// Why a completion ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishReason {
    /// A stop token or a stop string.
    Stop,
    /// It reached `max_tokens`.
    Length,
}

impl FinishReason {
    /// The value of `finish_reason`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
        }
    }
}

/// Stop strings, sorted so that those with a common prefix are a range: an implicit trie.
#[derive(Clone, Debug)]
pub struct StopStrings(Arc<[String]>);

impl StopStrings {
    /// Sorts the strings once, for all completions of a request.
    pub fn new(strings: &[String]) -> Self {
        let mut strings = strings.to_vec();
        strings.sort_unstable();
        Self(strings.into())
    }

    /// Of a `range` of strings that share `depth` bytes, those that continue with `byte`.
    fn narrow(&self, range: Range<usize>, depth: usize, byte: u8) -> Range<usize> {
        let strings = &self.0[range.clone()];
        let start = strings.partition_point(|stop| stop.as_bytes().get(depth) < Some(&byte));
        let end = strings.partition_point(|stop| stop.as_bytes().get(depth) <= Some(&byte));
        range.start + start..range.start + end
    }
}

/// The text of a completion in progress.
#[derive(Clone, Debug)]
pub struct CompletionText {
    stream: TextStream,
    stop: StopStrings,
    /// A suffix that is held back because it may be the start of a stop string.
    held: String,
    /// The lengths of the suffixes that start a stop string, the longest first, each with the range
    /// of those strings. So a byte costs one binary search per suffix, however many strings there
    /// are.
    partial: Vec<(usize, Range<usize>)>,
}

impl CompletionText {
    /// Starts after the tokens of a prompt.
    pub fn new(codec: &TextCodec, prompt: &[u32], stop: StopStrings) -> Result<Self, DataError> {
        let stream = TextStream::new(codec, prompt)?;
        Ok(Self { stream, stop, held: String::new(), partial: Vec::new() })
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
        let mut end = usize::MAX;
        for (byte, length) in new.bytes().zip(self.held.len() + 1..) {
            self.partial.push((0, 0..self.stop.0.len()));
            self.partial.retain_mut(|(depth, range)| {
                *range = self.stop.narrow(range.clone(), *depth, byte);
                *depth += 1;
                let Some(shortest) = self.stop.0[range.clone()].first() else { return false };
                if shortest.len() == *depth {
                    end = end.min(length - *depth);
                }
                true
            });
        }
        self.held.push_str(new);
        if end < self.held.len() {
            self.held.truncate(end);
            return (self.finish(), true);
        }
        let uncertain = self.partial.first().map_or(0, |(depth, _)| *depth);
        let rest = self.held.split_off(self.held.len() - uncertain);
        (mem::replace(&mut self.held, rest), false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::SyntheticLanguage;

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
    fn a_stop_string_never_shows_not_even_its_beginning() {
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
