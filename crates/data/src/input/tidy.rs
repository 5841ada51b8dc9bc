//! Tidies the record of a chat before it is parsed, and refuses what a table has left blank.

use serde_json::Value as Json;

use super::chat_record::{self, CHAT_FIELDS, QUESTIONS};
use super::columns::{fold, is_same_name};
use super::null_padding::remove_null_padding;
use crate::chat::json::JsonExt;
use crate::{Chat, ChatMessage, Columns, InvalidChat};

/// Whether a record has only blank cells, like the unused rows of a spreadsheet.
pub(super) fn is_empty_row(record: &Json) -> bool {
    record.is_object() && record.fields().all(|(_, value)| value.is_null() || is_blank(value))
}

/// As [`chat_record::parse`], with names in any case, and without the nulls that a table has added.
pub(crate) fn parse_chat(
    mut record: Json,
    columns: &Columns,
) -> Result<(Chat, Vec<String>), InvalidChat> {
    let own = match columns {
        Columns::QuestionAndAnswer(question, answer) => vec![&question[..], answer],
        _ => Vec::new(),
    };
    rename_fields(&mut record, |name| match own.iter().find(|own| is_same_name(own, name)) {
        Some(_) if own.contains(&name) => None,
        Some(own) => Some((*own).to_owned()),
        None => Some(fold(name)).filter(|it| it != name && chat_record::is_chat_field(it)),
    });
    let layouts = || CHAT_FIELDS.iter().chain(&QUESTIONS);
    let field = own.first().or_else(|| layouts().find(|name| !record[**name].is_null()));
    let field = *field.unwrap_or(&CHAT_FIELDS[0]);
    let list = record.get_mut(field).and_then(Json::as_array_mut);
    for message in list.into_iter().flatten() {
        rename_fields(message, |name| {
            let standard = MESSAGE_FIELDS.iter().find(|it| it.eq_ignore_ascii_case(name));
            standard.filter(|it| **it != name).map(|it| (*it).to_owned())
        });
    }
    // A context does not stand in for the question, but Alpaca's input does for its instruction.
    let lacks_question = !own.is_empty() && is_blank(&record[field]);
    let (mut chat, unused_fields) = chat_record::parse(record, columns)?;
    let is_blank_question =
        |it: &ChatMessage| it.role == "user" && it.parts.iter().all(|it| it.trim().is_empty());
    if lacks_question || chat.messages.iter().any(is_blank_question) {
        return Err(InvalidChat::new(field, "the question is empty; add it, or remove the chat"));
    }
    match remove_null_padding(&mut chat) {
        Some(reason) => Err(InvalidChat::new(field, reason)),
        None => Ok((chat, unused_fields)),
    }
}

fn is_blank(value: &Json) -> bool {
    value.as_str().is_some_and(|text| text.trim().is_empty())
}

/// Gives the fields of an object their `new_name`, in their places, unless that is taken.
fn rename_fields(value: &mut Json, new_name: impl Fn(&str) -> Option<String>) {
    let Some(fields) = value.as_object_mut() else { return };
    let renamed = fields
        .keys()
        .enumerate()
        .filter_map(|(index, name)| new_name(name).map(|new| (index, name.clone(), new)));
    for (index, old, new) in renamed.collect::<Vec<_>>() {
        if !fields.contains_key(&new)
            && let Some(value) = fields.shift_remove(&old)
        {
            fields.shift_insert(index, new, value);
        }
    }
}

const MESSAGE_FIELDS: [&str; 4] = ["role", "content", "from", "value"];
