//! Removes the nulls that a table has added to tools and their calls.
//!
//! In Arrow, all structs of a column have the same fields. So after `datasets` has written chats as
//! JSON, each tool and each call has the parameters of all other tools, as nulls.

use serde_json::Value as Json;

use crate::Chat;
use crate::chat::json::JsonExt;

/// Removes the nulls from the schemas of the tools, and from each call those that its tool does not
/// declare. Returns a warning if a call still has one that the schema does not ask for.
pub(crate) fn remove_null_padding(chat: &mut Chat) -> Option<&'static str> {
    chat.tools.iter_mut().for_each(remove_from_schema);
    let mut has_doubtful_null = false;
    for call in chat.messages.iter_mut().flat_map(|message| &mut message.tool_calls) {
        let mut functions = chat.tools.iter().map(|tool| &tool["function"]);
        let function = functions.find(|function| function["name"] == call.name[..]);
        let schema = function.map_or(&Json::Null, |function| &function["parameters"]);
        has_doubtful_null |= remove_undeclared(&mut call.arguments, schema);
    }
    has_doubtful_null.then_some(NULL_ARGUMENT)
}

fn remove_from_schema(schema: &mut Json) {
    // The values of these keywords are data, for which null has a meaning.
    let is_data = |key: &str| ["default", "const", "enum", "examples"].contains(&key);
    schema.retain(|key, value| !value.is_null() || key == "default" || key == "const");
    match schema {
        Json::Array(items) => items.iter_mut().for_each(remove_from_schema),
        Json::Object(fields) => {
            let inner = fields.iter_mut().filter(|(key, _)| !is_data(key));
            inner.for_each(|(_, value)| remove_from_schema(value));
        }
        _ => {}
    }
}

/// Returns whether `value` keeps a null field that `schema` does not declare as nullable.
fn remove_undeclared(value: &mut Json, schema: &Json) -> bool {
    let declared = &schema["properties"];
    if declared.is_object() {
        value.retain(|key, value| !value.is_null() || !declared[key].is_null());
    }
    let mut has_doubtful_null = false;
    for item in value.as_array_mut().into_iter().flatten() {
        has_doubtful_null |= remove_undeclared(item, &schema["items"]);
    }
    for (key, field) in value.as_object_mut().into_iter().flatten() {
        let schema = &declared[key];
        has_doubtful_null |= field.is_null() && !allows_null(schema);
        has_doubtful_null |= remove_undeclared(field, schema);
    }
    has_doubtful_null
}

/// A schema can say so in many ways: by `type`, `anyOf`, `nullable` or `default`.
fn allows_null(schema: &Json) -> bool {
    schema.is_object() && schema.to_string().contains("null")
}

const NULL_ARGUMENT: &str = "a tool call has a null argument, which the model will learn to pass; \
    if a table has added it, remove it, or write the chats as Parquet";
