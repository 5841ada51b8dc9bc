//! Parses a response that a client has saved, and reads what the server was free to choose.
//!
//! A malformed value is read as a default. `verify` then writes that, and reports the difference.

use std::collections::BTreeSet;
use std::fmt;

use neuroshard_base::diagnostic::OtherVersion;
use serde::Serialize;
use serde_json::Value;

use super::completion_text::StopStrings;
use super::fields::MAX_TOP_LOGPROBS;
use super::request::{ApiEndpoint, CompletionRequest, MAX_LOGPROBS};
use super::response::{CALL_ID_BITS, ResponseMetadata};
use super::{ChoiceReceipt, CompletionReceipt, Error};

/// A response, as the client received it.
#[derive(Clone, Debug)]
pub struct SavedCompletion {
    /// What a replay needs.
    pub receipt: CompletionReceipt,
    /// The whole response, or the events of a stream. Never empty.
    pub(super) parts: Vec<Value>,
    pub(super) is_stream: bool,
    endpoint: ApiEndpoint,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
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
        let is_stream = text.starts_with("data:");
        // In a stream, a byte order mark would hide the first event from some clients.
        let whole = text.trim_start_matches('\u{feff}');
        let mut texts = if is_stream { stream_events(text)? } else { vec![whole] };
        let is_complete = !is_stream || texts.pop_if(|last| *last == "[DONE]").is_some();
        let mut parts = texts.into_iter().map(parse_part).collect::<Result<Vec<_>, _>>()?;
        let last = parts.last_mut().ok_or(Error::NoReceipt)?;
        let receipt = read_receipt(&last["neuroshard"])?;
        require(is_complete, "a stream without `[DONE]`")?;
        let endpoint = if last["object"] == "text_completion" {
            require(receipt.output.tools.is_empty(), "tool calls outside a chat")?;
            ApiEndpoint::Completions
        } else {
            // The server could pass off a prompt of its own as the model's answer or call.
            require(!receipt.echo, "a chat with `echo`")?;
            let mut prompts = receipt.choices.iter().map(|choice| &choice.prompt_tokens);
            let first = prompts.next();
            require(prompts.all(|prompt| Some(prompt) == first), "a chat with several prompts")?;
            ApiEndpoint::ChatCompletions
        };
        Ok(Self { receipt, parts, is_stream, endpoint })
    }

    /// The length of the longest prompt plus completion, in tokens.
    pub fn positions(&self) -> usize {
        let count = |c: &ChoiceReceipt| c.prompt_tokens.len() + c.output_tokens.len();
        self.receipt.choices.iter().map(count).max().unwrap_or(0)
    }

    /// The request that this responds to. Its receipt keeps the signature, and is not compiled.
    pub(super) fn request(&self) -> CompletionRequest {
        let mut receipt = self.receipt.clone();
        for choice in &mut receipt.choices {
            choice.output_tokens.clear();
        }
        let ignored = items(&self.last()["ignored_fields"]).iter().filter_map(Value::as_str);
        CompletionRequest {
            endpoint: self.endpoint,
            stop: StopStrings::new(&receipt.stop),
            receipt,
            grammar: None,
            cache_salt: None,
            ignored: ignored.map(str::to_owned).collect(),
            stream: self.is_stream,
            include_usage: !self.last()["usage"].is_null(),
        }
    }

    /// Ids are read as numbers, so they cannot carry text into the client's next prompt.
    pub(super) fn metadata(&self) -> ResponseMetadata {
        let message = if self.is_stream { "delta" } else { "message" };
        let choices = self.parts.iter().flat_map(|part| items(&part["choices"]));
        let calls = choices.flat_map(|choice| items(&choice[message]["tool_calls"]));
        let mut seen = BTreeSet::new();
        let is_valid = |id: &u64| (*id >> CALL_ID_BITS) == 0 && seen.insert(*id);
        let call_ids = calls.filter_map(read_id).filter(is_valid).collect();
        let last = self.last();
        ResponseMetadata {
            id: read_id(last).unwrap_or(0),
            created: last["created"].as_u64().unwrap_or(0),
            model_name: last["model"].as_str().unwrap_or_default().to_owned(),
            call_ids,
        }
    }

    /// The tokens of all prompts that the server says came from its prefix cache.
    pub(super) fn cached_tokens(&self) -> usize {
        let details = &self.last()["usage"]["prompt_tokens_details"];
        details["cached_tokens"].as_u64().unwrap_or(0) as usize
    }

    fn last(&self) -> &Value {
        &self.parts[self.parts.len() - 1]
    }
}

/// The data of each server-sent event. Clients disagree about the rest of the SSE standard, so this
/// accepts only one `data` line per event, and one kind of line ending.
fn stream_events(text: &str) -> Result<Vec<&str>, Error> {
    let text = text.trim_end_matches(['\r', '\n']);
    let events = text.split(if text.contains('\r') { "\r\n\r\n" } else { "\n\n" });
    let data = events.map(|it| it.strip_prefix("data: ").filter(|it| !it.contains(['\r', '\n'])));
    let data = data.collect::<Option<_>>();
    data.ok_or(Error::Ambiguous("an event that is not one `data` line"))
}

/// Parses a whole response or one event. Parsers disagree about duplicate keys.
fn parse_part(text: &str) -> Result<Value, Error> {
    let part: Value = serde_json::from_str(text).map_err(|error| Error::Json("not JSON", error))?;
    if let Some(error) = part.get("error") {
        return Err(Error::ServerError(error["message"].clone()));
    }
    require(count_keys(text) == count_keys(&part.to_string()), "a duplicate key")?;
    Ok(part)
}

/// The number of keys in valid JSON, which is that of the colons outside strings.
fn count_keys(json: &str) -> usize {
    let mut count = 0;
    let mut is_in_string = false;
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b':' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn read_receipt(value: &Value) -> Result<CompletionReceipt, Error> {
    if value.is_null() {
        return Err(Error::NoReceipt);
    }
    if let Some(version) = value["version"].as_u64() {
        OtherVersion::check(version, CompletionReceipt::VERSION)?;
    }
    let receipt = serde_json::from_value::<CompletionReceipt>(value.clone());
    let receipt = receipt.map_err(|error| Error::Json("`neuroshard`", error))?;
    require(!receipt.choices.is_empty(), "a receipt without choices")?;
    let can_call = !receipt.output.tools.is_empty();
    require(can_call || !receipt.output.requires_call, "a forced call without tools")?;
    // A replay keeps all scores in memory.
    if let Some(top) = receipt.logprobs {
        let echo = usize::from(receipt.echo);
        let scored = |it: &ChoiceReceipt| echo * it.prompt_tokens.len() + it.output_tokens.len();
        let tokens: usize = receipt.choices.iter().map(scored).sum();
        let fits = top <= MAX_TOP_LOGPROBS as usize && tokens * top.max(1) <= MAX_LOGPROBS;
        require(fits, "so many `logprobs`")?;
    }
    Ok(receipt)
}

/// Refuses a response for having `what`, unless the condition holds.
fn require(holds: bool, what: &'static str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Ambiguous(what)) }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[][..], Vec::as_slice)
}

/// The hexadecimal number that ends the `id` of a response or of a call.
fn read_id(object: &Value) -> Option<u64> {
    u64::from_str_radix(object["id"].as_str()?.rsplit('-').next()?, 16).ok()
}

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
        let whole = SavedCompletion::parse(&format!("{{{receipt}}}")).unwrap();
        let stream = format!("data: {{}}\r\n\r\ndata: {{{receipt}}}\r\n\r\ndata: [DONE]\r\n");
        assert_eq!(whole.receipt, SavedCompletion::parse(&stream).unwrap().receipt);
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
            (r#"{"neuroshard":{"version":9}}"#, "version 9"),
            (r#"{"neuroshard":{"version":1}}"#, "missing field"),
            (":\rdata: {\"usage\":1}\r\r\ndata: {}", "not JSON"),
            ("data: {}\n\ndata: [DONE]\n\ndata: {\"usage\":1}", "not JSON"),
            (" data: {}\n\ndata: {}", "not JSON"),
            ("{}\ndata: {}", "not JSON"),
            ("data: {}\ndata: {}", "one `data` line"),
            ("data: {\r}", "one `data` line"),
            ("data: {}\n\n{}", "one `data` line"),
            ("data: \u{a0}{}", "not JSON"),
            ("data: {}\n\nevent: other\ndata: {}", "one `data` line"),
            ("data: {}\r\n\r\ndata: {}\n\ndata: {}", "one `data` line"),
            ("data: [DONE]", "no field `neuroshard`"),
        ] {
            let error = SavedCompletion::parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
