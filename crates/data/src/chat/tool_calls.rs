//! Finds the tool calls in a model's output. Their format is read off the model's template.

use serde::{Deserialize, Serialize};

use super::capabilities::{SAMPLE, SAMPLE_ID, sample_calls, sample_tool};
use super::json::OrderedJson as Json;
use super::message::{ARGUMENT_FIELDS, END_THINK, THINK};
use super::renderer::Renderer;
use super::reply::Reply;
use super::{Chat, ChatMessage, ChatTemplate, ToolCall};
use crate::Tokenizer;

/// How a model writes calls: `open CALL (separator CALL)* close`. The delimiters are stored and
/// matched without their white space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ToolCallFormat {
    /// If it is empty, as for Llama 3, calls can only begin an answer.
    open: String,
    /// If set, a call is `NAME after_name ARGUMENTS`. Otherwise it is one JSON object with both.
    after_name: Option<String>,
    separator: String,
    close: String,
}

impl ChatTemplate {
    /// The format of the model's calls, if their arguments are JSON.
    pub fn tool_call_format(&self, tokenizer: &Tokenizer) -> Option<&ToolCallFormat> {
        let render = |count| {
            let messages = vec![ChatMessage::new("user", "a"), sample_calls(count)];
            let chat = Chat { tools: vec![sample_tool()], ..messages.into() };
            let renderer = Renderer::new(self, tokenizer, &chat);
            let reply = Reply::render(&renderer, 1).ok()?;
            let text = reply.text_without_empty_reasoning().split_whitespace().collect::<String>();
            renderer.capabilities.prints_calls().then_some(text)
        };
        let probe = || {
            // SmolLM's templates describe the format of Hermes to the model, but print no calls.
            let hermes =
                format!(r#"<tool_call>{{"name":"{SAMPLE}","arguments":{{}}}}</tool_call>"#);
            let one = render(1).or(self.source().contains("<tool_call>").then_some(hermes));
            let format = one.and_then(|one| ToolCallFormat::infer(&one, render(2).as_deref()));
            if format.is_none() {
                tracing::warn!(
                    "the chat template has no JSON format for tool calls, so the model's calls \
                     stay text in `content`; the client must parse them"
                );
            }
            format
        };
        self.probed.tool_call_format.get_or_init(probe).as_ref()
    }
}

impl ToolCallFormat {
    /// Splits a whole answer into its text and its calls. Malformed calls stay text, and so do
    /// those that the model only considers in its reasoning.
    pub fn parse(&self, answer: &str) -> (String, Vec<ToolCall>) {
        let mut at = match answer.find(END_THINK) {
            Some(at) => at + END_THINK.len(),
            None if answer.trim_start().starts_with(THINK) => answer.len(),
            None => 0,
        };
        let mut text = answer[..at].to_owned();
        let mut calls = Vec::new();
        while let Some(next) = answer[at..].chars().next() {
            let may_begin = !next.is_whitespace() && self.may_begin(answer, at);
            if may_begin && let Some((more, rest)) = self.parse_group(&answer[at..]) {
                text.truncate(text.trim_end().len());
                calls.extend(more);
                at = answer.len() - if rest.trim().is_empty() { 0 } else { rest.len() };
            } else {
                text.push(next);
                at += next.len_utf8();
            }
        }
        (text, calls)
    }

    /// How many bytes of an unfinished answer begin the text that [`Self::parse`] will return,
    /// however it continues. `known` is an earlier result, or 0.
    pub fn certain_text(&self, answer: &str, known: usize) -> usize {
        let visible = answer[known..].char_indices().filter(|(_, c)| !c.is_whitespace());
        let call = visible.map(|(at, _)| known + at).find(|&at| self.may_begin(answer, at));
        answer[..call.unwrap_or(answer.len())].trim_end().len()
    }

    /// Whether what there is of `answer` allows a call at byte `at`.
    fn may_begin(&self, answer: &str, at: usize) -> bool {
        let (before, rest) = answer.split_at(at);
        if self.open.is_empty() {
            let before = before.trim_end();
            return rest.starts_with('{') && (before.is_empty() || before.ends_with(END_THINK));
        }
        rest.chars().filter(|c| !c.is_whitespace()).zip(self.open.chars()).all(|(a, b)| a == b)
    }

    /// The calls with which `text` begins, and the rest.
    fn parse_group<'a>(&self, text: &'a str) -> Option<(Vec<ToolCall>, &'a str)> {
        let (first, mut rest) = self.parse_call(skip(text, &self.open)?)?;
        let mut calls = vec![first];
        while let Some((call, after)) =
            skip(rest, &self.separator).and_then(|it| self.parse_call(it))
        {
            calls.push(call);
            rest = after;
        }
        Some((calls, skip(rest, &self.close)?))
    }

    fn parse_call<'a>(&self, text: &'a str) -> Option<(ToolCall, &'a str)> {
        let Some(after_name) = &self.after_name else {
            let (object, rest) = leading_object(text)?;
            let mut call = ToolCall::parse(&object).filter(|call| call.arguments.is_object())?;
            if may_be_rounded(&call.arguments) {
                call.arguments = verbatim_arguments(text)?;
            }
            // Without delimiters, an answer in JSON must not pass for a call by having a name.
            let has_arguments = ARGUMENT_FIELDS.iter().any(|&key| !object[key].is_null());
            return (has_arguments || !self.open.is_empty()).then_some((call, rest));
        };
        let text = text.trim_start();
        let length = text.find(|c: char| !c.is_alphanumeric() && !"_-.".contains(c))?;
        let (name, rest) = text.split_at(length);
        let source = skip(rest, after_name)?;
        let (mut arguments, rest) = leading_object(source)?;
        if may_be_rounded(&arguments) {
            arguments = source.strip_suffix(rest)?.trim_start().into();
        }
        (!name.is_empty()).then(|| (ToolCall::new(name, arguments), rest))
    }

    /// The format of answers with one and with two sample calls, which have no white space.
    fn infer(one: &str, two: Option<&str>) -> Option<Self> {
        let (before, after) = one.split_once(SAMPLE)?;
        let mut format = Self::default();
        let mut braces = before.match_indices('{').map(|(at, _)| at);
        if let Some(start) = braces.find(|&at| format.parse_call(&one[at..]).is_some()) {
            format.open = before[..start].into();
        } else if !before.is_empty() {
            format.open = before.into();
            format.after_name = Some(after.split_once(r#"{"key":"value"}"#)?.0.into());
        }
        let from_call = &one[format.open.len()..];
        format.close = format.parse_call(from_call)?.1.into();
        let up_to_close = one.strip_suffix(&format.close)?;
        let between = two.and_then(|two| two.strip_prefix(up_to_close)?.strip_suffix(from_call));
        format.separator = between.unwrap_or_default().into();
        // A delimiter must not depend on the call.
        let delimiters = format!("{format:?}");
        (!delimiters.contains(SAMPLE) && !delimiters.contains(SAMPLE_ID)).then_some(format)
    }
}

/// The text after `delimiter`, ignoring white space before and within it.
fn skip<'a>(text: &'a str, delimiter: &str) -> Option<&'a str> {
    delimiter.chars().try_fold(text, |rest, c| rest.trim_start().strip_prefix(c))
}

/// The JSON object with which `text` begins, and the rest.
fn leading_object(text: &str) -> Option<(Json, &str)> {
    leading_value(text).filter(|(value, _)| value.is_object())
}

fn leading_value(text: &str) -> Option<(Json, &str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<Json>();
    let value = values.next()?.ok()?;
    Some((value, &text[values.byte_offset()..]))
}

/// Whether it has a number that may have been an integer beyond 64 bits, which parses as a float.
fn may_be_rounded(json: &Json) -> bool {
    match json {
        Json::Number(number) => {
            number.is_f64() && number.as_f64().is_some_and(|it| it.abs() >= i64::MAX as f64)
        }
        Json::Array(items) => items.iter().any(may_be_rounded),
        other => other.fields().iter().any(|(_, value)| may_be_rounded(value)),
    }
}

/// The arguments of the call with which `text` begins, as a string of what the model wrote.
fn verbatim_arguments(text: &str) -> Option<Json> {
    let function = find_field(text, "function").filter(|(value, _)| value.is_object());
    let function = function.map_or(text, |(_, source)| source);
    let mut fields = ARGUMENT_FIELDS.into_iter().filter_map(|name| find_field(function, name));
    let (value, source) = fields.find(|(value, _)| !value.is_empty())?;
    Some(value.as_str().unwrap_or(source).into())
}

/// The value and the source text of the last field `name` in the object with which `text` begins.
fn find_field<'a>(text: &'a str, name: &str) -> Option<(Json, &'a str)> {
    let mut found = None;
    let mut next = skip(text, "{");
    while let Some((key, rest)) = next.and_then(leading_value) {
        let source = skip(rest, ":")?;
        let (value, rest) = leading_value(source)?;
        if key.as_str() == Some(name) {
            found = Some((value, source.strip_suffix(rest)?.trim_start()));
        }
        next = skip(rest, ",");
    }
    found
}
