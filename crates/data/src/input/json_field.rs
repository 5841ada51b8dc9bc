//! Extracts the text field of a JSON object.

use std::borrow::Cow;
use std::fmt;

use neuroshard_base::error_chain::abbreviate;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Unexpected,
    Visitor,
};
use serde_json::Value;
use serde_json::error::Category;

use super::{MAX_NAME_CHARS, Missing};

/// Why a record has no text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FieldError {
    #[error(transparent)]
    Missing(Missing),
    #[error("field {0:?}: {1}")]
    Type(String, String),
    #[error("truncated: {0}")]
    Truncated(String),
    #[error("not JSON: {0}")]
    Syntax(String),
}

/// The text of `field` of an object, or a bare string. Null is the empty text.
pub(super) fn extract_field(record: &str, field: &str) -> Result<String, FieldError> {
    let found = match parse(record, field) {
        // Few records need this, so only they pay for it.
        Err(e) if e.classify() != Category::Data => match repair(record) {
            Cow::Owned(repaired) => parse(&repaired, field),
            Cow::Borrowed(_) => Err(e),
        },
        found => found,
    };
    match found {
        Ok(Some(text)) => Ok(text),
        Ok(None) => Err(FieldError::Missing(Missing {
            what: "field",
            name: field.into(),
            known: names(record),
        })),
        Err(e) => Err(describe(&e, field)),
    }
}

/// A whole record.
pub(crate) fn parse_record<T: DeserializeOwned>(record: &str) -> Result<T, FieldError> {
    let parsed = serde_json::from_str(record).or_else(|_| serde_json::from_str(&repair(record)));
    parsed.map_err(|e| describe(&e, ""))
}

fn describe(error: &serde_json::Error, field: &str) -> FieldError {
    // A record is mostly a single line, so "at line 1" would mislead.
    let text = error.to_string();
    let text = text.split(" at line ").next().unwrap_or_default();
    let text = format!("{text} at column {}", error.column());
    match error.classify() {
        Category::Data => FieldError::Type(field.into(), text),
        Category::Eof => FieldError::Truncated(text),
        _ => FieldError::Syntax(text),
    }
}

fn parse(record: &str, field: &str) -> serde_json::Result<Option<String>> {
    let mut reader = serde_json::Deserializer::from_str(record);
    let found = FieldVisitor { field, is_record: true }.deserialize(&mut reader)?;
    reader.end().map(|()| found)
}

/// Repairs the near-JSON that other programs accept: NaN and infinities become null, control
/// characters in strings are kept, and unpaired surrogates in `\u` escapes become U+FFFD.
fn repair(record: &str) -> Cow<'_, str> {
    let mut out = String::new();
    let mut kept = 0;
    let mut at = 0;
    let mut in_string = false;
    while at < record.len() {
        let rest = &record.as_bytes()[at..];
        let (length, new) = match rest[0] {
            b'"' => {
                in_string = !in_string;
                (1, None)
            }
            b'\\' if in_string => half_character(rest),
            control @ 0..0x20 if in_string => (1, Some(format!("\\u{control:04x}"))),
            _ if in_string => (1, None),
            _ => match NUMBERS.iter().find(|number| rest.starts_with(number.as_bytes())) {
                Some(number) => (number.len(), Some("null".into())),
                None => (1, None),
            },
        };
        if let Some(new) = new {
            out.push_str(&record[kept..at]);
            out.push_str(&new);
            kept = at + length;
        }
        at += length;
    }
    if kept == 0 {
        return Cow::Borrowed(record);
    }
    out.push_str(record.get(kept..).unwrap_or_default());
    Cow::Owned(out)
}

/// The length of the escape at the start of `rest`, and its replacement if it is an unpaired
/// surrogate.
fn half_character(rest: &[u8]) -> (usize, Option<String>) {
    let unit = |at: usize| {
        let digits = rest.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    match (unit(0), unit(6)) {
        (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, None),
        (Some(0xd800..0xe000), _) => (6, Some("\\ufffd".into())),
        // The character after the backslash may be a quote. It is one byte, or no escape at all.
        _ => (2.min(rest.len()), None),
    }
}

/// Python's literals for non-finite numbers, longest first.
const NUMBERS: [&str; 3] = ["-Infinity", "Infinity", "NaN"];

/// The most names among which an error looks for a misspelled one.
const MAX_CANDIDATES: usize = 1000;

/// The field names of an object. Fields of objects within it are named as `--field` takes them.
fn names(record: &str) -> Vec<String> {
    fn add(object: &serde_json::Map<String, Value>, before: &str, names: &mut Vec<String>) {
        for (key, value) in object {
            if names.len() == MAX_CANDIDATES {
                return;
            }
            let name = abbreviate(&format!("{before}{key}"), MAX_NAME_CHARS);
            match value {
                Value::Object(inner) => add(inner, &format!("{name}."), names),
                _ => names.push(name),
            }
        }
    }
    let mut all = Vec::new();
    if let Ok(Value::Object(object)) = parse_record(record) {
        add(&object, "", &mut all);
    }
    all
}

/// Extracts the text of one field from an object. In `a.b`, the object `a` holds the field `b`, if
/// there is no field of the whole name.
struct FieldVisitor<'a> {
    field: &'a str,
    /// Whether this is the record itself, which may also be a bare string.
    is_record: bool,
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Self::Value, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with a text field")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        if self.is_record {
            Ok(Some(text.to_owned()))
        } else {
            Err(E::invalid_type(Unexpected::Str(text), &self))
        }
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        if self.is_record {
            Err(E::invalid_type(Unexpected::Unit, &self))
        } else {
            Ok(Some(String::new()))
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(key) = map.next_key::<Cow<'de, str>>()? {
            let within = self.field.strip_prefix(&key[..]).and_then(|rest| rest.strip_prefix('.'));
            let text = if key == self.field {
                Some(map.next_value::<Option<String>>()?.unwrap_or_default())
            } else if let Some(field) = within {
                map.next_value_seed(FieldVisitor { field, is_record: false })?
            } else {
                map.next_value::<IgnoredAny>()?;
                None
            };
            if text.is_some() && found.is_some() {
                return Err(Error::custom("it occurs twice in the object"));
            }
            found = found.or(text);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_json_output_is_parsed() {
        let text = |record: &str| extract_field(record, "text").unwrap();
        assert_eq!(text(r#"{"a": NaN, "b": [-Infinity, {"c": Infinity}], "text": "x"}"#), "x");
        // Inside strings these are ordinary words, and a missing text is not a text.
        assert_eq!(text(r#"{"a": NaN, "text": "NaN \" Infinity \\"}"#), "NaN \" Infinity \\");
        assert_eq!(text(r#"{"text": NaN}"#), "");
        assert_eq!(
            text(r#"{"text": "a\ud800b\udc00\ud83d\ude00\ud83d"}"#),
            "a\u{fffd}b\u{fffd}😀\u{fffd}"
        );
        assert_eq!(text("{\"text\": \"tab\there, nul\0\"}"), "tab\there, nul\0");
        assert_eq!(text(r#""alone""#), "alone");
    }

    #[test]
    fn nested_fields_are_found() {
        let text = |record: &str| extract_field(record, "meta.body.text");
        assert_eq!(
            text(r#"{"text": "a", "meta": {"id": 1, "body": {"text": "b"}}}"#).unwrap(),
            "b"
        );
        assert_eq!(text(r#"{"meta.body.text": "b", "meta": {"id": 1}}"#).unwrap(), "b");
        assert_eq!(text(r#"{"meta": null}"#).unwrap(), "");
        let error = text(r#"{"id": 1, "meta": {"body": {"txt": "b"}}}"#).unwrap_err().to_string();
        assert!(error.contains("did you mean \"meta.body.txt\"?"), "{error}");
        assert!(
            text(r#"{"meta": {"body": "b"}}"#)
                .unwrap_err()
                .to_string()
                .contains("invalid type: string")
        );
    }

    #[test]
    fn errors_describe_the_problem() {
        let check = |record: &str, want: &str| {
            let error = extract_field(record, "text").unwrap_err().to_string();
            assert!(error.contains(want), "{record}: {error}");
        };
        check(r#"{"txt": "a", "id": NaN}"#, r#"no field "text"; it has "txt", "id""#);
        check("{}", "none");
        check(r#"{"text": 3}"#, r#"field "text": invalid type: integer"#);
        check(r#"{"text": ["a"]}"#, r#"field "text": invalid type: sequence"#);
        check(r#"{"text": "a", "text": "b"}"#, "twice");
        check(r#"{"text": "a""#, "truncated");
        check(r#"{"text": "a\"#, "truncated");
        check(r#"{"text": "a"} x"#, "not JSON: trailing");
        check(r#"{"text": "a", "b": nan}"#, "not JSON");
        check(r#"{"text": "\ud8"}"#, "not JSON");
        check(r#"["text"]"#, "an object");
        check("3", "an object");
    }

    #[test]
    fn listed_names_are_bounded() {
        let leaves: Value = (0..2000).map(|i| (i.to_string(), i)).collect();
        let names = names(&format!("{{{:?}: {leaves}}}", "a".repeat(10_000)));
        assert!(names.concat().len() < 300_000);
    }
}
