//! The chat in a record, in the layouts of docs/internals/datasets.md, section 10.

use neuroshard_base::naming::named;
use serde_json::Value as Json;

use crate::chat::json::JsonExt;
use crate::chat::message::{MEDIA_FIELDS, reject_media, with_function};
use crate::chat::switches;
use crate::{Chat, ChatMessage, Columns, InvalidChat};

/// Whether a record that `has` some fields is a chat, or a preference pair that [`parse`] refuses.
pub fn is_chat(has: impl Fn(&str) -> bool) -> bool {
    let has_any = |names: &[&str]| names.iter().any(|name| has(name));
    has_any(&CHAT_FIELDS)
        || has_any(&QUESTIONS) && has_any(&ANSWERS)
        || has_any(&CHOSEN) && has_any(&REJECTED)
}

/// Whether [`parse`] looks at this field of a record.
pub fn is_chat_field(name: &str) -> bool {
    let groups = [
        &CHAT_FIELDS[..],
        &QUESTIONS,
        &INPUTS,
        &ANSWERS,
        &SYSTEM,
        &TOOLS,
        &REJECTED,
        &MEDIA_FIELDS,
        &["history", "documents", "chat_template_kwargs"],
    ];
    groups.iter().any(|group| group.contains(&name)) || switches::is_switch(name, &Json::Bool(true))
}

/// Whether this field, in any case, keeps its meaning beside a named question and answer. Other
/// questions and answers have none, so the chosen answer of a preference pair can be trained on.
pub fn accompanies_pair(name: &str) -> bool {
    let name = &name.to_lowercase()[..];
    let replaced = [&CHAT_FIELDS[..], &QUESTIONS, &ANSWERS, &REJECTED];
    is_chat_field(name) && !replaced.iter().any(|group| group.contains(&name))
}

/// The chat of a record, in which at least one answer counts, and the fields that it does not use.
pub fn parse(mut record: Json, columns: &Columns) -> Result<(Chat, Vec<String>), InvalidChat> {
    let Columns::QuestionAndAnswer(question, answer) = columns else {
        return parse_standard(record);
    };
    let names = [(question, QUESTIONS[0]), (answer, PAIR_ANSWER)];
    let mut standard = Json::Null;
    for (own, name) in names {
        let value = match record.remove(own) {
            Json::Null => return Err(InvalidChat::new(own, "missing; add it")),
            // The answer to an exercise may be a number.
            scalar @ (Json::Number(_) | Json::Bool(_)) => scalar.to_text().into(),
            value => value,
        };
        standard.set(name, value);
    }
    let mut unused = Vec::new();
    for (name, value) in record.fields().filter(|(_, value)| !value.is_empty()) {
        if accompanies_pair(name) && standard[name.to_lowercase()].is_null() {
            standard.set(&name.to_lowercase(), value.clone());
        } else {
            unused.push(name.clone());
        }
    }
    let with_own_name = |error: InvalidChat| match names.iter().find(|it| it.1 == error.field) {
        Some((own, _)) => InvalidChat::new(own, &error.reason),
        None => error,
    };
    let (chat, others) = parse_standard(standard).map_err(with_own_name)?;
    Ok((chat, [unused, others].concat()))
}

fn parse_standard(mut record: Json) -> Result<(Chat, Vec<String>), InvalidChat> {
    check_supported(&record)?;
    let (field, mut messages) = match take(&mut record, &CHAT_FIELDS) {
        Some((field, list)) => (field, list_of_messages(field, &list.unquoted())?),
        None => question_and_answer(&mut record)?,
    };
    if !messages.iter().any(|message| message.is_trained && message.has_targets()) {
        let reason = "no answer of the assistant to learn from; add one, or switch one on";
        return Err(InvalidChat::new(field, reason));
    }
    // A client may send such a message, but training on it would teach silence.
    if let Some(index) = messages.iter().position(|it| it.is_trained && !it.has_targets()) {
        let reason = format!("message {index} of the chat is a blank answer; remove it");
        return Err(InvalidChat::new(field, &reason));
    }
    if messages[0].role != "system"
        && let Some((field, system)) = take(&mut record, &SYSTEM).filter(|it| !it.1.is_empty())
    {
        messages.insert(0, message("system", field, system)?);
    }
    let mut chat = Chat::from(messages);
    if let Some((field, tools)) = take(&mut record, &TOOLS).filter(|it| !it.1.is_empty()) {
        let invalid = || InvalidChat::new(field, "must be a list of the functions' JSON schemas");
        for tool in tools.unquoted().as_array().ok_or_else(invalid)? {
            let tool = Some(tool.unquoted()).filter(Json::is_object).ok_or_else(invalid)?;
            chat.tools.push(with_function(tool));
        }
    }
    if record["chat_template_kwargs"].unquoted().is_object() {
        chat.variables = record.remove("chat_template_kwargs").unquoted();
    }
    if !record["documents"].is_empty() {
        chat.variables.set("documents", record.remove("documents").unquoted());
    }
    // Many datasets repeat the first question in a column.
    let is_copy = |value: &Json| {
        value.as_str().is_some_and(|text| chat.messages.iter().any(|it| it.parts == [text]))
    };
    record.retain(|name, value| {
        let is_layout_copy = is_chat_field(name) && is_copy(value);
        !(value.is_empty() || record_switch(name, value).is_some() || is_layout_copy)
    });
    Ok((chat, record.fields().map(|(name, _)| name.clone()).collect()))
}

/// Rejects a record that would teach something other than what it means.
fn check_supported(record: &Json) -> Result<(), InvalidChat> {
    if let Some((field, _)) = record.find(&REJECTED) {
        let reason = format!(
            "this is a preference pair, and preference training such as DPO is not supported; to \
             train on the chosen answer, name it with {}, or keep only that, in \"messages\"",
            named("Columns::QuestionAndAnswer")
        );
        return Err(InvalidChat::new(field, &reason));
    }
    for (name, value) in record.fields() {
        if record_switch(name, value) == Some(false) {
            let reason = "the record is switched off, or is a negative example of preference \
                          data; remove it";
            return Err(InvalidChat::new(name, reason));
        }
    }
    reject_media(record)
}

/// Whether this field switches the record on or off. A score, such as a `loss` of 2.3, does not.
fn record_switch(name: &str, value: &Json) -> Option<bool> {
    let field = switches::is_switch(name, value).then(|| Json::object([(name, value.clone())]))?;
    switches::read(&field).ok()?
}

/// The messages of an instruction record, and the field of its answer.
fn question_and_answer(record: &mut Json) -> Result<(&'static str, Vec<ChatMessage>), InvalidChat> {
    let missing = "missing; a chat needs \"messages\" or \"conversations\", or a \"prompt\" or \
                   \"instruction\" with its answer";
    let (field, mut question) =
        take(record, &QUESTIONS).ok_or_else(|| InvalidChat::new(CHAT_FIELDS[0], missing))?;
    if let Json::String(text) = &mut question
        && let Some((field, input)) = take(record, &INPUTS).filter(|it| !it.1.is_empty())
    {
        *text += &format!("\n\n{}", message("user", field, input)?.content());
    }
    let mut messages = history(&record.remove("history").unquoted())?;
    for message in one_or_more("user", field, question)? {
        messages.push(message.masked());
    }
    let missing = "missing; give the answer in it, or in \"output\" or \"response\"";
    let (field, answer) =
        take(record, &ANSWERS).ok_or_else(|| InvalidChat::new(ANSWERS[0], missing))?;
    if field == "completion" {
        messages = messages.into_iter().map(ChatMessage::masked).collect();
    }
    messages.extend(one_or_more("assistant", field, answer)?);
    Ok((field, messages))
}

/// LLaMA-Factory's earlier turns, whose answers count as they do there.
fn history(pairs: &Json) -> Result<Vec<ChatMessage>, InvalidChat> {
    let invalid = || InvalidChat::new("history", "must be a list of [question, answer] pairs");
    let mut messages = Vec::new();
    if pairs.is_empty() {
        return Ok(messages);
    }
    for pair in pairs.as_array().ok_or_else(invalid)? {
        let Some([question, answer]) = pair.as_array().map(Vec::as_slice) else {
            return Err(invalid());
        };
        messages.push(message("user", "history", question.clone())?);
        messages.push(message("assistant", "history", answer.clone())?);
    }
    Ok(messages)
}

/// A list of messages, or the text of one with this `role`.
fn one_or_more(role: &str, field: &str, value: Json) -> Result<Vec<ChatMessage>, InvalidChat> {
    match value {
        Json::Array(_) => list_of_messages(field, &value),
        _ => Ok(vec![message(role, field, value)?]),
    }
}

fn list_of_messages(field: &str, list: &Json) -> Result<Vec<ChatMessage>, InvalidChat> {
    let list = list.as_array();
    let list = list.ok_or_else(|| InvalidChat::new(field, "must be a list of messages"))?;
    ChatMessage::parse_list(field, list)
}

fn message(role: &str, field: &str, content: Json) -> Result<ChatMessage, InvalidChat> {
    let parsed = ChatMessage::parse(&Json::object([("role", role.into()), ("content", content)]));
    parsed.map_err(|error| InvalidChat { field: field.into(), ..error })
}

/// Removes the first of `names` that is not empty, or else the first that is not null.
fn take(record: &mut Json, names: &[&'static str]) -> Option<(&'static str, Json)> {
    let present = names.iter().copied().find(|&name| !record[name].is_null());
    let name = record.find(names).map(|(name, _)| name).or(present)?;
    Some((name, record.remove(name)))
}

/// The fields that hold a whole chat.
pub const CHAT_FIELDS: [&str; 3] = ["messages", "conversations", "conversation"];
pub const QUESTIONS: [&str; 2] = ["instruction", "prompt"];
const INPUTS: [&str; 2] = ["input", "context"];
const ANSWERS: [&str; 3] = ["completion", "output", "response"];
/// The one of them that stands for a named answer.
const PAIR_ANSWER: &str = "response";
const SYSTEM: [&str; 2] = ["system", "system_prompt"];
const TOOLS: [&str; 2] = ["tools", "functions"];
const CHOSEN: [&str; 3] = ["chosen", "chosen_response", "preferred_output"];
const REJECTED: [&str; 4] =
    ["rejected", "rejected_response", "rejected_messages", "non_preferred_output"];
