//! Reads the field names of a struct from its `Deserialize` implementation.

use serde::Deserialize;
use serde::de::value::Error;
use serde::de::{self, Visitor};

/// The fields that `T` accepts; none if it is not a struct.
pub fn field_names<T: for<'de> Deserialize<'de>>() -> &'static [&'static str] {
    let mut names: &'static [&'static str] = &[];
    // Fails by design, after recording the names.
    let _ = T::deserialize(FieldNameCollector { names: &mut names });
    names
}

/// A deserializer that only records which fields a struct requests.
struct FieldNameCollector<'a> {
    names: &'a mut &'static [&'static str],
}

impl<'de> de::Deserializer<'de> for FieldNameCollector<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        _visitor: V,
    ) -> Result<V::Value, Error> {
        *self.names = fields;
        Err(de::Error::custom("only asking"))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(de::Error::custom("only asking"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, default)]
    #[allow(dead_code, reason = "only its names matter")]
    #[derive(Default)]
    struct Sample {
        one: u32,
        #[serde(rename = "zwei")]
        two: Option<f32>,
    }

    #[test]
    fn field_names_match_the_config_file() {
        assert_eq!(field_names::<Sample>(), ["one", "zwei"]);
        assert!(field_names::<u32>().is_empty());
    }
}
