//! Splits a chat model's output into reasoning, text and tool calls, while it is generated.
//!
//! The result does not depend on how the output is divided into tokens, so a stream and a whole
//! response agree. docs/internals/inference-server.md has the rules.

use std::mem;

use serde::{Deserialize, Serialize};

use super::message::{END_THINK, THINK};
use super::{ChatTemplate, ParsedCall, ToolCallFormat, marks};
use crate::{DataError, Tokenizer};

/// The markup of a model's output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutputFormat {
    /// The tags around reasoning, if the template has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reasoning: Option<[String; 2]>,
    /// Set if tools are offered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tool_calls: Option<ToolCallFormat>,
}

/// What the end of a prompt says about reasoning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReasoningMode {
    /// The prompt has opened a reasoning block.
    Open,
    /// The model may open one.
    Optional,
    /// The prompt has closed one, or the template knows none.
    Off,
}

impl ChatTemplate {
    /// The markup of answers without tools.
    pub fn output_format(&self) -> OutputFormat {
        let source = self.source();
        let ends_reasoning = |tag: &&str| {
            let name = tag[1..tag.len() - 1].to_lowercase();
            let words = ["think", "thinking", "thought", "reasoning"];
            name.starts_with('/') && words.iter().any(|word| name.ends_with(word))
        };
        let close = if source.contains(THINK) || source.contains(END_THINK) {
            Some(END_THINK)
        } else {
            marks::tags_in(source).into_iter().find(ends_reasoning)
        };
        let reasoning = close.map(|close| [close.replacen('/', "", 1), close.into()]);
        OutputFormat { reasoning, tool_calls: None }
    }
}

impl OutputFormat {
    /// The tags that open and close reasoning. Many fine-tuned models write `<think>` although
    /// their template does not know it.
    pub fn reasoning_tags(&self) -> [&str; 2] {
        self.reasoning.as_ref().map_or([THINK, END_THINK], |[open, close]| [open, close])
    }

    /// The state in which `prompt` leaves the model.
    pub fn reasoning_mode(
        &self,
        tokenizer: &Tokenizer,
        prompt: &[u32],
    ) -> Result<ReasoningMode, DataError> {
        let Some([open, close]) = &self.reasoning else { return Ok(ReasoningMode::Off) };
        let end = tokenizer.decode(&prompt[prompt.len().saturating_sub(MAX_TAG_TOKENS)..])?;
        Ok(match end.trim_end() {
            end if end.ends_with(open) => ReasoningMode::Open,
            end if end.ends_with(close) => ReasoningMode::Off,
            _ => ReasoningMode::Optional,
        })
    }

    /// Whether `token` is a special token that is neither text nor part of this markup.
    pub fn is_control_token(&self, tokenizer: &Tokenizer, token: u32) -> bool {
        let is_special = tokenizer.special_tokens().contains(token);
        is_special
            && tokenizer.token_text(token).is_some_and(|text| {
                !self.reasoning_tags().contains(&&text[..])
                    && !self.tool_calls.as_ref().is_some_and(|format| format.uses(&text))
            })
    }
}

/// A part of an answer, or the sum of its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedOutput {
    pub reasoning: String,
    pub content: String,
    pub tool_calls: Vec<ParsedCall>,
}

impl ParsedOutput {
    /// Text without any markup.
    pub fn from_content(content: String) -> Self {
        Self { content, ..Self::default() }
    }

    pub fn append(&mut self, next: Self) {
        self.reasoning += &next.reasoning;
        self.content += &next.content;
        self.tool_calls.extend(next.tool_calls);
    }
}

/// The streaming parser of one answer.
#[derive(Clone, Debug)]
pub struct OutputParser {
    format: OutputFormat,
    /// The names of the tools that may be called.
    tools: Vec<String>,
    /// Whether calls can only begin the answer.
    is_json: bool,
    state: State,
    has_reasoned: bool,
    /// The output since the state began.
    text: String,
    /// The bytes of `text` that have been returned.
    sent_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Only reasoning and white space have been seen.
    Start,
    Reasoning,
    Content,
    /// A call may have begun. The rest waits for the end, since it can still prove to be a draft.
    Calls,
}

impl OutputParser {
    /// Starts in the state in which `prompt` ends.
    pub fn new(
        format: OutputFormat,
        tokenizer: &Tokenizer,
        prompt: &[u32],
    ) -> Result<Self, DataError> {
        let is_open = format.reasoning_mode(tokenizer, prompt)? == ReasoningMode::Open;
        Ok(Self {
            format,
            tools: Vec::new(),
            is_json: false,
            state: if is_open { State::Reasoning } else { State::Start },
            has_reasoned: false,
            text: String::new(),
            sent_bytes: 0,
        })
    }

    /// Finds calls of the tools with these names. If the text `is_json`, its strings are not
    /// searched for calls.
    pub fn with_tools(self, tools: Vec<String>, is_json: bool) -> Self {
        Self { tools, is_json, ..self }
    }

    pub fn format(&self) -> &OutputFormat {
        &self.format
    }

    /// Takes the text of the next token. Returns what is certain, however the output continues.
    pub fn push(&mut self, text: &str) -> ParsedOutput {
        self.text += text;
        let mut output = ParsedOutput::default();
        loop {
            let before = self.state;
            match self.state {
                State::Start => self.read_start(),
                State::Reasoning => output.reasoning += &self.read_reasoning(),
                State::Content => output.content += &self.read_content(),
                State::Calls => {}
            }
            if self.state == before {
                return output;
            }
        }
    }

    /// Returns the rest.
    pub fn finish(&mut self) -> ParsedOutput {
        let mut output = ParsedOutput::default();
        match (self.state, &self.format.tool_calls) {
            (State::Reasoning, _) => output.reasoning = self.release(self.text.trim_end().len()),
            (State::Calls, Some(format)) => {
                output = self.extract_calls(format);
                output.content.drain(..self.sent_bytes);
            }
            _ => output.content = self.release(self.text.len()),
        }
        output
    }

    fn read_start(&mut self) {
        let [open, _] = self.format.reasoning_tags();
        let visible = self.text.trim_start();
        if let Some(inside) = visible.strip_prefix(open) {
            self.text = inside.into();
            self.state = State::Reasoning;
            return;
        }
        let bare_start = self.format.tool_calls.as_ref().and_then(ToolCallFormat::bare_start);
        if bare_start.is_some_and(|start| visible.starts_with(start)) {
            self.state = State::Calls;
        } else if !bare_start.into_iter().chain([open]).any(|it| it.starts_with(visible)) {
            self.state = State::Content;
        }
        if self.has_reasoned {
            self.text = visible.into();
        }
    }

    fn read_reasoning(&mut self) -> String {
        let [open, close] = self.format.reasoning_tags();
        if self.sent_bytes == 0 {
            // A model may repeat the tag that its prompt ends with.
            let mut inside = self.text.trim_start();
            while let Some(rest) = inside.strip_prefix(open) {
                inside = rest.trim_start();
            }
            self.text = inside.into();
            if open.starts_with(&self.text) {
                return String::new();
            }
        }
        let at = self.find_marker(close);
        let rest = self.text[at..].strip_prefix(close).map(str::to_owned);
        let reasoning = self.release(self.text[..at].trim_end().len());
        if let Some(rest) = rest {
            self.text = rest;
            self.sent_bytes = 0;
            self.has_reasoned = true;
            self.state = State::Start;
        }
        reasoning
    }

    fn read_content(&mut self) -> String {
        let Some(format) = &self.format.tool_calls else { return self.release(self.text.len()) };
        let at = self.find_marker(format.trigger());
        if self.text[at..].starts_with(format.trigger()) {
            self.state = State::Calls;
        }
        self.release(self.text[..at].trim_end().len())
    }

    /// The first unsent byte at which `marker` begins or may yet begin, or else the end.
    fn find_marker(&self, marker: &str) -> usize {
        let unsent = &self.text[self.sent_bytes..];
        let tail = self.text.len().saturating_sub(marker.len()).max(self.sent_bytes);
        let may_begin = |&at: &usize| self.text.get(at..).is_some_and(|it| marker.starts_with(it));
        let whole = unsent.find(marker).map(|at| self.sent_bytes + at);
        whole.or_else(|| (tail..self.text.len()).find(may_begin)).unwrap_or(self.text.len())
    }

    /// The unsent text up to byte `end`.
    fn release(&mut self, end: usize) -> String {
        self.text[mem::replace(&mut self.sent_bytes, end)..end].to_owned()
    }

    /// Splits everything after the reasoning into content and calls.
    fn extract_calls(&self, format: &ToolCallFormat) -> ParsedOutput {
        let [open, close] = self.format.reasoning_tags();
        let mut output = ParsedOutput::default();
        let mut has_reasoned = self.has_reasoned;
        let mut is_first = true;
        let mut rest = &self.text[..];
        while let Some(next) = rest.chars().next() {
            let may_begin = is_first || !self.is_json && rest.starts_with(format.trigger());
            is_first &= next.is_whitespace();
            if may_begin
                && !next.is_whitespace()
                && let Some((calls, after)) = format.parse_group(rest, &self.tools)
            {
                output.content.truncate(output.content.trim_end().len());
                output.tool_calls.extend(calls);
                rest = if after.trim_start().is_empty() { "" } else { after };
                continue;
            }
            let mut length = next.len_utf8();
            if rest.starts_with(open) {
                // Reasoning in the middle of the text stays there, with the calls that it drafts.
                length = rest.find(close).map_or(rest.len(), |at| at + close.len());
            } else if !has_reasoned && rest.starts_with(close) {
                // The model has reasoned without an opening tag, so its calls so far were drafts.
                output =
                    ParsedOutput::from_content(self.text[..self.text.len() - rest.len()].into());
                has_reasoned = true;
            }
            output.content += &rest[..length];
            rest = &rest[length..];
        }
        output
    }
}

/// Enough for a tag that is spelled byte by byte, and the white space after it.
const MAX_TAG_TOKENS: usize = 96;
