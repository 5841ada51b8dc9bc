//! The messages of a chat or instruction record, in the layouts of docs/DATA.md, section 10.

use serde_json::Value;

use crate::data::ChatMessage;

/// Why a record is not a chat that can be trained on.
#[derive(Debug, thiserror::Error)]
#[error("field {field:?}: {reason}")]
pub struct InvalidChat {
    field: String,
    reason: String,
}

/// Whether a record that `has` some fields is a chat.
pub fn is_chat(has: impl Fn(&str) -> bool) -> bool {
    [&LISTS[..], &QUESTIONS].concat().into_iter().any(&has)
        && [&LISTS[..], &ANSWERS].concat().into_iter().any(&has)
}

/// Whether [`parse`] looks at this field of a record.
pub fn is_chat_field(name: &str) -> bool {
    [&LISTS[..], &QUESTIONS, &INPUTS, &ANSWERS, &SYSTEM, &UNSUPPORTED, &SWITCHES]
        .concat()
        .contains(&name)
}

/// The messages of a record. At least one is the assistant's.
pub fn parse(record: &Value) -> Result<Vec<ChatMessage>, InvalidChat> {
    check_supported(record, "")?;
    let mut messages = Vec::new();
    let last_field = if let Some((field, list)) = find(record, &LISTS) {
        messages = list_of_messages(field, list)?;
        field
    } else {
        let missing = "missing; a chat needs \"messages\" or \"conversations\", or a \"prompt\" or \
                       \"instruction\" with its answer";
        let question = find(record, &QUESTIONS).ok_or_else(|| invalid(LISTS[0], missing))?;
        let missing = "missing; give the answer in it, or in \"output\" or \"response\"";
        let answer = find(record, &ANSWERS).ok_or_else(|| invalid(ANSWERS[0], missing))?;
        for (role, (field, value)) in [("user", question), ("assistant", answer)] {
            if value.is_array() {
                messages.extend(list_of_messages(field, value)?);
                continue;
            }
            let mut content = text(field, value)?;
            if let Some((field, input)) = find_nonempty(record, &INPUTS).filter(|_| role == "user")
            {
                content = format!("{content}\n\n{}", text(field, input)?);
            }
            messages.push(ChatMessage { role: role.into(), content });
        }
        answer.0
    };
    if !messages.iter().any(|it| it.role == "assistant" && !it.content.is_empty()) {
        return Err(invalid(last_field, "no answer of the assistant to learn from; add one"));
    }
    if let Some((field, system)) = find_nonempty(record, &SYSTEM)
        && messages[0].role != "system"
    {
        let content = text(field, system)?;
        messages.insert(0, ChatMessage { role: "system".into(), content });
    }
    Ok(messages)
}

fn list_of_messages(field: &str, list: &Value) -> Result<Vec<ChatMessage>, InvalidChat> {
    let list = list.as_array().ok_or_else(|| invalid(field, "must be a list of messages"))?;
    let parse_message = |(index, message): (usize, &Value)| {
        let place = format!("{field}[{index}].");
        check_supported(message, &place)?;
        let get = |names: &[&'static str; 2]| {
            let missing = || invalid(&format!("{place}{}", names[0]), "missing; add it");
            let (name, value) = find(message, names).ok_or_else(missing)?;
            Ok((format!("{place}{name}"), value))
        };
        let (field, role) = get(&["role", "from"])?;
        let role = match &text(&field, role)?.to_lowercase()[..] {
            "system" | "developer" => "system",
            "user" | "human" => "user",
            "assistant" | "gpt" => "assistant",
            other => {
                let reason = format!("unknown role {other:?}; use system, user or assistant");
                return Err(invalid(&field, &reason));
            }
        };
        let (field, content) = get(&["content", "value"])?;
        Ok(ChatMessage { role: role.into(), content: text(&field, content)? })
    };
    list.iter().enumerate().map(parse_message).collect()
}

/// A string, or the joined texts of a list of parts.
fn text(field: &str, value: &Value) -> Result<String, InvalidChat> {
    let text = match value {
        Value::Array(parts) => parts.iter().map(|part| part["text"].as_str()).collect(),
        _ => value.as_str().map(str::to_owned),
    };
    text.ok_or_else(|| invalid(field, "must be a string, or a list of parts that have a \"text\""))
}

/// Rejects what would change the meaning of a chat if it were dropped silently.
fn check_supported(object: &Value, place: &str) -> Result<(), InvalidChat> {
    let unsupported = UNSUPPORTED.into_iter().find(|&name| !is_empty(&object[name]));
    let is_off = |name: &&str| object[name] == false || object[name].as_f64() == Some(0.0);
    // A numeric label is usually a class.
    let off = SWITCHES.into_iter().filter(is_off).find(|&it| it != "label" || object[it] == false);
    let reason = "not supported; write the chat as plain system, user and assistant messages";
    unsupported.or(off).map_or(Ok(()), |name| Err(invalid(&format!("{place}{name}"), reason)))
}

/// The first of `names` that is not null.
fn find<'a>(object: &'a Value, names: &[&'static str]) -> Option<(&'static str, &'a Value)> {
    names.iter().map(|&name| (name, &object[name])).find(|(_, value)| !value.is_null())
}

fn find_nonempty<'a>(
    object: &'a Value,
    names: &[&'static str],
) -> Option<(&'static str, &'a Value)> {
    names.iter().map(|&name| (name, &object[name])).find(|(_, value)| !is_empty(value))
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
}

fn invalid(field: &str, reason: &str) -> InvalidChat {
    InvalidChat { field: field.into(), reason: reason.into() }
}

/// The fields that hold a whole chat.
pub const LISTS: [&str; 3] = ["messages", "conversations", "conversation"];
const QUESTIONS: [&str; 2] = ["instruction", "prompt"];
const INPUTS: [&str; 2] = ["input", "context"];
const ANSWERS: [&str; 3] = ["completion", "output", "response"];
const SYSTEM: [&str; 2] = ["system", "system_prompt"];
const UNSUPPORTED: [&str; 9] = [
    "tools",
    "tool_calls",
    "functions",
    "function_call",
    "history",
    "image",
    "images",
    "audio",
    "reasoning_content",
];
/// If one of these is false or 0, the answer is not meant to be learned.
const SWITCHES: [&str; 4] = ["weight", "loss", "train", "label"];
