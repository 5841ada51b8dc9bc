//! Detokenizes a completion incrementally and cuts it before the first stop string.

use std::mem;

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

/// The text of a completion in progress.
#[derive(Clone, Debug)]
pub struct CompletionText {
    stream: TextStream,
    /// Non-empty stop strings.
    stop: Vec<String>,
    /// A suffix that is held back because it may be the start of a stop string.
    held: String,
}

impl CompletionText {
    /// Starts after the tokens of a prompt.
    pub fn new(codec: &TextCodec, prompt: &[u32], stop: &[String]) -> Result<Self, DataError> {
        let stream = TextStream::new(codec, prompt)?;
        Ok(Self { stream, stop: stop.to_vec(), held: String::new() })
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
        if let Some(end) = self.stop.iter().filter_map(|stop| self.held.find(stop)).min() {
            self.held.truncate(end);
            return (self.finish(), true);
        }
        let may_stop =
            |at: &usize| self.stop.iter().any(|stop| stop.starts_with(&self.held[*at..]));
        let starts = self.held.char_indices().map(|(at, _)| at);
        let certain = starts.into_iter().find(may_stop).unwrap_or(self.held.len());
        let rest = self.held.split_off(certain);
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
        let mut text = CompletionText::new(&codec, &[0], &stop).unwrap();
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
    }
}
