//! Checks that a saved response is laid out as the server does it. Clients agree on how to read
//! that layout, but each skips or overwrites different parts of any other.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Error;
use super::unsupported::is_empty;

/// What the earlier events of a response allow in the next.
#[derive(Default)]
pub struct LayoutCheck {
    header: Option<[Value; 5]>,
    /// The indices of the choices that have a `finish_reason`.
    finished: BTreeSet<Option<u64>>,
    call_ids: BTreeSet<String>,
    has_ended: bool,
}

impl LayoutCheck {
    /// Checks a whole response or the next event: its `text`, and the `part` parsed from it.
    pub fn check(&mut self, text: &str, part: &Value, is_stream: bool) -> Result<(), Error> {
        require(part.is_object(), "JSON that is not an object")?;
        require(count_keys(text) == count_keys(&part.to_string()), "a duplicate key")?;
        require(!self.has_ended, "an event after the usage or the receipt")?;
        let usage = &part["usage"];
        self.has_ended = !usage.is_null() || !part["neuroshard"].is_null();
        // OpenAI's clients skip a chunk with another `object` or `id`.
        let header = HEADER_FIELDS.map(|name| part[name].clone());
        let first = self.header.get_or_insert_with(|| header.clone());
        require(*first == header, "events of different responses")?;
        require(usage.is_null() || usage.is_object(), "malformed `usage`")?;
        expect_only(usage, USAGE_FIELDS)?;
        expect_only(&usage["prompt_tokens_details"], &["cached_tokens"])?;
        let choices = items(&part["choices"]);
        require(!is_stream || choices.len() + usize::from(!usage.is_null()) <= 1, MERGED)?;
        choices.iter().try_for_each(|choice| self.check_choice(choice, is_stream))
    }

    fn check_choice(&mut self, choice: &Value, is_stream: bool) -> Result<(), Error> {
        let index = choice["index"].as_u64();
        require(!self.finished.contains(&index), "a chunk after the `finish_reason`")?;
        let finish = &choice["finish_reason"];
        if !finish.is_null() {
            self.finished.insert(index);
        }
        let message = &choice[if is_stream { "delta" } else { "message" }];
        let lists: &[&str] = if message.is_null() { TEXT_LOGPROBS } else { &["content"] };
        expect_only(&choice["logprobs"], lists)?;
        let calls = items(&message["tool_calls"]);
        for call in calls {
            // A client sends the id back in its next prompt.
            let id = call["id"].as_str().unwrap_or_default();
            let is_plain = id.len() == 9 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
            require(is_plain && self.call_ids.insert(id.into()), "a call with such an `id`")?;
        }
        // Many clients handle only one of these in each chunk.
        let contents = [&choice["text"], &message["role"], &message["content"], finish];
        let count = contents.into_iter().filter(|value| !is_empty(value)).count() + calls.len();
        require(!is_stream || count <= 1, MERGED)
    }
}

/// Clients add null fields when they save a response. Those must be in lower case, because Go
/// ignores case, and must not replace the text that a client has accumulated.
pub fn expect_only(object: &Value, known: &[&str]) -> Result<(), Error> {
    let is_harmless = |name: &str, value: &Value| {
        value.is_null()
            && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            && !["text", "message", "delta"].contains(&name)
    };
    let mut fields = object.as_object().into_iter().flatten();
    let other =
        fields.find(|(name, value)| !known.contains(&&name[..]) && !is_harmless(name, value));
    other.map_or(Ok(()), |(name, _)| Err(Error::Ambiguous(format!("the field {name:.40?}"))))
}

/// Refuses a response for having `what`, unless the condition holds.
pub fn require(holds: bool, what: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Ambiguous(what.into())) }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[][..], Vec::as_slice)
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

const MERGED: &str = "several chunks in one event";
const HEADER_FIELDS: [&str; 5] = ["id", "object", "created", "model", "system_fingerprint"];
const TEXT_LOGPROBS: &[&str] = &["tokens", "token_logprobs", "top_logprobs", "text_offset"];
const USAGE_FIELDS: &[&str] =
    &["prompt_tokens", "completion_tokens", "total_tokens", "prompt_tokens_details"];
