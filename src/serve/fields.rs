//! Parses and validates the fields of a request.

use std::fmt;
use std::ops::RangeInclusive;

use hyper::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::request::ApiEndpoint;
use super::{ApiError, ServedModel};
use crate::data::{ChatMessage, TextCodec};
use crate::model::Sampling;

/// The fields that have not been read yet.
pub struct Fields(Map<String, Value>);

impl Fields {
    /// Parses the JSON object in `body`.
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        let bad = |why: String| ApiError::new(StatusCode::BAD_REQUEST, why);
        match serde_json::from_slice(body) {
            Ok(Value::Object(fields)) => Ok(Self(fields)),
            Ok(_) => Err(bad("the body must be a JSON object".into())),
            Err(error) => Err(bad(format!("the body is not JSON: {error}"))),
        }
    }

    /// Removes and parses a field. `None` if it is missing or null.
    pub fn take<T: DeserializeOwned>(
        &mut self,
        name: &str,
        wanted: &str,
    ) -> Result<Option<T>, ApiError> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => match serde_json::from_value(value) {
                Ok(value) => Ok(Some(value)),
                Err(_) => Err(ApiError::wrong_field(name, wanted)),
            },
        }
    }

    /// Removes a number, which must be in `range`.
    pub fn number<T: DeserializeOwned + PartialOrd + fmt::Display>(
        &mut self,
        name: &str,
        default: T,
        range: RangeInclusive<T>,
    ) -> Result<T, ApiError> {
        let wanted = format!("expected a number from {} to {}", range.start(), range.end());
        let value = self.take(name, &wanted)?.unwrap_or(default);
        if range.contains(&value) { Ok(value) } else { Err(ApiError::wrong_field(name, wanted)) }
    }

    /// The sampling parameters, with OpenAI's defaults.
    pub fn sampling(&mut self) -> Result<Sampling, ApiError> {
        let temperature = self.number("temperature", 1.0, 0.0..=2.0)?;
        let top_k = self.number("top_k", 0, 0..=usize::MAX)?;
        let top_p = self.number("top_p", 1.0, 0.0..=1.0)?;
        // By top_p 0, clients mean greedy decoding. The most likely token is always kept.
        Ok(Sampling { temperature, top_k, top_p })
    }

    /// A string, a list of strings, a list of tokens, or a list of token lists.
    pub fn prompts(&mut self, model: &ServedModel) -> Result<Vec<Vec<u32>>, ApiError> {
        let is_plain = self.take("split_special_tokens", "expected a boolean")? == Some(true);
        let encode =
            if is_plain { TextCodec::encode_plain_prompt } else { TextCodec::encode_prompt };
        let encode = |text: &String| {
            check_length("prompt", text.len(), model)?;
            encode(&model.codec, text).map_err(|error| ApiError::wrong_field("prompt", error))
        };
        Ok(match self.take("prompt", "expected a string, or a list of strings or tokens")? {
            None => vec![Vec::new()],
            Some(Prompts::Text(text)) => vec![encode(&text)?],
            Some(Prompts::Tokens(tokens)) => vec![tokens],
            Some(Prompts::Texts(texts)) => texts.iter().map(encode).collect::<Result<_, _>>()?,
            Some(Prompts::TokenLists(lists)) => lists,
        })
    }

    /// At least one message.
    pub fn messages(&mut self, model: &ServedModel) -> Result<Vec<ChatMessage>, ApiError> {
        let wanted = "expected a list of messages, each with `role` and `content`";
        let messages =
            self.take::<Vec<Map<String, Value>>>("messages", wanted)?.unwrap_or_default();
        if messages.is_empty() {
            return Err(ApiError::wrong_field("messages", wanted));
        }
        let messages = messages.into_iter().enumerate();
        let messages = messages.map(|(i, message)| read_message(i, message));
        let messages = messages.collect::<Result<Vec<_>, _>>()?;
        let bytes = messages.iter().map(|message| message.content.len()).sum();
        check_length("messages", bytes, model).map(|()| messages)
    }

    /// The maximum length of a completion after a prompt of `prompt` tokens.
    pub fn max_tokens(
        &mut self,
        endpoint: ApiEndpoint,
        prompt: usize,
        context: usize,
    ) -> Result<usize, ApiError> {
        let wanted = "expected a positive integer";
        let (mut name, mut given) = ("max_tokens", self.take::<usize>("max_tokens", wanted)?);
        if endpoint == ApiEndpoint::ChatCompletions
            && let Some(count) = self.take("max_completion_tokens", wanted)?
        {
            (name, given) = ("max_completion_tokens", Some(count));
        }
        let room = context.saturating_sub(prompt);
        match given {
            _ if room == 0 => {
                let field =
                    if endpoint == ApiEndpoint::Completions { "prompt" } else { "messages" };
                let why = format!(
                    "{prompt} tokens leave no space for a completion; the context length is \
                     {context} (`neuroshard serve --context`)"
                );
                Err(ApiError::wrong_field(field, why))
            }
            Some(0) => Err(ApiError::wrong_field(name, wanted)),
            Some(count) if count > room => {
                let why = format!(
                    "{count} tokens after a prompt of {prompt} exceed the context length of \
                     {context} (`neuroshard serve --context`)"
                );
                Err(ApiError::wrong_field(name, why))
            }
            Some(count) => Ok(count),
            None if endpoint == ApiEndpoint::Completions => Ok(room.min(DEFAULT_TOKENS)),
            None => Ok(room),
        }
    }

    /// The stop strings.
    pub fn stop(&mut self) -> Result<Vec<String>, ApiError> {
        let wanted = "expected a string or at most 4 strings, none of them empty or very long";
        let stop = match self.take("stop", wanted)? {
            None => Vec::new(),
            Some(StopStrings::One(text)) => vec![text],
            Some(StopStrings::Many(texts)) => texts,
        };
        let is_fine = |text: &String| (1..=MAX_STOP_BYTES).contains(&text.len());
        if stop.len() <= MAX_STOPS && stop.iter().all(is_fine) {
            Ok(stop)
        } else {
            Err(ApiError::wrong_field("stop", wanted))
        }
    }

    /// Whether the client wants token counts at the end of a stream.
    pub fn stream_options(&mut self) -> Result<bool, ApiError> {
        let wanted = "expected an object such as {\"include_usage\": true}";
        let options = self.take::<Map<String, Value>>("stream_options", wanted)?;
        Ok(options.is_some_and(|options| options.get("include_usage") == Some(&Value::Bool(true))))
    }

    /// Checks that no remaining field would affect the completion.
    pub fn check_rest(&self) -> Result<(), ApiError> {
        for (name, value) in &self.0 {
            let says_nothing = match value {
                Value::Null | Value::Bool(false) => true,
                // `logprobs: 0` asks for the sampled token's probability.
                Value::Number(number) => number.as_f64() == Some(0.0) && name != "logprobs",
                Value::String(text) => text.is_empty(),
                Value::Array(list) => list.is_empty(),
                Value::Object(object) => object.is_empty(),
                Value::Bool(true) => false,
            };
            let is_default = NO_CHANGE.contains(&(name, &value.to_string()));
            if !says_nothing && !IGNORED.contains(&&name[..]) && !is_default {
                let why = "unsupported, and ignoring it would change the result; omit it";
                return Err(ApiError::wrong_field(name, why));
            }
        }
        Ok(())
    }
}

/// The forms of a prompt.
#[derive(Deserialize)]
#[serde(untagged)]
enum Prompts {
    Text(String),
    Tokens(Vec<u32>),
    Texts(Vec<String>),
    TokenLists(Vec<Vec<u32>>),
}

/// The forms of `stop`.
#[derive(Deserialize)]
#[serde(untagged)]
enum StopStrings {
    One(String),
    Many(Vec<String>),
}

/// Rejects text that certainly has too many tokens; tokenizing the longest bodies takes seconds.
fn check_length(field: &str, bytes: usize, model: &ServedModel) -> Result<(), ApiError> {
    let context = model.context;
    if bytes <= context.saturating_mul(MAX_TOKEN_BYTES) {
        return Ok(());
    }
    let why = format!(
        "{bytes} bytes leave no space for a completion; the context length is {context} tokens \
         (`neuroshard serve --context`)"
    );
    Err(ApiError::wrong_field(field, why))
}

/// Reads the message with this index.
fn read_message(i: usize, mut message: Map<String, Value>) -> Result<ChatMessage, ApiError> {
    let wrong =
        |name: &str, why: &str| ApiError::wrong_field(&format!("messages[{i}].{name}"), why);
    let role = match message.remove("role") {
        Some(Value::String(role)) if role == "developer" => "system".to_owned(),
        Some(Value::String(role)) if ["system", "user", "assistant"].contains(&&role[..]) => role,
        _ => return Err(wrong("role", "expected `system`, `user` or `assistant`")),
    };
    let text_only = "expected text; this model accepts neither images nor audio";
    let text = match message.remove("content") {
        Some(Value::String(text)) => text,
        Some(Value::Array(parts)) => {
            let text = |part: &Value| Some(part["text"].as_str()?.to_owned());
            let parts = parts.iter().map(text).collect::<Option<Vec<_>>>();
            parts.ok_or_else(|| wrong("content", text_only))?.concat()
        }
        _ => return Err(wrong("content", text_only)),
    };
    let used = |value: &Value| !(value.is_null() || value.as_array().is_some_and(Vec::is_empty));
    match message.iter().find(|(name, value)| *name != "name" && used(value)) {
        Some((name, _)) => Err(wrong(name, "unsupported; omit it")),
        None => Ok(ChatMessage { role, content: text }),
    }
}

/// Fields that do not affect the completion.
const IGNORED: &[&str] = &[
    "metadata",
    "parallel_tool_calls",
    "prediction",
    "prompt_cache_key",
    "prompt_cache_retention",
    "safety_identifier",
    "service_tier",
    "store",
    "user",
];
/// Values of unsupported fields that request the default behavior.
const NO_CHANGE: &[(&str, &str)] = &[
    ("best_of", "1"),
    ("modalities", r#"["text"]"#),
    ("response_format", r#"{"type":"text"}"#),
    ("tool_choice", r#""auto""#),
    ("tool_choice", r#""none""#),
];
/// OpenAI's default `max_tokens` for completions.
const DEFAULT_TOKENS: usize = 16;
/// An upper bound on the bytes per token of any tokenizer.
const MAX_TOKEN_BYTES: usize = 256;
const MAX_STOPS: usize = 4;
const MAX_STOP_BYTES: usize = 1000;
