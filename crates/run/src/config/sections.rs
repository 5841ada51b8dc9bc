//! Validates each value of a layer against the schema of its section.

use std::collections::BTreeMap;

use neuroshard_base::metrics;
use neuroshard_base::nearest::nearest;
use neuroshard_data as data;
use neuroshard_kernels::backend;
use neuroshard_model as model;
use neuroshard_model::optim;
use neuroshard_train::{self as train, parallel};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use super::SettingError;
use super::fields::field_names;
use super::layer::{Entry, Layer, first_line};
use super::size::Size;

pub struct Section {
    name: &'static str,
    /// Whether it is an array of tables, written `[[name]]` and addressed as `name.0` and so on.
    is_list: bool,
    /// Whether its keys are data, so that it has no fields.
    is_map: bool,
    fields: fn() -> &'static [&'static str],
    /// Whether the module that owns the section accepts this value for this key.
    probe: fn(&str, &Value) -> Result<(), toml::de::Error>,
    /// Documentation, type and default of every key.
    schema: fn() -> Schema,
    /// Further keys, which stand for some of its own and are never stored.
    shorthands: Option<&'static Section>,
}

/// `[model]`, as a user may write it.
pub const MODEL: Section = Section { shorthands: Some(&SIZE), ..section::<model::Config>("model") };
const SIZE: Section = section::<Size>("model");

/// The tables of a config file.
pub const RUN_SECTIONS: &[Section] = &[
    section::<train::Run>("run"),
    MODEL,
    section::<data::Config>("data"),
    section::<train::Numerics>("numerics"),
    section::<backend::Config>("device"),
    section::<parallel::Config>("parallel"),
    section::<train::Config>("train"),
    section::<optim::Config>("optim"),
    section::<train::PrivacyConfig>("privacy"),
    section::<metrics::Config>("metrics"),
];

/// The table that `T` owns, called `name`.
pub const fn section<T: DeserializeOwned + JsonSchema>(name: &'static str) -> Section {
    Section {
        name,
        is_list: false,
        is_map: false,
        fields: field_names::<T>,
        probe: probe::<T>,
        schema: schema_of::<T>,
        shorthands: None,
    }
}

/// The tables that `T` owns, any number of them, each called `name`.
pub const fn list_section<T: DeserializeOwned + JsonSchema>(name: &'static str) -> Section {
    Section { is_list: true, ..section::<T>(name) }
}

/// A table called `name` that deserializes as the map `T`. The reference describes it by hand.
pub const fn map_section<T: DeserializeOwned>(name: &'static str) -> Section {
    Section {
        name,
        is_list: false,
        is_map: true,
        fields: field_names::<T>,
        probe: probe::<T>,
        schema: Schema::default,
        shorthands: None,
    }
}

/// Returns the valid values of `layer`, and adds an error for each invalid one.
pub fn validate(layer: &Layer, sections: &[Section], mistakes: &mut Vec<SettingError>) -> Table {
    mistakes.extend_from_slice(layer.mistakes());
    let mut table = Table::new();
    let mut lists = BTreeMap::new();
    for (name, key, entry) in layer.entries() {
        let (plain, place) = match name.split_once('.') {
            Some((plain, index)) => (plain, index.parse::<usize>().ok()),
            None => (name, None),
        };
        let section = sections.iter().find(|s| s.name == plain && s.is_list == place.is_some());
        let keys = match place {
            None => table.entry(name).or_insert_with(|| Value::Table(Table::new())),
            Some(place) => {
                let list: &mut BTreeMap<usize, Value> = lists.entry(plain).or_default();
                list.entry(place).or_insert_with(|| Value::Table(Table::new()))
            }
        };
        let outcome = match section {
            None => Err(unknown_section(sections, name, key)),
            Some(_) if key.is_empty() && entry.value.is_table() => continue,
            Some(_) if key.is_empty() => Err(format!("is a table: write [{name}] on its own line")),
            Some(section) if !section.is_map && !section.keys().contains(&key) => {
                Err(unknown_key(sections, section, key))
            }
            Some(section) => {
                accept(section, key, entry).map_err(|e| with_nearest(first_line(e.message())))
            }
        };
        let path = if key.is_empty() { name.to_owned() } else { format!("{name}.{key}") };
        match (outcome, keys) {
            (Err(why), _) => mistakes.push(layer.locate(&path, why)),
            (Ok(value), Value::Table(keys)) => {
                keys.insert(key.to_owned(), value);
            }
            (Ok(_), _) => {}
        }
    }
    table.retain(|name, _| sections.iter().any(|s| s.name == name && !s.is_list));
    for (name, list) in lists {
        if !sections.iter().any(|s| s.name == name && s.is_list) {
            continue;
        }
        if let Some((gap, (place, _))) = list.iter().enumerate().find(|(i, (at, _))| i != *at) {
            let why = format!("there are only {gap}: the next is {name}.{gap}");
            mistakes.push(layer.locate(&format!("{name}.{place}"), why));
        }
        table.insert(name.to_owned(), Value::Array(list.into_values().collect()));
    }
    table
}

/// Checks a value against the section's type.
fn accept(section: &Section, key: &str, entry: &Entry) -> Result<Value, toml::de::Error> {
    let Err(error) = (section.probe)(key, &entry.value) else { return Ok(entry.value.clone()) };
    // A value that parses as another TOML type may be meant as a string: `run.dir=2026`.
    if let Some(text) = &entry.spelling {
        let text = Value::String(text.clone());
        if (section.probe)(key, &text).is_ok() {
            return Ok(text);
        }
    }
    Err(error)
}

/// The type's JSON Schema, with all subschemas inlined.
fn schema_of<T: JsonSchema>() -> Schema {
    let settings = SchemaSettings::draft2020_12().with(|s| s.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<T>()
}

/// Tries one value alone; all sections have defaults for the rest.
fn probe<T: DeserializeOwned>(key: &str, value: &Value) -> Result<(), toml::de::Error> {
    let table = Table::from_iter([(key.to_owned(), value.clone())]);
    T::deserialize(Value::Table(table)).map(drop)
}

/// Appends a suggestion to serde's "unknown variant" message, which lists the unknown variant and
/// then the known ones in backticks.
fn with_nearest(message: String) -> String {
    if !message.starts_with("unknown variant") {
        return message;
    }
    let mut words = message.split('`').skip(1).step_by(2);
    let near = words.next().and_then(|word| nearest(word, words));
    match near {
        Some(near) => format!("{message}; did you mean `{near}`?"),
        None => message,
    }
}

fn unknown_section(sections: &[Section], name: &str, key: &str) -> String {
    let names = sections.iter().map(|s| s.name);
    let all: Vec<_> = sections.iter().map(Section::heading).collect();
    let all = all.join(" ");
    let plain = name.split('.').next().unwrap_or(name);
    if let Some(section) = sections.iter().find(|s| s.name == plain) {
        let many = if section.is_list { "an array of tables" } else { "a single table" };
        return format!("this section is {many}; write {}", section.heading());
    }
    match (nearest(plain, names), sections_with_key(sections, name).first()) {
        (Some(near), _) => format!("unknown section; did you mean [{near}]?"),
        (None, Some(holder)) if key.is_empty() => {
            format!("is outside its section; write it under [{holder}]")
        }
        _ => format!("unknown section; expected one of {all}"),
    }
}

fn unknown_key(sections: &[Section], section: &Section, key: &str) -> String {
    let fields = section.keys();
    if let Some(near) = nearest(key, fields.iter().copied()) {
        return format!("unknown key; did you mean {}.{near}?", section.name);
    }
    if let Some(holder) = sections_with_key(sections, key).first() {
        return format!("unknown key; did you mean {holder}.{key}?");
    }
    format!("unknown key; [{}] has {}", section.name, fields.join(", "))
}

/// The settings of a run whose key is `key`, as `section.key`.
pub fn settings_named(key: &str) -> Vec<String> {
    let sections = sections_with_key(RUN_SECTIONS, key);
    sections.iter().map(|section| format!("{section}.{key}")).collect()
}

/// The sections that have a key of this name.
fn sections_with_key(sections: &[Section], key: &str) -> Vec<&'static str> {
    sections.iter().filter(|s| s.keys().contains(&key)).map(|s| s.name).collect()
}

impl Section {
    /// Its name, without brackets.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Its keys, in declaration order.
    pub fn keys(&self) -> Vec<&'static str> {
        [self.shorthands.map_or(&[][..], |it| (it.fields)()), (self.fields)()].concat()
    }

    /// Documentation, type and default of every key.
    pub fn schema(&self) -> Schema {
        let mut schema = (self.schema)();
        if let Some(mut more) = self.shorthands.map(Section::schema)
            && let Some(serde_json::Value::Object(more)) = more.remove("properties")
            && let Some(serde_json::Value::Object(keys)) = schema.get_mut("properties")
        {
            keys.extend(more);
        }
        schema
    }

    pub fn heading(&self) -> String {
        let name = self.name;
        if self.is_list { format!("[[{name}]]") } else { format!("[{name}]") }
    }
}

/// Asserts that the sections are the fields of `T`, in order, and that all but maps have fields.
#[cfg(test)]
pub fn assert_fields_of<T: DeserializeOwned>(sections: &[Section]) {
    let names: Vec<_> = sections.iter().map(|s| s.name).collect();
    assert_eq!(field_names::<T>(), names);
    for section in sections {
        assert_eq!((section.fields)().is_empty(), section.is_map, "{}", section.name);
    }
}

#[cfg(test)]
mod tests {
    use super::super::RunConfig;
    use super::*;

    #[test]
    fn sections_match_the_run_file() {
        assert_fields_of::<RunConfig>(RUN_SECTIONS);
    }

    #[test]
    fn unknown_keys_suggest_the_nearest_known_one() {
        let of = |message: &str| with_nearest(message.to_owned());
        let message = of("unknown variant `krumm`, expected one of `mean`, `krum`");
        assert!(message.ends_with("`krum`?"));
        assert_eq!(
            of("unknown variant `x`, expected `mean`"),
            "unknown variant `x`, expected `mean`"
        );
        assert_eq!(of("invalid type"), "invalid type");
    }
}
