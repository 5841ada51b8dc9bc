//! Parses a response that a client has saved.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::fields::MAX_TOP_LOGPROBS;
use super::request::ApiEndpoint;
use super::saved_layout::{LayoutCheck, expect_only, require};
use super::{ChoiceReceipt, CompletionReceipt, Error};

/// A response, as the client received it.
#[derive(Clone, Debug)]
pub struct SavedCompletion {
    /// What a replay needs.
    pub receipt: CompletionReceipt,
    /// What the client sees.
    pub shown: Vec<ShownChoice>,
    /// The token counts, if the response has them.
    pub usage: Option<Usage>,
}

/// The visible part of one completion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShownChoice {
    /// The text, or the content of the message.
    pub text: String,
    /// The name and the arguments of each call.
    pub tool_calls: Vec<[String; 2]>,
    /// `stop`, `length` or `tool_calls`.
    pub finish_reason: String,
    /// The lists in `logprobs` that are not empty, by name.
    pub logprobs: BTreeMap<String, Vec<Value>>,
}

impl ShownChoice {
    /// The endpoint whose format the `logprobs` have.
    pub(super) fn endpoint(&self) -> ApiEndpoint {
        let is_chat = self.logprobs.contains_key("content");
        if is_chat { ApiEndpoint::ChatCompletions } else { ApiEndpoint::Completions }
    }

    /// Appends the `tool_calls` of a message or of a chunk. Each must be whole, since a client
    /// would join two that have the same index.
    fn add_tool_calls(&mut self, calls: &Value, is_stream: bool) -> Result<(), Error> {
        if calls.is_null() {
            return Ok(());
        }
        let malformed = || Error::Ambiguous("malformed `tool_calls`".into());
        for call in calls.as_array().ok_or_else(malformed)? {
            expect_only(call, &["index", "id", "type", "function"])?;
            expect_only(&call["function"], &["name", "arguments"])?;
            if call["type"] != "function" || is_stream && call["index"] != self.tool_calls.len() {
                return Err(malformed());
            }
            let text = |name: &str| call["function"][name].as_str().ok_or_else(malformed);
            self.tool_calls.push([text("name")?.into(), text("arguments")?.into()]);
        }
        Ok(())
    }

    /// Appends the `logprobs` of a response or of a chunk.
    pub(super) fn add_logprobs(&mut self, logprobs: &Value) -> Result<(), Error> {
        if !logprobs.is_object() && !logprobs.is_null() {
            return Err(Error::Ambiguous("malformed `logprobs`".into()));
        }
        for (name, list) in logprobs.as_object().into_iter().flatten() {
            let list = list_items(name, list)?;
            if !list.is_empty() {
                self.logprobs.entry(name.clone()).or_default().extend_from_slice(list);
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The prompt tokens. A prompt with several completions counts once.
    pub prompt_tokens: usize,
    pub completion_tokens: usize,
    pub total_tokens: usize,
}

impl Usage {
    /// Counts the tokens of all choices. Choices with the same prompt must be adjacent.
    pub fn from_choices(choices: &[ChoiceReceipt]) -> Self {
        let completion_tokens = choices.iter().map(|choice| choice.output_tokens.len()).sum();
        let mut prompts = choices.iter().map(|choice| &choice.prompt_tokens).collect::<Vec<_>>();
        prompts.dedup();
        let prompt_tokens = prompts.into_iter().map(Vec::len).sum();
        Self { prompt_tokens, completion_tokens, total_tokens: prompt_tokens + completion_tokens }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prompt_tokens, completion_tokens, total_tokens } = self;
        write!(f, "{prompt_tokens} + {completion_tokens} = {total_tokens} tokens")
    }
}

impl SavedCompletion {
    /// Reads a response: its JSON, or the server-sent events of a stream.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let text = &text.replace("\r\n", "\n")[..];
        let is_stream = text.starts_with("data:");
        let mut text_field = None;
        // In a stream, a byte order mark would hide the first event from some clients.
        let whole = text.trim_start_matches('\u{feff}');
        let parts = if is_stream { stream_events(text)? } else { vec![whole] };
        let mut layout = LayoutCheck::default();
        let mut receipt = None;
        let mut shown = Vec::<ShownChoice>::new();
        let mut usage = None;
        for json in parts {
            let mut part: Value =
                serde_json::from_str(json).map_err(|error| Error::Json("not JSON", error))?;
            if let Some(error) = part.get("error") {
                return Err(Error::ServerError(error["message"].clone()));
            }
            expect_only(&part, RESPONSE_FIELDS)?;
            for (place, choice) in list_items("choices", &part["choices"])?.iter().enumerate() {
                let no_index = || Error::Ambiguous("a choice without an index".into());
                let index = choice["index"].as_u64().ok_or_else(no_index)? as usize;
                if index >= MAX_CHOICES {
                    return Err(Error::ChoiceIndex(index));
                }
                // In a stream, choices may first appear out of order.
                shown.resize(shown.len().max(index + 1), ShownChoice::default());
                let (field, text) = choice_text(choice, is_stream)?;
                if index != if is_stream && place == 0 { index } else { place } {
                    return Err(Error::Ambiguous("a choice out of order".into()));
                }
                if *text_field.get_or_insert(field) != field {
                    return Err(Error::Ambiguous("both text and chat messages".into()));
                }
                shown[index].text.push_str(text);
                shown[index].add_tool_calls(&choice[field]["tool_calls"], is_stream)?;
                shown[index].add_logprobs(&choice["logprobs"])?;
                shown[index].finish_reason.push_str(choice["finish_reason"].as_str().unwrap_or(""));
            }
            layout.check(json, &part, is_stream)?;
            if !part["usage"].is_null() {
                let read = serde_json::from_value(part["usage"].take());
                usage = Some(read.map_err(|error| Error::Json("`usage`", error))?);
            }
            if !part["neuroshard"].is_null() {
                receipt = Some(read_receipt(part["neuroshard"].take())?);
            }
        }
        let receipt = receipt.ok_or(Error::NoReceipt)?;
        if shown.is_empty() || receipt.choices.len() != shown.len() {
            return Err(Error::ChoiceCount);
        }
        // The server could pass off a prompt of its own as the model's answer or call.
        let is_plain = text_field == Some("text") && receipt.tool_call_format.is_none();
        require(is_plain || !receipt.echo, "a chat with `echo`")?;
        Ok(Self { receipt, shown, usage })
    }

    /// The length of the longest prompt plus completion, in tokens.
    pub fn positions(&self) -> usize {
        let count = |c: &ChoiceReceipt| c.prompt_tokens.len() + c.output_tokens.len();
        self.receipt.choices.iter().map(count).max().unwrap_or(0)
    }
}

/// The data of each server-sent event. Clients disagree about the rest of the SSE standard, so this
/// accepts only what the server writes: one `data` line per event, and `[DONE]` only at the end.
fn stream_events(text: &str) -> Result<Vec<&str>, Error> {
    let text = text.trim_end_matches('\n');
    let events = text.strip_suffix("\n\ndata: [DONE]").unwrap_or(text).split("\n\n");
    let data = events.map(|it| it.strip_prefix("data: ").filter(|it| !it.contains(['\r', '\n'])));
    let data = data.collect::<Option<_>>();
    data.ok_or_else(|| Error::Ambiguous("an event that is not one `data` line".into()))
}

/// The items of a list that may be absent. JavaScript would also index an object with the key "0".
fn list_items<'a>(name: &str, value: &'a Value) -> Result<&'a [Value], Error> {
    match value {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => Err(Error::Ambiguous(format!("a field {name:.40?} that is not a list"))),
    }
}

/// The field of a choice that has its text, and that text. Nothing else that a client would show
/// may be there, because the replay would not cover it.
fn choice_text(choice: &Value, is_stream: bool) -> Result<(&'static str, &str), Error> {
    let chat = if is_stream { "delta" } else { "message" };
    let field = if choice[chat].is_null() { "text" } else { chat };
    expect_only(choice, &["index", "finish_reason", "logprobs", field])?;
    expect_only(&choice[chat], &["role", "content", "tool_calls"])?;
    let role = &choice[chat]["role"];
    match if choice[chat].is_object() { &choice[chat]["content"] } else { &choice["text"] } {
        _ if !role.is_null() && role != "assistant" => Err(Error::Ambiguous("another role".into())),
        Value::String(text) => Ok((field, text)),
        Value::Null if choice[field].is_object() => Ok((field, "")),
        _ => Err(Error::Ambiguous(format!("a `{field}` that is not text"))),
    }
}

fn read_receipt(value: Value) -> Result<CompletionReceipt, Error> {
    let version = value["version"].clone();
    if version != CompletionReceipt::VERSION {
        return Err(Error::Version(version));
    }
    // A replay keeps this many scores per token in memory.
    if let Some(top) = value["logprobs"].as_u64().filter(|&top| top > MAX_TOP_LOGPROBS as u64) {
        return Err(Error::Logprobs(top));
    }
    serde_json::from_value(value).map_err(|error| Error::Json("`neuroshard`", error))
}

const RESPONSE_FIELDS: &[&str] = &[
    "id",
    "object",
    "created",
    "model",
    "system_fingerprint",
    "choices",
    "usage",
    "neuroshard",
    "ignored_fields",
];
/// No server returns more choices for one request.
const MAX_CHOICES: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_and_whole_responses_parse_alike() {
        let receipt = r#""neuroshard":{"version":1,"model":"00",
            "sampling":{"temperature":1.0,"top_k":0,"top_p":1.0},
            "max_tokens":3,"stop":[],"echo":false,
            "choices":[{"seed":1,"prompt_tokens":[1],"output_tokens":[2,3]}]}"#
            .replace("\"00\"", &format!("\"{}\"", "0".repeat(64)))
            .replace('\n', "");
        let whole = format!(
            r#"{{"choices":[{{"index":0,"message":{{"content":"ab"}},
            "finish_reason":"stop"}}],{receipt}}}"#
        );
        let stream = format!(
            "data: {{\"choices\":[{{\"index\":0,\"delta\":{{\"content\":\"a\"}}}}]}}\n\n\
             data: {{\"choices\":[{{\"index\":0,\"delta\":{{\"content\":\"b\"}}}}]}}\r\n\r\n\
             data: {{\"choices\":[{{\"index\":0,\"delta\":{{}},\
             \"finish_reason\":\"stop\"}}],{receipt}}}\n\n\
             data: [DONE]\n\n"
        );
        let whole = SavedCompletion::parse(&whole).unwrap();
        let stream = SavedCompletion::parse(&stream).unwrap();
        assert_eq!((&whole.shown, &whole.receipt), (&stream.shown, &stream.receipt));
        let text = "ab".into();
        let finish_reason = "stop".into();
        assert_eq!(whole.shown, [ShownChoice { text, finish_reason, ..ShownChoice::default() }]);
        // The signature covers this text, so it must not gain the settings that were added later.
        let written = format!("\"neuroshard\":{}", serde_json::to_string(&whole.receipt).unwrap());
        assert_eq!(written, receipt.replace(' ', ""));
        assert_eq!(whole.positions(), 3);
    }

    #[test]
    fn invalid_responses_are_explained() {
        for (text, why) in [
            ("", "not JSON"),
            ("{}", "no field `neuroshard`"),
            (r#"{"error":{"message":"too long"}}"#, "too long"),
            (r#"{"choices":[{"index":99999}]}"#, "index 99999"),
            (r#"{"neuroshard":{"version":9}}"#, "version 9"),
            (r#"{"neuroshard":{"version":1}}"#, "missing field"),
            (r#"{"neuroshard":{"version":1,"logprobs":21}}"#, "21 alternatives"),
            (r#"{"usage":1}"#, "`usage`"),
            // A client would show something that the replay does not cover.
            (r#"{"choices":[{"index":0,"text":"a","message":{"content":"b"}}]}"#, "\"text\""),
            (r#"{"choices":[{"index":0,"message":{"content":["b"]}}]}"#, "not text"),
            (r#"{"choices":[{"index":0,"message":{"tool_calls":[1]}}]}"#, "tool_calls"),
            (r#"{"choices":[{"index":0,"message":{"role":"system"}}]}"#, "another role"),
            (r#"{"choices":[{"index":0,"text":"a"},{"index":0,"text":"b"}]}"#, "out of order"),
            (":\rdata: {\"usage\":1}\r\r\ndata: {}", "not JSON"),
            ("data: {}\n\ndata: [DONE]\n\ndata: {\"usage\":1}", "not JSON"),
            (" data: {}\n\ndata: {}", "not JSON"),
            ("{}\ndata: {}", "not JSON"),
            ("data: {}\ndata: {}", "one `data` line"),
            ("data: {\r}", "one `data` line"),
            ("data: {}\n\n{}", "one `data` line"),
            (r#"{"output_text":"a"}"#, "the field"),
            (r#"data: {"choices":{"0":{"index":0,"text":"a"}}}"#, "not a list"),
            (r#"{"choices":[{"index":0,"text":"","logprobs":{"tokens":"a"}}]}"#, "not a list"),
            (r#"data: {"Choices":[{"index":0,"text":"a"}]}"#, "the field"),
            (r#"data: {"choice\u017f":[{"index":0,"text":"a"}]}"#, "the field"),
            (r#"{"choices":[{"index":0,"text":"a","Text":""}]}"#, "the field"),
            ("data: \u{a0}{}", "not JSON"),
            ("data: {}\n\nevent: other\ndata: {}", "one `data` line"),
            (
                "data: {\"choices\":[{\"index\":0,\"text\":\"a\"}]}\n\n\
                 data: {\"choices\":[{\"index\":0,\"delta\":{}}]}",
                "both text and chat",
            ),
        ] {
            let error = SavedCompletion::parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
