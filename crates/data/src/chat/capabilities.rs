//! Finds out which forms of a message a template understands, by rendering samples.
//!
//! A message reaches the template as it was written, unless the template would then fail or drop a
//! part of it: one wants `thinking` for `reasoning_content`, another the arguments as a string.

use serde_json::Value as Json;

use super::json::JsonExt;
use super::marks::Rendered;
use super::message::{END_THINK, REASONING_FIELDS, THINK, with_function};
use super::{ChatMessage, ChatTemplate, ToolCall};
use crate::Tokenizer;

/// What a template does with the last answer of a chat.
#[derive(Clone, Debug, Default)]
pub(super) struct Capabilities {
    /// Whether `content` must be a list of parts.
    needs_parts: bool,
    /// The roles whose `content` may be a list of parts.
    roles_with_parts: Vec<&'static str>,
    /// The fields that it prints as reasoning.
    reasoning_fields: Vec<&'static str>,
    /// Whether it would put an empty reasoning block before one that the text has.
    needs_reasoning_field: bool,
    /// Whether it knows reasoning between tags in the text.
    has_think_tags: bool,
    /// The values of `content` with which it prints calls: the empty text, null, both or neither.
    call_contents: Vec<Json>,
    /// Whether the arguments of a call must be a string.
    needs_quoted_arguments: bool,
    /// What it writes after the answer, from the first special token on.
    pub ending: String,
}

impl Capabilities {
    /// `tools` selects the template, if the model has two.
    pub fn probe(template: &ChatTemplate, tokenizer: &Tokenizer, tools: &[Json]) -> Self {
        let mut variables = Json::object([("enable_thinking", Json::Bool(true))]);
        if !tools.is_empty() {
            variables.set("tools", Json::Array(vec![sample_tool()]));
        }
        let render = |messages: &[Json]| {
            template.render(messages, &variables, false).unwrap_or_default().text
        };
        let prints_parts = |role: &&str| {
            let message = |own: &str| {
                let content = if own == *role { text_parts(&[SAMPLE.into()]) } else { "a".into() };
                Json::object([("role", own.into()), ("content", content)])
            };
            let roles = ["system", "user", "assistant"];
            let roles = &roles[usize::from(*role != "system")..];
            has_sample(&render(&Vec::from_iter(roles.iter().copied().map(message))))
        };
        let mut found = Self {
            roles_with_parts: ["system", "user", "assistant"].into(),
            has_think_tags: template.source().contains(THINK)
                || template.source().contains(END_THINK),
            ..Self::default()
        };
        found.roles_with_parts.retain(prints_parts);
        let reply = |found: &Self, answer: &ChatMessage| {
            render(&[found.convert(&ChatMessage::new("user", "a")), found.convert(answer)])
        };
        let plain = ChatMessage::new("assistant", SAMPLE);
        found.needs_parts = !has_sample(&reply(&found, &plain))
            && has_sample(&reply(&Self { needs_parts: true, ..Self::default() }, &plain));
        if let Some((_, ending)) = reply(&found, &plain).rsplit_once(SAMPLE) {
            let special = Rendered::parse(ending).special_tokens(template, tokenizer);
            found.ending = ending[special.first().map_or(0, |(_, range)| range.start)..].into();
        }
        let so_far = found.clone();
        found.probe_reasoning(|answer| reply(&so_far, answer));
        found.probe_calls(|trial| reply(trial, &sample_calls(1)));
        found
    }

    /// `render` applies the template to an answer.
    fn probe_reasoning(&mut self, render: impl Fn(&ChatMessage) -> String) {
        for field in REASONING_FIELDS {
            let written = Json::object([(field, SAMPLE.into())]);
            if has_sample(&render(&ChatMessage { written, ..ChatMessage::new("assistant", "a") })) {
                self.reasoning_fields.push(field);
            }
        }
        let tagged = render(&ChatMessage::new("assistant", "<think>a</think>a"));
        self.needs_reasoning_field =
            !self.reasoning_fields.is_empty() && tagged.matches(END_THINK).count() > 1;
    }

    /// `render` applies the template to a call that is converted for the given capabilities.
    fn probe_calls(&mut self, render: impl Fn(&Self) -> String) {
        for needs_quoted_arguments in [false, true] {
            let mut texts = Vec::new();
            for content in ["".into(), Json::Null] {
                let call_contents = vec![content.clone()];
                let text = render(&Self { needs_quoted_arguments, call_contents, ..self.clone() });
                let is_python_dict = text.contains("{'key': 'value'}") && !needs_quoted_arguments;
                if text.contains(SAMPLE) && !is_python_dict {
                    texts.push((content, text.matches("None").count()));
                }
            }
            // Some templates print a null.
            let fewest = texts.iter().map(|(_, nulls)| *nulls).min();
            texts.retain(|(_, nulls)| Some(*nulls) == fewest);
            if !texts.is_empty() {
                self.needs_quoted_arguments = needs_quoted_arguments;
                self.call_contents = texts.into_iter().map(|(content, _)| content).collect();
                return;
            }
        }
    }

    pub fn prints_calls(&self) -> bool {
        !self.call_contents.is_empty()
    }

    /// The message for the template. Without a format for calls, they become lines of its text.
    pub fn convert(&self, message: &ChatMessage) -> Json {
        let mut json = message.written.clone();
        let mut parts = message.parts.clone();
        let has_calls = !message.tool_calls.is_empty();
        if has_calls && !self.prints_calls() {
            parts = vec![message.content_with_calls()];
        }
        let mut reasoning = &message.reasoning[..];
        let tagged = parts.join("\n");
        if self.needs_reasoning_field
            && message.role == "assistant"
            && reasoning.is_empty()
            && let Some((inside, text)) = tagged.split_once(END_THINK)
        {
            reasoning = inside.trim_start().trim_start_matches(THINK).trim();
            parts = vec![text.trim_start().into()];
        }
        if !reasoning.is_empty() && self.reasoning_fields.is_empty() && self.has_think_tags {
            json.retain(|name, _| !REASONING_FIELDS.contains(&name));
            let reasoning = reasoning.trim();
            parts = vec![format!("{THINK}\n{reasoning}\n{END_THINK}\n\n{}", parts.join("\n"))];
        }
        let text = parts.join("\n");
        let keeps_parts = json["content"].as_array().is_some()
            && self.roles_with_parts.contains(&&message.role[..]);
        let content = if self.needs_parts || keeps_parts {
            text_parts(&parts)
        } else if has_calls && text.is_empty() {
            let as_written = self.call_contents.iter().find(|&it| *it == json["content"]);
            as_written.or(self.call_contents.first()).cloned().unwrap_or_default()
        } else {
            Json::String(text)
        };
        json.set("role", message.role[..].into());
        json.set("content", content);
        if let Some(field) = self.reasoning_fields.first()
            && !reasoning.is_empty()
            && json.find(&self.reasoning_fields).is_none()
        {
            json.set(field, reasoning.into());
        }
        if has_calls && self.prints_calls() {
            let calls = message.tool_calls.iter().map(|call| self.convert_call(call));
            json.set("tool_calls", Json::Array(calls.collect()));
        } else {
            json.remove("tool_calls");
        }
        json
    }

    fn convert_call(&self, call: &ToolCall) -> Json {
        let mut json = call.written.clone();
        let mut function = json["function"].clone();
        if !self.needs_quoted_arguments {
            function.set("arguments", call.arguments.clone());
        } else if function["arguments"].as_str().is_none_or(str::is_empty) {
            function.set("arguments", Json::String(call.arguments.to_text()));
        }
        json.set("function", function);
        if json["type"].is_null() {
            json.set("type", "function".into());
        }
        json
    }
}

/// Whether `text` has the sample, other than in a list of parts that was printed as such.
fn has_sample(text: &str) -> bool {
    text.contains(SAMPLE) && !text.contains(&format!("'{SAMPLE}'"))
}

fn text_parts(parts: &[String]) -> Json {
    let part = |text: &String| Json::object([("type", "text".into()), ("text", text[..].into())]);
    Json::Array(parts.iter().map(part).collect())
}

/// An answer with `count` calls of the function [`SAMPLE`].
pub(super) fn sample_calls(count: usize) -> ChatMessage {
    let arguments = Json::object([("key", "value".into())]);

    let call =
        Json::object([("id", SAMPLE_ID.into()), ("name", SAMPLE.into()), ("arguments", arguments)]);
    let tool_calls = (0..count).filter_map(|_| ToolCall::parse(&call)).collect();
    ChatMessage { tool_calls, ..ChatMessage::new("assistant", "") }
}

pub(super) fn sample_tool() -> Json {
    let schema = r#"{"name": "a", "description": "a", "parameters": {"type": "object",
        "properties": {"key": {"type": "string", "description": "a"}}, "required": ["key"]}}"#;
    with_function(Json::from(schema).unquoted())
}

/// A word that no template writes by itself.
pub(super) const SAMPLE: &str = "sample7319";
/// Mistral's templates insist on nine characters.
pub(super) const SAMPLE_ID: &str = "a1b2c3d4e";
