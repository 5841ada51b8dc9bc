//! Chats and their messages, as both training records and requests to the server spell them.

use std::ops::Range;

use serde_json::Value as Json;

use super::json::JsonExt;
use super::switches;

/// Everything that a template is applied to.
#[derive(Clone, Debug, Default)]
pub struct Chat {
    pub messages: Vec<ChatMessage>,
    /// The JSON schemas of the functions that the assistant may call.
    pub tools: Vec<Json>,
    /// An object of further template variables, such as Qwen 3's `enable_thinking`, or null.
    pub variables: Json,
}

impl Chat {
    /// Checks the variables that a user passes to a template. Of texts, it takes only plain words,
    /// which cannot forge a turn. The error says what is expected.
    pub fn check_variables(variables: &Json) -> Result<(), &'static str> {
        let is_word = |text: &str| text.len() <= 32 && text.chars().all(char::is_alphanumeric);
        let is_plain = |it: &Json| it.as_str().map_or(!it.is_array() && !it.is_object(), is_word);
        if !variables.is_null()
            && !variables.as_object().is_some_and(|it| it.values().all(is_plain))
        {
            return Err("expected booleans, numbers or words by name");
        }
        // Every rendering copies them.
        if variables.to_string().len() > 4096 {
            return Err("at most 4096 bytes");
        }
        Ok(())
    }

    /// The variables that are set but not read, as `chat_template_kwargs.NAME`.
    pub fn unused_variables(&self, is_read: impl Fn(&str) -> bool) -> Vec<String> {
        let fields = self.variables.fields();
        let unused = fields.filter(|(name, value)| !value.is_null() && !is_read(name));
        unused.map(|(name, _)| format!("chat_template_kwargs.{name}")).collect()
    }
}

impl From<Vec<ChatMessage>> for Chat {
    fn from(messages: Vec<ChatMessage>) -> Self {
        Self { messages, ..Self::default() }
    }
}

/// A message of a chat.
#[derive(Clone, Debug, Default)]
pub struct ChatMessage {
    /// `system`, `user`, `assistant` or `tool`.
    pub(crate) role: String,
    /// The text, in parts.
    pub(crate) parts: Vec<String>,
    /// The reasoning, if it is given apart from the text.
    pub(crate) reasoning: String,
    pub(crate) tool_calls: Vec<ToolCall>,
    /// Whether the turn has weight 1 in the loss, or 0. Only the assistant's can have 1.
    pub(crate) is_trained: bool,
    /// The bytes of [`Self::content`] that do not count in the loss, although the turn does.
    pub(crate) masked: Vec<Range<usize>>,
    /// The fields of its parts and calls that have no effect, such as `content[].score`.
    pub(super) ignored: Vec<String>,
    /// The message as written, for the order of its keys and for fields that only a template knows.
    pub(super) written: Json,
}

/// A call of a function by the assistant.
#[derive(Clone, Debug)]
pub(crate) struct ToolCall {
    pub name: String,
    /// An object, or else the text that was given in its place.
    pub arguments: Json,
    /// The call as written, in OpenAI's layout.
    pub(super) written: Json,
}

/// Why a message or a record cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("field {field:?}: {reason}")]
pub struct InvalidChat {
    pub field: String,
    /// What is wrong, and what to do.
    pub reason: String,
}

impl InvalidChat {
    pub(crate) fn new(field: &str, reason: &str) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }
}

impl ChatMessage {
    /// A message of plain text.
    pub fn new(role: &str, content: &str) -> Self {
        Self {
            role: role.into(),
            parts: vec![content.into()],
            is_trained: role == "assistant",
            ..Self::default()
        }
    }

    /// Reads messages in the layout of OpenAI or ShareGPT. Errors locate them in `field`.
    pub fn parse_list(field: &str, list: &[Json]) -> Result<Vec<Self>, InvalidChat> {
        let parse = |(index, message)| {
            Self::parse(message).map_err(|error| InvalidChat {
                field: format!("{field}[{index}].{}", error.field),
                ..error
            })
        };
        list.iter().enumerate().map(parse).collect()
    }

    /// The text, with a line break between parts, as in llama.cpp and vLLM.
    pub fn content(&self) -> String {
        self.parts.join("\n")
    }

    /// The text and a line of JSON for each call, for a model that has no format for calls.
    pub fn content_with_calls(&self) -> String {
        let text = self.parts.iter().filter(|part| !part.is_empty()).cloned();
        let calls = self.tool_calls.iter().map(|call| call.function().to_text());
        text.chain(calls).collect::<Vec<_>>().join("\n")
    }

    /// The names of the fields beyond role, text and calls. Those that only match a tool's result
    /// with its call are not listed, since the order of the messages says the same.
    pub fn other_fields(&self) -> impl Iterator<Item = &str> {
        let fields = self.written.fields().filter(|(_, value)| !value.is_empty());
        fields.map(|(name, _)| &name[..]).filter(|&name| match name {
            "role" | "content" | "tool_calls" | "tool_call_id" => false,
            "name" => self.role != "tool",
            _ => true,
        })
    }

    /// The message with weight 0.
    pub(crate) fn masked(self) -> Self {
        Self { is_trained: false, ..self }
    }

    /// Whether training on it would teach more than a blank answer.
    pub(crate) fn has_targets(&self) -> bool {
        let mut unmasked = self.content().into_bytes();
        for range in &self.masked {
            unmasked[range.clone()].fill(b' ');
        }
        let only_reasoning_counts = !self.masked.is_empty() && !self.reasoning.is_empty();
        only_reasoning_counts
            || !self.tool_calls.is_empty()
            || !String::from_utf8_lossy(&unmasked).trim().is_empty()
    }

    /// Whether it has reasoning, in a field or between tags.
    pub(super) fn has_reasoning(&self) -> bool {
        !self.reasoning.is_empty() || self.parts.iter().any(|part| part.contains(END_THINK))
    }

    pub(crate) fn parse(json: &Json) -> Result<Self, InvalidChat> {
        let mut written = json.clone();
        // Templates test for the presence of keys, and many writers add all that they know.
        written.retain(|key, value| {
            key == "content" || !value.is_null() && value.as_array().is_none_or(|it| !it.is_empty())
        });
        for (name, alias) in [("role", "from"), ("content", "value"), ("content", "refusal")] {
            if written[name].is_null() && !written[alias].is_null() {
                let value = written.remove(alias);
                written.set(name, value);
            }
        }
        reject_media(&written)?;
        let role = written["role"].as_str().ok_or_else(|| InvalidChat::new("role", MISSING))?;
        let role = role.to_lowercase();
        // LLaMA-Factory and ms-swift write a call as a message of its own.
        if role == "function_call" || role == "tool_call" {
            let calls = written.remove("content");
            written.set("tool_calls", calls);
        }
        let mut message = Self { role: standard_role(&role)?.into(), written, ..Self::default() };
        message.read_calls()?;
        let part_switches = message.read_content()?;
        if let Some((name, reasoning)) = message.written.find(&REASONING_FIELDS) {
            let reasoning = reasoning.as_str();
            message.reasoning += reasoning.ok_or_else(|| InvalidChat::new(name, "must be text"))?;
            let differs = |other: &&str| {
                !message.written[*other].is_empty()
                    && message.written[*other] != message.written[name]
            };
            message.ignored.extend(REASONING_FIELDS.into_iter().filter(differs).map(String::from));
        }
        switches::apply(&mut message, &part_switches)?;
        Ok(message)
    }

    fn read_calls(&mut self) -> Result<(), InvalidChat> {
        let Some((name, calls)) = self.written.find(&["tool_calls", "function_call"]) else {
            return Ok(());
        };
        let calls = calls.unquoted();
        for call in calls.as_array().map_or(std::slice::from_ref(&calls), Vec::as_slice) {
            let reason = "each call needs a function with a \"name\" and \"arguments\"";
            let call = ToolCall::parse(call).ok_or_else(|| InvalidChat::new(name, reason))?;
            for (object, read) in [
                (&call.written, &["id", "index", "type", "function"][..]),
                (&call.written["function"], &["index", "name", "arguments"]),
            ] {
                let unread = unread_fields("tool_calls", object, |key, _| read.contains(&key));
                self.ignored.extend(unread);
            }
            self.tool_calls.push(call);
        }
        if name != "tool_calls" || self.tool_calls.is_empty() {
            self.written.remove(name);
        }
        Ok(())
    }

    /// Returns the switch of each text part.
    fn read_content(&mut self) -> Result<Vec<Option<bool>>, InvalidChat> {
        let is_part = |part: &Json| {
            let kind = part["type"].as_str().unwrap_or_default();
            kind.ends_with("text") && !part["text"].is_null() || kind.starts_with("image")
        };
        let content = &self.written["content"];
        let mut part_switches = Vec::new();
        match content {
            Json::String(text) => self.parts.push(text.clone()),
            Json::Null if self.role == "assistant" || self.role == "tool" => {}
            Json::Null => return Err(InvalidChat::new("content", MISSING)),
            Json::Array(parts) if self.role != "tool" || parts.iter().any(is_part) => {
                for part in parts {
                    let field =
                        part.find(&["thinking", "reasoning", "refusal", "value", "content"]);
                    let text = part.as_str().or(part["text"].as_str());
                    let text = text.or(field.and_then(|(_, text)| text.as_str()));
                    let kind = part["type"].as_str().unwrap_or("text");
                    reject_media(part).map_err(|_| InvalidChat::new("content", TEXT_ONLY))?;
                    let has_switch = self.role == "assistant" && !REASONING_FIELDS.contains(&kind);
                    let is_read = |key: &str, value: &Json| {
                        key == "type"
                            || value.as_str() == text
                            || has_switch && switches::is_switch(key, value)
                    };
                    self.ignored.extend(unread_fields("content", part, is_read));
                    match (kind, text) {
                        ("thinking" | "reasoning", _) if switches::read(part)? == Some(false) => {
                            let reason = "reasoning cannot be switched off by itself; move the \
                                          switch to its message";
                            return Err(InvalidChat::new("content", reason));
                        }
                        ("thinking" | "reasoning", Some(text)) => self.reasoning += text,
                        ("text" | "input_text" | "output_text" | "refusal", Some(text)) => {
                            self.parts.push(text.into());
                            part_switches.push(switches::read(part)?);
                        }
                        _ => return Err(InvalidChat::new("content", TEXT_ONLY)),
                    }
                }
            }
            _ if self.role == "tool" => self.parts.push(content.to_text()),
            _ => return Err(InvalidChat::new("content", TEXT_ONLY)),
        }
        Ok(part_switches)
    }
}

impl ToolCall {
    /// Reads OpenAI's layout, or the bare function.
    pub(super) fn parse(json: &Json) -> Option<Self> {
        let mut written = with_function(json.clone());
        let mut function = written["function"].clone();
        let key = ARGUMENT_FIELDS.into_iter().find(|&key| !function[key].is_empty());
        let arguments = key.map_or(Json::object([]), |key| function[key].unquoted());
        let name = function["name"].as_str()?.to_owned();
        // A second set of arguments stays, and is reported as unused.
        function.retain(|field, value| {
            !ARGUMENT_FIELDS[1..].contains(&field) || Some(field) != key && !value.is_empty()
        });
        written.set("function", function);
        Some(Self { name, arguments, written })
    }

    fn function(&self) -> Json {
        Json::object([("name", self.name[..].into()), ("arguments", self.arguments.clone())])
    }
}

/// The fields of an `item` of `list` that have a value, but are not read.
fn unread_fields(list: &str, item: &Json, is_read: impl Fn(&str, &Json) -> bool) -> Vec<String> {
    let unread = item.fields().filter(|(key, value)| !value.is_empty() && !is_read(key, value));
    unread.map(|(key, _)| format!("{list}[].{key}")).collect()
}

/// Wraps a bare function, in a call or in a tool's schema, as templates expect it.
pub(crate) fn with_function(mut json: Json) -> Json {
    if json["function"].is_object() {
        return json;
    }
    json.remove("type");
    let mut wrapped =
        Json::object([("id", json.remove("id")), ("type", "function".into()), ("function", json)]);
    wrapped.retain(|_, value| !value.is_null());
    wrapped
}

/// Rejects a message or a record whose text refers to something that the model cannot see.
pub(crate) fn reject_media(object: &Json) -> Result<(), InvalidChat> {
    let reason = "images, audio and video are not supported; use only text";
    object.find(&MEDIA_FIELDS).map_or(Ok(()), |(name, _)| Err(InvalidChat::new(name, reason)))
}

fn standard_role(role: &str) -> Result<&'static str, InvalidChat> {
    match role {
        "system" | "developer" => Ok("system"),
        "user" | "human" => Ok("user"),
        "assistant" | "gpt" | "chatgpt" | "model" | "function_call" | "tool_call" => {
            Ok("assistant")
        }
        "tool" | "function" | "observation" | "tool_response" | "ipython" => Ok("tool"),
        _ => {
            let reason = format!("unknown role {role:?}; use system, user, assistant or tool");
            Err(InvalidChat::new("role", &reason))
        }
    }
}

pub(crate) const MEDIA_FIELDS: [&str; 6] =
    ["image", "images", "audio", "audios", "video", "videos"];
pub(super) const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];
pub(super) const ARGUMENT_FIELDS: [&str; 4] = ["arguments", "parameters", "args", "input"];
pub(super) const THINK: &str = "<think>";
pub(super) const END_THINK: &str = "</think>";
const MISSING: &str = "missing; add it";
const TEXT_ONLY: &str = "must be a string or a list of text parts; images and audio are not \
                         supported, and calls belong in \"tool_calls\"";
