//! Detokenizes a completion incrementally, cuts it before the first stop string, and parses it.

use std::mem;
use std::sync::Arc;

use neuroshard_data::{DataError, OutputParser, ParsedCall, ParsedOutput, TextStream, Tokenizer};

use super::CompletionRequest;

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
    pub fn with_calls(self, calls: &[ParsedCall]) -> Self {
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
pub struct CompletionText {
    stream: TextStream,
    stop: StopFilter,
    /// `None` if the text has no markup.
    parser: Option<OutputParser>,
    hides_control_tokens: bool,
    max_calls: usize,
}

impl CompletionText {
    /// Starts after the tokens of a prompt.
    pub fn new(
        tokenizer: &Tokenizer,
        prompt: &[u32],
        request: &CompletionRequest,
    ) -> Result<Self, DataError> {
        let options = &request.receipt.output;
        let tools = options.tools.iter().map(|tool| tool.name.clone()).collect();
        let format = request.receipt.output_format.clone();
        let parser =
            format.map(|format| OutputParser::new(format, tokenizer, prompt)).transpose()?;
        Ok(Self {
            stream: TextStream::new(tokenizer, prompt)?,
            stop: StopFilter { stop: request.stop.clone(), held: String::new() },
            parser: parser.map(|parser| parser.with_tools(tools, options.schema.is_some())),
            // The text must be exactly what a grammar has matched.
            hides_control_tokens: !options.shows_special_tokens && !options.is_constrained(),
            max_calls: if options.single_call { 1 } else { usize::MAX },
        })
    }

    /// Appends a token. Returns the newly released output, and whether a stop string has ended it.
    pub fn push(
        &mut self,
        tokenizer: &Tokenizer,
        token: u32,
    ) -> Result<(ParsedOutput, bool), DataError> {
        let new = self.stream.push(tokenizer, token)?;
        let is_hidden = self.hides_control_tokens
            && self
                .parser
                .as_ref()
                .is_some_and(|it| it.format().is_control_token(tokenizer, token));
        // A hidden token can still be a stop string.
        if is_hidden && !self.stop.clone().push_text(&new).1 {
            return Ok((ParsedOutput::default(), false));
        }
        let (text, is_stopped) = self.stop.push_text(&new);
        let mut output = self.parse(text);
        if is_stopped {
            output.append(self.finish());
        }
        Ok((output, is_stopped))
    }

    /// The rest, after the last token.
    pub fn finish(&mut self) -> ParsedOutput {
        let held = self.stop.finish();
        let mut output = self.parse(held);
        if let Some(parser) = &mut self.parser {
            output.append(parser.finish());
        }
        output.tool_calls.truncate(self.max_calls);
        output
    }

    fn parse(&mut self, text: String) -> ParsedOutput {
        match &mut self.parser {
            Some(parser) => parser.push(&text),
            None => ParsedOutput::from_content(text),
        }
    }
}

/// Passes text on, up to the first stop string.
#[derive(Clone)]
struct StopFilter {
    stop: StopStrings,
    /// A suffix that is held back because it may be the start of a stop string.
    held: String,
}

impl StopFilter {
    fn finish(&mut self) -> String {
        mem::take(&mut self.held)
    }

    /// Returns the newly released text, and whether a stop string was hit.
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
    use super::*;

    /// The chunks that a client receives, and whether a stop string ended the text.
    fn parts(stop: &[&str], pieces: &[&str]) -> (Vec<String>, bool) {
        let stop = stop.iter().map(|&stop| stop.to_owned()).collect::<Vec<_>>();
        let mut text = StopFilter { stop: StopStrings::new(&stop), held: String::new() };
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
