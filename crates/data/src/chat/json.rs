//! JSON that keeps the order of its keys, because templates print tools and arguments in it.
//!
//! `serde_json`'s own `preserve_order` would apply to the whole program, signed JSON included.

use std::collections::HashMap;
use std::fmt;
use std::ops::Index;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Number, Value};

/// A JSON value, as Python's `json.loads` returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OrderedJson {
    #[default]
    Null,
    Bool(bool),
    Number(Number),
    String(String),
    Array(Vec<Self>),
    /// The keys are distinct.
    Object(Vec<(String, Self)>),
}

impl OrderedJson {
    pub(crate) fn object<const N: usize>(fields: [(&str, Self); N]) -> Self {
        Self::Object(fields.into_iter().map(|(key, value)| (key.into(), value)).collect())
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    pub fn as_array(&self) -> Option<&[Self]> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    pub(crate) fn as_f64(&self) -> Option<f64> {
        if let Self::Number(number) = self { number.as_f64() } else { None }
    }

    pub(crate) fn is_null(&self) -> bool {
        *self == Self::Null
    }

    pub(crate) fn is_object(&self) -> bool {
        matches!(self, Self::Object(_))
    }

    /// Whether it is null, or an empty string, list or object. Tables fill gaps with these.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(_) | Self::Number(_) => false,
            Self::String(text) => text.is_empty(),
            Self::Array(items) => items.is_empty(),
            Self::Object(fields) => fields.is_empty(),
        }
    }

    /// The fields of an object. Other values have none.
    pub(crate) fn fields(&self) -> &[(String, Self)] {
        if let Self::Object(fields) = self { fields } else { &[] }
    }

    /// The first of the fields `names` that is not empty.
    pub(crate) fn find(&self, names: &[&'static str]) -> Option<(&'static str, &Self)> {
        names.iter().map(|&name| (name, &self[name])).find(|(_, value)| !value.is_empty())
    }

    /// Replaces a field in its place, or appends it. Any other value becomes an object.
    pub(crate) fn set(&mut self, key: &str, value: Self) {
        match self {
            Self::Object(fields) => match fields.iter_mut().find(|(known, _)| known == key) {
                Some((_, old)) => *old = value,
                None => fields.push((key.into(), value)),
            },
            _ => *self = Self::object([(key, value)]),
        }
    }

    /// Removes the fields of an object for which `keep` is false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&str, &Self) -> bool) {
        if let Self::Object(fields) = self {
            fields.retain(|(key, value)| keep(key, value));
        }
    }

    /// Removes a field. Null if there is none.
    pub(crate) fn take(&mut self, key: &str) -> Self {
        let Self::Object(fields) = self else { return Self::Null };
        let index = fields.iter().position(|(known, _)| known == key);
        index.map_or(Self::Null, |index| fields.remove(index).1)
    }

    /// The list or object that a string spells out, as in a table's cell; otherwise the value.
    pub(crate) fn unquoted(&self) -> Self {
        match self.as_str().map(serde_json::from_str) {
            Some(Ok(parsed @ (Self::Array(_) | Self::Object(_)))) => parsed,
            _ => self.clone(),
        }
    }

    /// The approximate size of the value in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        let heap = match self {
            Self::Null | Self::Bool(_) | Self::Number(_) => 0,
            Self::String(text) => text.len(),
            Self::Array(items) => items.iter().map(Self::memory_bytes).sum(),
            Self::Object(fields) => fields.iter().map(|(k, v)| k.len() + v.memory_bytes()).sum(),
        };
        size_of::<Self>() + heap
    }

    /// A string itself, or the JSON of any other value.
    pub fn to_text(&self) -> String {
        self.as_str().map_or_else(|| self.to_string(), str::to_owned)
    }
}

/// A missing field is null.
impl Index<&str> for OrderedJson {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        let field = self.fields().iter().find(|(known, _)| known == key);
        field.map_or(&Self::Null, |(_, value)| value)
    }
}

impl From<&str> for OrderedJson {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

/// One line, spaced as by `json.dumps`.
impl fmt::Display for OrderedJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Array(items) => {
                let items: Vec<_> = items.iter().map(Self::to_string).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Self::Object(fields) => {
                let fields = fields.iter().map(|(k, v)| format!("{}: {v}", Value::from(&k[..])));
                write!(f, "{{{}}}", fields.collect::<Vec<_>>().join(", "))
            }
            scalar => f.write_str(&serde_json::to_string(scalar).map_err(|_| fmt::Error)?),
        }
    }
}

impl Serialize for OrderedJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_none(),
            Self::Bool(flag) => serializer.serialize_bool(*flag),
            Self::Number(number) => number.serialize(serializer),
            Self::String(text) => serializer.serialize_str(text),
            Self::Array(items) => serializer.collect_seq(items),
            Self::Object(fields) => serializer.collect_map(fields.iter().map(|it| (&it.0, &it.1))),
        }
    }
}

impl<'de> Deserialize<'de> for OrderedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = OrderedJson;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Null)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Bool(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Number(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Number(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<OrderedJson, E> {
        Ok(Number::from_f64(number).map_or(OrderedJson::Null, OrderedJson::Number))
    }

    fn visit_str<E>(self, text: &str) -> Result<OrderedJson, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<OrderedJson, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(OrderedJson::Array(items))
    }

    /// As in Python, a repeated key has its first place and its last value.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OrderedJson, A::Error> {
        std::iter::from_fn(|| map.next_entry::<String, OrderedJson>().transpose()).collect()
    }
}

/// An object. As in Python, a repeated key keeps its first position and its last value.
impl FromIterator<(String, Self)> for OrderedJson {
    fn from_iter<I: IntoIterator<Item = (String, Self)>>(entries: I) -> Self {
        let mut fields = Vec::new();
        let mut places = HashMap::new();
        for (key, value) in entries {
            let place = *places.entry(key.clone()).or_insert(fields.len());
            match fields.get_mut(place) {
                Some(field) => *field = (key, value),
                None => fields.push((key, value)),
            }
        }
        Self::Object(fields)
    }
}
