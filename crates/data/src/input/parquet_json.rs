//! Parses the values of a Parquet row that have the logical type JSON, and so are decoded as
//! strings. `datasets` gives that type to objects that differ in their keys.

use parquet::basic::ConvertedType;
use parquet::schema::types::Type;
use serde_json::Value as Json;

pub(super) fn is_json(column: &Type) -> bool {
    column.is_primitive() && column.get_basic_info().converted_type() == ConvertedType::JSON
}

/// Parses those within a `value` of the type `column`. One that is not JSON stays a string.
pub(super) fn parse_json_values(value: &mut Json, column: &Type) {
    let children = if column.is_group() { column.get_fields() } else { &[] };
    match (&mut *value, column.get_basic_info().converted_type(), children) {
        (Json::String(text), ConvertedType::JSON, _) => {
            if let Ok(parsed) = serde_json::from_str(text) {
                *value = parsed;
            }
        }
        (Json::Array(items), ConvertedType::LIST, [repeated]) => {
            items.iter_mut().for_each(|item| parse_json_values(item, list_element(repeated)));
        }
        // A repeated field without an annotation is a list of itself.
        (Json::Array(items), ..) => items.iter_mut().for_each(|it| parse_json_values(it, column)),
        (Json::Object(entries), ConvertedType::MAP | ConvertedType::MAP_KEY_VALUE, [pair])
            if pair.is_group() =>
        {
            if let [_, of_value] = pair.get_fields() {
                entries.values_mut().for_each(|entry| parse_json_values(entry, of_value));
            }
        }
        (Json::Object(fields), ..) => {
            for child in children {
                if let Some(field) = fields.get_mut(child.name()) {
                    parse_json_values(field, child);
                }
            }
        }
        _ => {}
    }
}

/// The type of a list's elements. Old writers have no level between it and the `repeated` field.
fn list_element(repeated: &Type) -> &Type {
    let is_element = repeated.name() == "array" || repeated.name().ends_with("_tuple");
    match repeated {
        Type::GroupType { fields, .. } if fields.len() == 1 && !is_element => &fields[0],
        _ => repeated,
    }
}
