//! Reads the messages of a chat request.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::ApiError;
use super::unsupported::is_empty;
use crate::data::ChatMessage;

/// Reads the message with index `i`. The names of the fields that are not used go to `ignored`.
pub fn read_message(
    i: usize,
    mut message: Map<String, Value>,
    ignored: &mut BTreeSet<String>,
) -> Result<ChatMessage, ApiError> {
    let wrong =
        |name: &str, why: &str| ApiError::wrong_field(&format!("messages[{i}].{name}"), why);
    let role = match message.remove("role").as_ref().and_then(Value::as_str) {
        Some("developer") => "system",
        Some("function") => "tool",
        Some(role @ ("system" | "user" | "assistant" | "tool")) => role,
        _ => return Err(wrong("role", "expected `system`, `user`, `assistant` or `tool`")),
    }
    .to_owned();
    let text_only = "expected text; this model accepts neither images nor audio";
    let mut content = match message.remove("content").unwrap_or_default() {
        Value::String(text) => text,
        Value::Null if role == "assistant" || role == "tool" => String::new(),
        Value::Array(parts) => {
            let texts = parts.iter().map(|part| part.as_str().or(part["text"].as_str()));
            texts.collect::<Option<_>>().ok_or_else(|| wrong("content", text_only))?
        }
        _ => return Err(wrong("content", text_only)),
    };
    // Another model may have called tools earlier in the chat. Their results would make no sense
    // without the calls, so each becomes a line of the message.
    let calls = match message.remove("tool_calls").unwrap_or_default() {
        Value::Null => Vec::new(),
        Value::Array(calls) => calls,
        _ => return Err(wrong("tool_calls", "expected a list")),
    };
    let old_call = message.remove("function_call").filter(|call| !call.is_null());
    for call in calls.iter().chain(&old_call) {
        let Some(call) = call.get("function").unwrap_or(call).as_object() else {
            return Err(wrong("tool_calls", "expected objects, each with a `function`"));
        };
        content += &format!("{}{}", if content.is_empty() { "" } else { "\n" }, json!(call));
    }
    for (name, _) in message.iter().filter(|(_, value)| !is_empty(value)) {
        if ["audio", "images"].contains(&&name[..]) {
            return Err(wrong(name, text_only));
        }
        ignored.insert(format!("messages[].{name}"));
    }
    Ok(ChatMessage { role, content })
}
